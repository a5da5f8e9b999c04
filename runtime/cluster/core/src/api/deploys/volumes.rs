//! Checks that the volumes of an `up` can be reached, which only the hosts can say.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_cluster_model::deployers::check_adoption;
use berth_wire::message;
use berth_wire::message::Remedy;
use tokio::task::JoinSet;

use super::in_context;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;

/// A lookup may wait for a silent host. Further volumes wait their turn.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// A volume of a service that the deploy writes.
pub(super) struct NeededVolume {
    /// The service's name in the Compose files.
    pub(super) service: String,
    pub(super) name: String,
    /// Whether it must exist already.
    pub(super) is_external: bool,
}

/// Fails for the first volume whose host does not respond, that is external and missing, or that another
/// project's deployer has made.
pub(super) async fn check(joined: &JoinedHost, project: &str, volumes: &[NeededVolume]) -> Result<(), ClusterError> {
    let names = BTreeSet::from_iter(volumes.iter().map(|volume| &volume.name));
    let mut lookups = BTreeMap::new();
    for batch in Vec::from_iter(names).chunks(MAX_CONCURRENT_LOOKUPS) {
        let mut calls = JoinSet::new();
        for &name in batch {
            let router = Arc::clone(&joined.router);
            let name = name.clone();
            calls.spawn(async move { (name.clone(), router.volume_labels(&name).await) });
        }
        lookups.extend(calls.join_all().await);
    }

    for volume in volumes {
        let NeededVolume { service, name, .. } = volume;
        let error = match &lookups[name] {
            Err(error) => ClusterError::conflict(message!(
                "{}. To deploy another service alone: {}",
                error,
                Remedy::new("compose up -d").args(["--no-deps", "SERVICE"])
            )),
            Ok(None) if volume.is_external => ClusterError::not_found(message!(
                "the volume {name:?} is external and does not exist. Create it: {}",
                Remedy::new("berth -H cluster volume create").arg(name)
            )),
            Ok(Some(labels)) if !volume.is_external => match check_adoption(&format!("volume {name}"), labels, project)
            {
                Ok(()) => continue,
                Err(error) => error.into(),
            },
            Ok(_) => continue,
        };
        return Err(in_context(&format!("service {service}"), &error));
    }
    Ok(())
}
