//! The registrations that a grant for some projects may read. The store's directory has all projects under one name,
//! so the cluster socket hands out this part of it.

use std::collections::BTreeSet;

use berth_sdk::{EngineClient, EtcdClient, GetOptions, SdkError};
use berth_wire::etcd::Node;
use berth_wire::grants::Projects;
use serde::{Deserialize, Serialize};

use crate::announce::{CHANGE_LOG_SUBDIR, ChangeLogEntry, INSTANCES_SUBDIR, InstanceDocument};
use crate::error_codes::KEY_NOT_FOUND;

/// The route of a [`ProjectRegistrations`].
const PATH: &str = "/berth/registrations";

/// Three listings of the store, without the keys of other projects.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ProjectRegistrations {
    /// The directory of services.
    pub keys: Node,
    /// That of the instances' documents.
    pub instances: Node,
    /// That of their last changes.
    pub changes: Node,
    /// The store's index at the first read.
    pub index: u64,
}

impl ProjectRegistrations {
    /// Reads them from the services' `directory`. Without `projects`, all are kept.
    ///
    /// # Errors
    /// If the store does not respond.
    pub async fn read(store: &EtcdClient, directory: &str, projects: Option<&Projects>) -> Result<Self, SdkError> {
        let (keys, index) = list(store, directory).await?;
        let mut all = Self {
            keys,
            instances: list(store, &format!("{directory}/{INSTANCES_SUBDIR}")).await?.0,
            changes: list(store, &format!("{directory}/{CHANGE_LOG_SUBDIR}")).await?.0,
            index,
        };
        if let Some(projects) = projects {
            all.narrow(projects);
        }
        Ok(all)
    }

    /// Asks a host for those of the client's grant.
    ///
    /// # Errors
    /// If it does not respond.
    pub async fn fetch(engine: &EngineClient) -> Result<Self, SdkError> {
        Ok(serde_json::from_value(engine.get_value(PATH).await?).unwrap_or_default())
    }

    fn narrow(&mut self, projects: &Projects) {
        let (mut ids, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        retain_keys(&mut self.instances, &mut |node| {
            let document = berth_wire::json::from_str::<InstanceDocument>(node.value.as_deref().unwrap_or_default());
            let Some(document) = document.ok().filter(|document| projects.contains(&document.project)) else {
                return false;
            };
            addresses.extend(document.ports.into_iter().map(|port| port.address));
            ids.insert(document.id);
            true
        });

        retain_keys(&mut self.keys, &mut |node| {
            node.value.as_ref().is_some_and(|address| addresses.contains(address))
        });
        retain_keys(&mut self.changes, &mut |node| {
            let log = berth_wire::json::from_str::<Vec<ChangeLogEntry>>(node.value.as_deref().unwrap_or_default());
            let mut log = log.unwrap_or_default();
            log.retain(|change| ids.contains(&change.id));
            node.value = serde_json::to_string(&log).ok();
            !log.is_empty()
        });
    }
}

async fn list(store: &EtcdClient, directory: &str) -> Result<(Node, u64), SdkError> {
    let options = GetOptions {
        recursive: true,
        ..GetOptions::default()
    };
    match store.get(directory, options).await {
        Ok(response) => Ok((response.event.node, response.index)),
        Err(error) if error.store_code() == Some(KEY_NOT_FOUND) => {
            let empty = Node {
                dir: true,
                ..Node::default()
            };
            Ok((empty, 0))
        }
        Err(error) => Err(error),
    }
}

/// A directory that has no key left goes too, since its name is another project's.
fn retain_keys(directory: &mut Node, is_kept: &mut dyn FnMut(&mut Node) -> bool) {
    directory.nodes.retain_mut(|node| {
        if !node.dir {
            return is_kept(node);
        }
        retain_keys(node, is_kept);
        !node.nodes.is_empty()
    });
}
