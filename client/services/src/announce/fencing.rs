//! Fencing: a container that can move between hosts is registered by one host at a time. The store rejects
//! writes from the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::registration::{Registration, Registrations};
use berth_wire::transaction::{Condition, SetWrite, Write};
use tokio::sync::watch;

/// Maps each cluster container's ID to the transaction condition for writing its service keys, or to `None`
/// if another host now owns it. Unlisted containers exist only on this host and need no condition.
pub type FencingConditions = BTreeMap<String, Option<Condition>>;

/// The names of the services that each container has registered, by its short ID.
pub type RegisteredServices = BTreeMap<String, BTreeSet<String>>;

/// State shared between the cluster and this host's service registration task, so that only a container's
/// current host can register it.
#[derive(Debug, Clone)]
pub struct Fencing {
    /// The key that records this host's registration lease, so that another host can revoke it.
    pub lease_pointer_key: String,
    /// Receives the current precondition for writing each movable container's keys.
    pub fences: watch::Receiver<Arc<FencingConditions>>,
    /// After each sync, publishes the containers that this host may still have registered
    /// (`None` before the first sync). A moved container starts on its new host only after this host has
    /// deregistered it.
    pub registered: watch::Sender<Option<RegisteredServices>>,
    /// After each successful sync, publishes the short IDs of the containers that have registered a port themselves.
    pub self_registered: watch::Sender<BTreeSet<String>>,
    /// Publishes the engine's running containers, also those that are fenced.
    pub running: watch::Sender<Registrations>,
}

impl Fencing {
    pub(super) fn current(&self) -> Arc<FencingConditions> {
        Arc::clone(&self.fences.borrow())
    }

    /// The containers that this host may register.
    pub(super) fn registrable_containers(&mut self, containers: &Registrations) -> Registrations {
        self.running.send_replace(Arc::clone(containers));
        let fences = self.fences.borrow_and_update();
        let is_own = |one: &&Arc<Registration>| fences.get(&one.container_id).is_none_or(Option::is_some);
        Arc::new(containers.iter().filter(is_own).cloned().collect())
    }

    /// The transaction condition for writing a container's service keys. If the container has moved to
    /// another host, returns a condition that never holds, so the transaction fails and the next sync skips
    /// the container. So it does if the container had a fence in `earlier` and has been removed since.
    pub(super) fn write_precondition(&self, short_id: &str, earlier: &FencingConditions) -> Option<Condition> {
        let never = || Condition {
            key: self.lease_pointer_key.clone(),
            prev_value: Some("-".to_owned()),
            ..Condition::default()
        };
        let find = |fences: &FencingConditions| {
            let (id, fence) = fences.range(short_id.to_owned()..).next()?;
            (!short_id.is_empty() && id.starts_with(short_id)).then(|| fence.clone())
        };
        match find(&self.current()) {
            Some(fence) => Some(fence.unwrap_or_else(never)),
            None => find(earlier).map(|_| never()),
        }
    }

    /// Builds a write that publishes the name of this host's registration lease, so that another host can
    /// revoke it. The key is itself attached to that lease.
    pub(super) fn build_lease_name_write(&self, lease: String) -> Write {
        Write::Set(SetWrite {
            key: self.lease_pointer_key.clone(),
            value: lease.clone(),
            lease: Some(lease),
            ..SetWrite::default()
        })
    }
}

/// The containers that this host may register, which are all outside a cluster.
pub(super) fn admitted(fencing: Option<&mut Fencing>, all: &Registrations) -> Registrations {
    fencing.map_or_else(|| Arc::clone(all), |fencing| fencing.registrable_containers(all))
}

/// Waits for a change in the fencing state, which decides which containers this host may register. Never
/// completes outside a cluster.
pub(super) async fn wait_for_fence_change(fencing: Option<&mut Fencing>) {
    if let Some(fencing) = fencing
        && fencing.fences.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_that_is_removed_during_a_round_stays_fenced() {
        let fences = watch::Sender::new(Arc::new(FencingConditions::from([(
            "abc".to_owned(),
            Some(Condition::default()),
        )])));
        let fencing = Fencing {
            lease_pointer_key: "/lease".to_owned(),
            fences: fences.subscribe(),
            registered: watch::Sender::default(),
            self_registered: watch::Sender::default(),
            running: watch::Sender::default(),
        };
        let earlier = fencing.current();
        let key_for = |id| fencing.write_precondition(id, &earlier).map(|condition| condition.key);
        assert_eq!(key_for("ab").as_deref(), Some(""));
        fences.send_replace(Arc::default());
        assert_eq!(key_for("ab").as_deref(), Some("/lease"));
        assert_eq!(key_for("local"), None);
    }
}
