//! Lists the keys of registrations for `berth why`.

use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_services::registrations::ProjectRegistrations;
use berth_wire::access::is_within;
use berth_wire::etcd::Node;

use crate::args::GlobalFlags;
use crate::commands::services::source::engine_for_projects;
use crate::plumbing::exit::{self, Failure};
use crate::remote::engine_beside;

pub(super) enum Keys<'a> {
    Store(&'a EtcdClient),
    /// All that a grant for some projects may read.
    OfProjects(Vec<Node>),
}

impl<'a> Keys<'a> {
    pub(super) async fn open(global: &GlobalFlags, store: &'a EtcdClient, prefix: &str) -> Result<Self, Failure> {
        let Some(engine) = engine_for_projects(store, engine_beside(global, store).as_ref(), prefix).await else {
            return Ok(Self::Store(store));
        };

        let own = ProjectRegistrations::fetch(&engine).await?;
        let mut leaves = Vec::new();
        for directory in [own.keys, own.instances, own.changes] {
            collect_leaves(directory, &mut leaves);
        }
        Ok(Self::OfProjects(leaves))
    }

    /// The keys at any depth below `key`. A missing one has none.
    pub(super) async fn leaves(&self, key: &str) -> Result<Vec<Node>, Failure> {
        let store = match self {
            Self::Store(store) => store,
            Self::OfProjects(all) => {
                let below = all.iter().filter(|node| is_within(node.key.as_bytes(), key.as_bytes()));
                return Ok(below.cloned().collect());
            }
        };

        let options = GetOptions {
            recursive: true,
            ..GetOptions::default()
        };
        let mut leaves = Vec::new();
        match store.get(key, options).await {
            Ok(response) => collect_leaves(response.event.node, &mut leaves),
            Err(SdkError::Store { status: 404, .. }) => {}
            Err(error) => return Err(exit::store_failure(error)),
        }
        Ok(leaves)
    }
}

fn collect_leaves(node: Node, leaves: &mut Vec<Node>) {
    if node.dir {
        node.nodes.into_iter().for_each(|node| collect_leaves(node, leaves));
    } else {
        leaves.push(node);
    }
}
