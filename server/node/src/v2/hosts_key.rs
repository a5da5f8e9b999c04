//! The keys below `/_berth/cluster`, which hosts that run containers together share. No program that reaches the keys API by chance may
//! change who belongs to them, so that these keys are for requests with the hosts' own key only.

use crate::config::HostsKeys;
use crate::v2::error::KeysError;
use crate::v2::keys_parse::request_error;
use berth_store::{Access, code};
use http::HeaderMap;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

/// The header that shows it.
pub(crate) const HEADER: &str = "berth-hosts-key";

/// The directory.
const CLUSTER_DIR: &[u8] = b"/_berth/cluster";

#[derive(Debug)]
pub(crate) struct HostsKey(pub(crate) watch::Receiver<HostsKeys>);

impl HostsKey {
    /// One that no request can show, for a store that has left its cluster and may still have those records in its history.
    pub(crate) fn none() -> HostsKey {
        HostsKey(watch::channel(HostsKeys::default()).1)
    }

    /// Whether a request comes from a host. The time that it takes to compare digests tells nothing about the key.
    pub(crate) fn authenticates(&self, headers: &HeaderMap) -> bool {
        let presented = headers.get(HEADER).map(Sha256::digest);
        presented.is_some_and(|presented| {
            self.0
                .borrow()
                .accepted
                .iter()
                .any(|key| Sha256::digest(key) == presented)
        })
    }
}

/// Refuses others what touches the directory.
pub(crate) fn check(path: &[u8], access: Access, recursive: bool) -> Result<(), KeysError> {
    let is_below = |path: &[u8], directory: &[u8]| {
        path.strip_prefix(directory)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    };
    let path = path.trim_ascii_end().strip_suffix(b"/").unwrap_or(path);
    // What is hidden is not shown from further above, and the root cannot be changed.
    let covers_reserved =
        !path.is_empty() && is_below(CLUSTER_DIR, path) && (recursive || access == Access::Write);
    if is_below(path, CLUSTER_DIR) || covers_reserved {
        return Err(request_error(
            code::UNAUTHORIZED,
            "these keys belong to the hosts of the cluster: see berth hosts",
        )
        .into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_can_access_cluster_keys() {
        for (path, access, recursive, expected) in [
            ("/_berth/cluster", Access::Read, false, true),
            ("/_berth/cluster/", Access::Read, false, true),
            ("/_berth/cluster/hosts/a", Access::Write, false, true),
            ("/_berth", Access::Read, false, false),
            ("/_berth", Access::Read, true, true),
            ("/_berth", Access::Write, false, true),
            ("/_berth/leases/a", Access::Write, false, false),
            ("/_berth/clusters", Access::Write, true, false),
            ("/", Access::Read, true, false),
            ("", Access::Read, true, false),
            ("/services", Access::Write, true, false),
        ] {
            let rejected = check(path.as_bytes(), access, recursive).is_err();
            assert_eq!(rejected, expected, "{path} {access:?} {recursive}");
        }
        let keys = HostsKeys {
            accepted: vec!["next".to_owned(), "secret".to_owned()],
            revocations: 0,
        };
        let key = HostsKey(watch::channel(keys).1);
        let mut headers = HeaderMap::new();
        assert!(!key.authenticates(&headers));
        headers.insert(HEADER, http::HeaderValue::from_static("other"));
        assert!(!key.authenticates(&headers));
        headers.insert(HEADER, http::HeaderValue::from_static("secret"));
        assert!(key.authenticates(&headers));
    }
}
