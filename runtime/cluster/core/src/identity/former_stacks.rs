//! The projects of the clusters that this host has left. Clients that still deploy here must learn of that, and the
//! volumes of the protected ones must stay.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use berth_cluster_model::services::protection::ProtectedVolumes;
use berth_wire::ids::HostId;
use serde::{Deserialize, Serialize};

use super::local_host::ClusterDir;
use crate::error::ClusterError;

const FILE: &str = "stacks.json";

/// A request and the agent may change the file at the same time.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FormerProjects {
    /// The ID that the host had in the cluster that it has left last.
    left_as: Option<HostId>,
    /// The projects that had a service there.
    pub(crate) stacks: BTreeSet<String>,
    /// A project stays here until `unprotect`, or until a later cluster of this host protects it.
    pub(crate) protected: ProtectedVolumes,
}

/// Empty if the host has never left a cluster.
pub(crate) fn read(cluster: &ClusterDir) -> Result<FormerProjects, ClusterError> {
    let dir = cluster.former();
    if !dir.path(FILE).exists() {
        return Ok(FormerProjects::default());
    }
    let action = format!("reading {}", dir.path(FILE).display());
    berth_wire::json::from_str(&dir.read(FILE)?).map_err(|error| ClusterError::internal(&action, &error))
}

fn update(cluster: &ClusterDir, change: impl FnOnce(&mut FormerProjects)) -> Result<(), ClusterError> {
    let _guard = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let old = read(cluster)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(());
    }
    cluster.former().write(FILE, &serde_json::json!(new).to_string())
}

/// Records a leave. The stacks replace those of an earlier cluster, whose protections stay.
pub(crate) fn add(
    cluster: &ClusterDir,
    host: &HostId,
    stacks: BTreeSet<String>,
    protected: ProtectedVolumes,
) -> Result<(), ClusterError> {
    update(cluster, |former| {
        former.stacks = stacks;
        former.protected.merge(protected);
        former.left_as = (!former.protected.is_empty()).then(|| host.clone());
    })
}

pub(crate) fn unprotect(cluster: &ClusterDir, project: &str) -> Result<(), ClusterError> {
    update(cluster, |former| former.protected.remove(project))
}

/// Leaves projects to the cluster that protects them now, so that an `unprotect` at any of its hosts is enough. `host`
/// is this host's ID there.
pub(crate) fn hand_over(cluster: &ClusterDir, host: &HostId, projects: &BTreeSet<String>) -> Result<(), ClusterError> {
    update(cluster, |former| {
        // The agent still runs for a moment after the leave has been recorded.
        if former.left_as.as_ref() == Some(host) {
            return;
        }
        for project in projects {
            former.protected.remove(project);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_protection_lasts_until_a_later_cluster_takes_it_over() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = ClusterDir::in_data_dir(scratch.path());
        let [first, second, third] = ["first", "second", "third"].map(HostId::new);
        let shop = BTreeSet::from(["shop".to_owned()]);
        let protected = || read(&dir).unwrap().protected.projects();

        let volumes = berth_wire::json::from_str(r#"{"shop": ["external"]}"#).unwrap();
        add(&dir, &first, shop.clone(), volumes).unwrap();
        hand_over(&dir, &first, &shop).unwrap();
        assert_eq!(protected(), shop);

        hand_over(&dir, &second, &BTreeSet::new()).unwrap();
        add(&dir, &second, BTreeSet::new(), ProtectedVolumes::default()).unwrap();
        assert_eq!(protected(), shop);

        hand_over(&dir, &third, &shop).unwrap();
        assert!(protected().is_empty());
    }
}
