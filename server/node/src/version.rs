//! Which release of etcd this stands for.

use berth_wire::etcd::Version;

/// The release of etcd whose APIs these are: clients choose what they may ask for by it. Kubernetes asks for the
/// progress of watches from this one on.
pub const COMPATIBLE: &str = "3.5.13";
pub(crate) const COMPATIBLE_CLUSTER: &str = "3.5.0";

/// The answer, which is the same for everybody.
pub(crate) fn document() -> String {
    let version = Version {
        etcdserver: COMPATIBLE.to_owned(),
        etcdcluster: COMPATIBLE_CLUSTER.to_owned(),
    };
    serde_json::to_string(&version).unwrap_or_default()
}
