//! Checks the v3 errors against the error table in etcd's source, as packaged by Debian.

use berth_etcd3::Error;

const ETCD_ERROR_SOURCE: &str = "/usr/share/gocode/src/go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes/error.go";

/// Errors that etcd 3.5 added or gave a different code.
const ERRORS_CHANGED_IN_3_5: [Error; 3] = [Error::InvalidSortOption, Error::PermissionNotGiven, Error::NotCapable];

#[test]
fn every_error_has_etcds_code_and_text() {
    let table = std::fs::read_to_string(ETCD_ERROR_SOURCE).unwrap();
    let shared = Error::ALL
        .iter()
        .filter(|error| error.text().starts_with("etcdserver: ") && !ERRORS_CHANGED_IN_3_5.contains(error));
    assert!(shared.clone().count() > 40);
    for error in shared {
        let code = match error.code() {
            3 => "InvalidArgument",
            5 => "NotFound",
            7 => "PermissionDenied",
            8 => "ResourceExhausted",
            9 => "FailedPrecondition",
            11 => "OutOfRange",
            14 => "Unavailable",
            16 => "Unauthenticated",
            other => panic!("{error:?} has the code {other}"),
        };
        assert!(table.contains(&format!("codes.{code}, \"{error}\"")), "{error:?}");
    }
}
