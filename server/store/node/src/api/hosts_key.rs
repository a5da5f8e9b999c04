//! Protects `/_berth/cluster`, the container hosts' shared state. Access requires the host key, so that
//! ordinary keys API clients cannot change which hosts belong to the cluster.

use crate::config::AcceptedHostKeys;
use berth_store::{Access, Key, View};
use berth_wire::access::{CONTAINER_ACCESS_KEY, RESERVED_DIRECTORY, is_within};
use http::HeaderMap;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

/// The HTTP header that carries the host key, the secret that grants access to `/_berth/cluster`.
pub(crate) const HOST_KEY_HEADER: &str = "berth-hosts-key";

/// The v2 directory with the container hosts' shared state, which only those hosts may access.
const CLUSTER_DIR: &[u8] = b"/_berth/cluster";

#[derive(Debug)]
pub(crate) struct HostKeyAuthenticator(pub(crate) watch::Receiver<AcceptedHostKeys>);

impl HostKeyAuthenticator {
    /// Accepts no key, so that no client can access `/_berth/cluster`. Used after leaving a container
    /// cluster, since the store's history may still contain that cluster's records.
    pub(crate) fn reject_all() -> HostKeyAuthenticator {
        HostKeyAuthenticator(watch::channel(AcceptedHostKeys::default()).1)
    }

    /// Whether a request carries a valid host key. Digests are compared so that timing does not leak the key.
    pub(crate) fn authenticates(&self, headers: &HeaderMap) -> bool {
        let presented = headers.get(HOST_KEY_HEADER).map(Sha256::digest);
        presented.is_some_and(|presented| {
            self.0
                .borrow()
                .accepted
                .iter()
                .any(|key| Sha256::digest(key) == presented)
        })
    }
}

/// Rejects an access to `/_berth/cluster` by a client that is not a cluster host.
pub(crate) fn deny_cluster_dir_access(path: &[u8], access: Access, recursive: bool) -> Result<(), &'static str> {
    let path = path.trim_ascii_end().strip_suffix(b"/").unwrap_or(path);
    // Also reject writes and recursive reads on ancestors of `/_berth/cluster`, except `/`: its listings omit
    // hidden keys, and it cannot be modified.
    let covers_reserved = !path.is_empty() && is_within(CLUSTER_DIR, path) && (recursive || access == Access::Write);
    if is_within(path, CLUSTER_DIR) || covers_reserved {
        return Err("these keys belong to the hosts of the cluster: see `berth hosts`");
    }
    Ok(())
}

/// Rejects a change of the access settings by a client that is not a host.
pub(crate) fn deny_access_settings_change(view: &View, path: &[u8], access: Access) -> Result<(), &'static str> {
    // Deleting the parent, or giving it a TTL, would turn access off.
    let is_parent = || {
        path.strip_suffix(b"/").unwrap_or(path) == RESERVED_DIRECTORY.as_bytes()
            && Key::parse(CONTAINER_ACCESS_KEY).is_ok_and(|key| view.contains(&key))
    };
    if access == Access::Write && (is_within(path, b"/_berth/access") || is_parent()) {
        return Err("these keys belong to Berth: see `berth access`");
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
            let rejected = deny_cluster_dir_access(path.as_bytes(), access, recursive).is_err();
            assert_eq!(rejected, expected, "{path} {access:?} {recursive}");
        }
        let keys = AcceptedHostKeys {
            accepted: vec!["next".to_owned(), "secret".to_owned()],
            revocations: 0,
        };
        let key = HostKeyAuthenticator(watch::channel(keys).1);
        let mut headers = HeaderMap::new();
        assert!(!key.authenticates(&headers));
        headers.insert(HOST_KEY_HEADER, http::HeaderValue::from_static("other"));
        assert!(!key.authenticates(&headers));
        headers.insert(HOST_KEY_HEADER, http::HeaderValue::from_static("secret"));
        assert!(key.authenticates(&headers));
    }
}
