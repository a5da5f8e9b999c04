//! The etcd version that Berth reports.

use berth_wire::etcd::Version;

/// The etcd release whose APIs are implemented. Clients use it for feature detection; Kubernetes requests
/// watch progress starting with this version.
pub const COMPATIBLE_ETCD_VERSION: &str = "3.5.13";
pub(crate) const COMPATIBLE_ETCD_CLUSTER_VERSION: &str = "3.5.0";

/// The JSON body of `/version`.
pub(crate) fn version_json() -> String {
    let version = Version {
        etcdserver: COMPATIBLE_ETCD_VERSION.to_owned(),
        etcdcluster: COMPATIBLE_ETCD_CLUSTER_VERSION.to_owned(),
    };
    serde_json::to_string(&version).unwrap_or_default()
}
