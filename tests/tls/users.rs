//! A client certificate's CN identifies the user when the request has no other credentials.

use berth_harness::Scratch;

use crate::member::{Member, curl, curl_http_status, file_flags};
use crate::test_ca::{CertPair, CertUsage, TestCa, VALID_YEARS};

#[test]
fn certificate_cn_authenticates_the_user() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ours");
    let server = test_ca.issue_valid("server", "server");
    let client = |name: &str| test_ca.sign(name, name, &[], CertUsage::Client, VALID_YEARS);
    let (root, alice, stranger) = (client("root"), client("alice"), client("stranger"));
    let mut args = file_flags(&[
        ("cert-file", &server.cert),
        ("key-file", &server.key),
        ("trusted-ca-file", &test_ca.pem),
    ]);
    args.push("--client-cert-auth".to_owned());
    let member = Member::start(&scratch, "m0", &args);
    let status_as = |client_cert: &CertPair, method: &str, path: &str, extra_args: &[&str]| {
        let url = member.url(path);
        let args = [&["-X", method, &url][..], extra_args].concat();
        curl_http_status(&curl(&test_ca.pem, Some(client_cert), &args)).to_owned()
    };
    let role = r#"{"role":"r","permissions":{"kv":{"read":["/a/*"],"write":["/a/*"]}}}"#;
    assert_eq!(status_as(&stranger, "PUT", "/v2/auth/roles/r", &["-d", role]), "201");
    let user = r#"{"user":"alice","password":"pw","roles":["r"]}"#;
    assert_eq!(
        status_as(&stranger, "PUT", "/v2/auth/users/alice", &["-d", user]),
        "200"
    );
    let user = r#"{"user":"root","password":"pw"}"#;
    assert_eq!(status_as(&stranger, "PUT", "/v2/auth/users/root", &["-d", user]), "201");
    assert_eq!(status_as(&stranger, "PUT", "/v2/auth/enable", &[]), "200");
    // A certificate whose CN is not a user gets the guest role, which initially has full access to keys and
    // nothing else.
    assert_eq!(status_as(&stranger, "PUT", "/v2/keys/b", &["-d", "value=1"]), "201");
    assert_eq!(status_as(&stranger, "GET", "/v2/auth/users", &[]), "401");
    assert_eq!(status_as(&alice, "DELETE", "/v2/auth/roles/guest", &[]), "401");
    assert_eq!(status_as(&root, "DELETE", "/v2/auth/roles/guest", &[]), "200");
    assert_eq!(status_as(&stranger, "GET", "/v2/keys/b", &[]), "401");
    assert_eq!(status_as(&alice, "PUT", "/v2/keys/a/k", &["-d", "value=1"]), "201");
    assert_eq!(status_as(&alice, "GET", "/v2/keys/b", &[]), "401");
    assert_eq!(status_as(&root, "GET", "/v2/keys/b", &[]), "200");
    // A password takes precedence over the certificate, even if it is wrong.
    assert_eq!(status_as(&stranger, "GET", "/v2/keys/b", &["-u", "root:pw"]), "200");
    assert_eq!(status_as(&root, "GET", "/v2/keys/b", &["-u", "alice:pw"]), "401");
    assert_eq!(status_as(&root, "GET", "/v2/keys/b", &["-u", "root:bad"]), "401");
    assert_eq!(status_as(&root, "DELETE", "/v2/members/1", &["-u", "alice:pw"]), "401");
    assert_eq!(status_as(&root, "DELETE", "/v2/members/1", &[]), "404");
}
