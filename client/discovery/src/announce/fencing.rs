//! Containers that may move between hosts are registered by one host at a time: the store refuses the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::registration::{Registration, Registrations};
use berth_wire::transaction::{Condition, SetWrite, Write};
use tokio::sync::watch;

/// By the id of a container: what has to hold when its keys are written, or none when another host has it by now. Containers that
/// are not named belong to this host alone.
pub type Fences = BTreeMap<String, Option<Condition>>;

/// What a cluster asks of the announcer of one of its hosts.
#[derive(Debug, Clone)]
pub struct Fencing {
    /// The key that tells on which lease the keys of this host hang, so that another host can end it.
    pub lease_pointer_key: String,
    /// The fences, after each change.
    pub fences: watch::Receiver<Arc<Fences>>,
    /// The short ids of the containers that may have keys, after each round; none before the first. Another host starts a container
    /// when this one has none for it.
    pub registered: watch::Sender<Option<BTreeSet<String>>>,
}

impl Fencing {
    /// The containers that this host may register.
    pub(super) fn admitted(&mut self, containers: &Registrations) -> Registrations {
        let fences = self.fences.borrow_and_update();
        let is_own = |one: &&Arc<Registration>| fences.get(&one.container_id).is_none_or(Option::is_some);
        Arc::new(containers.iter().filter(is_own).cloned().collect())
    }

    /// What has to hold for the keys of the container with this short id. For one that has gone to another host meanwhile, that is
    /// something which does not: the transaction is refused, and the next round leaves the container out.
    pub(super) fn condition(&self, short_id: &str) -> Option<Condition> {
        let never = || Condition {
            key: self.lease_pointer_key.clone(),
            prev_value: Some("-".to_owned()),
            ..Condition::default()
        };
        let fences = self.fences.borrow();
        let (id, fence) = fences.range(short_id.to_owned()..).next()?;
        let is_match = !short_id.is_empty() && id.starts_with(short_id);
        is_match.then(|| fence.clone().unwrap_or_else(never))
    }

    /// Tells of a lease, for as long as that lasts.
    pub(super) fn lease_pointer_write(&self, lease: String) -> Write {
        Write::Set(SetWrite {
            key: self.lease_pointer_key.clone(),
            value: lease.clone(),
            lease: Some(lease),
            ..SetWrite::default()
        })
    }
}

/// Returns when a fence has changed; never without a cluster.
pub(super) async fn changed(fencing: Option<&mut Fencing>) {
    if let Some(fencing) = fencing
        && fencing.fences.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}
