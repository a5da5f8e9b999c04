//! Keeps prunes away from resources whose services this host no longer sees, although they were not removed.

use std::collections::BTreeSet;

use berth_cluster_model::services::ownership::Owned;
use serde::{Deserialize, Serialize};

use super::AgentState;
use crate::error::ClusterError;
use crate::identity::local_host::ClusterDir;
use crate::state::view::View;

const RETAINED_FILE: &str = "retained.json";

/// The volumes and images that services owned, or may have owned, when this host left their cluster or a restore
/// lost them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    volumes: BTreeSet<String>,
    images: BTreeSet<String>,
}

impl Retained {
    pub(crate) fn read(cluster: &ClusterDir) -> Result<Self, ClusterError> {
        let dir = cluster.former();
        if !dir.files()?.iter().any(|file| file == RETAINED_FILE) {
            return Ok(Self::default());
        }
        let action = format!("reading {}", dir.path(RETAINED_FILE).display());
        berth_wire::json::from_str(&dir.read(RETAINED_FILE)?).map_err(|error| ClusterError::internal(&action, &error))
    }

    pub(crate) fn contains(&self, resource: &str) -> bool {
        self.volumes.contains(resource) || self.images.contains(resource)
    }

    fn update(cluster: &ClusterDir, change: impl FnOnce(&mut Self)) -> Result<(), ClusterError> {
        let old = Self::read(cluster)?;
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }
        let text = serde_json::to_string(&new).unwrap_or_default();
        cluster.former().write(RETAINED_FILE, &text)
    }

    /// Forgets the volumes that are gone or have an owner again, and all images once a service shows that the host is
    /// back in its cluster.
    pub(super) async fn release(agent: &AgentState, owned: &Owned) -> Result<(), ClusterError> {
        let engine = agent.local_engine().await;
        Self::update(&agent.identity.dir, |retained| {
            if retained
                .volumes
                .iter()
                .chain(&retained.images)
                .any(|one| owned.owner(one).is_some())
            {
                retained.images.clear();
            }
            retained
                .volumes
                .retain(|name| owned.owner(name).is_none() && engine.volume(name).is_some());
        })
    }

    pub(super) fn add_volumes(cluster: &ClusterDir, names: impl Iterator<Item = String>) -> Result<(), ClusterError> {
        Self::update(cluster, |retained| retained.volumes.extend(names))
    }

    /// Adds what services own according to `view`, or all that the host has if that is not known.
    pub(crate) async fn add(agent: &AgentState, view: &View) -> Result<(), ClusterError> {
        let (engine, owned) = (agent.engines.local(), Owned::on_host(view, &agent.identity.id));
        let (volumes, images) = (engine.volume_names().await?, engine.images(true).await?);
        let may_be_owned = |resource: &String| !view.knows_owners() || owned.owner(resource).is_some();
        Self::update(&agent.identity.dir, |retained| {
            retained.volumes.extend(volumes.into_iter().filter(may_be_owned));
            retained
                .images
                .extend(images.into_iter().map(|image| image.id).filter(may_be_owned));
        })
    }
}
