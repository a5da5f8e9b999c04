//! Injected network bugs. They alter transactions, views or the models, so production code needs no hooks.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use berth_cluster_model::State;
use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::Transaction;

use crate::world::World;

/// A deliberately injected bug in the cluster network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkBug {
    /// A claim is written without comparing its key.
    Claim,
    /// A claim is changed without comparing the container's placement or eviction.
    Generation,
    /// An overlay is removed without comparing `network-claims`.
    ClaimGuard,
    /// An overlay is created without comparing `network`, so two can get one subnet.
    SubnetGuard,
    /// A restarted daemon assumes that the kernel has what it saved.
    Boot,
    /// A daemon without a view takes the network to be off.
    EmptyView,
    /// A host forgets an overlay that a restore has lost.
    LostOverlay,
    /// DNS ignores leases.
    Names,
    /// Probes also remove a service's last endpoints.
    LastEndpoint,
    /// The scheduler ignores probe results.
    Paths,
}

impl NetworkBug {
    /// All bugs, each with the invariant that must detect it. A run with a bug checks no other one.
    pub const ALL: [(Self, u8); 10] = [
        (Self::Claim, 11),
        (Self::Generation, 11),
        (Self::ClaimGuard, 11),
        (Self::SubnetGuard, 12),
        (Self::Boot, 13),
        (Self::EmptyView, 14),
        (Self::LostOverlay, 15),
        (Self::Names, 16),
        (Self::LastEndpoint, 16),
        (Self::Paths, 17),
    ];
}

impl World {
    pub(super) fn has_bug(&self, bug: NetworkBug) -> bool {
        self.underlay.bug == Some(bug)
    }

    pub(super) fn weaken(&self, mut transaction: Transaction) -> Transaction {
        transaction.conditions.retain(|condition| {
            let path = condition.key.strip_prefix(DIRECTORY).unwrap_or_default();
            !self.has_bug(match path.split('/').nth(1) {
                Some("addresses") => NetworkBug::Claim,
                Some("containers" | "evictions") => NetworkBug::Generation,
                Some("network-claims") => NetworkBug::ClaimGuard,
                Some("network") => NetworkBug::SubnetGuard,
                Some(_) | None => return true,
            })
        });
        transaction
    }

    pub(super) fn distort_host_view(&self, view: &Rc<State>, down: &BTreeSet<u8>) -> Rc<State> {
        let mut distorted = Rc::clone(view);
        for host in view.hosts.keys().filter(|_| self.has_bug(NetworkBug::Names)) {
            Rc::make_mut(&mut distorted).leases.insert(host.clone(), String::new());
        }
        for service in view
            .network
            .balancers
            .keys()
            .filter(|_| self.has_bug(NetworkBug::LastEndpoint))
        {
            let balancer = &mut Rc::make_mut(&mut distorted).network.balancers[service];
            let tasks = &mut Arc::make_mut(&mut balancer.value).tasks;
            tasks.retain(|task| {
                view.network
                    .number_of(&task.host)
                    .is_none_or(|number| !down.contains(&number))
            });
        }
        distorted
    }

    pub(crate) fn distort_scheduler_view(&self, view: &Rc<State>) -> Rc<State> {
        let mut distorted = Rc::clone(view);
        for number in view.network.tunnels.keys().filter(|_| self.has_bug(NetworkBug::Paths)) {
            let tunnel = &mut Rc::make_mut(&mut distorted).network.tunnels[number];
            Arc::make_mut(&mut tunnel.value).reachable = view.network.tunnels.keys().copied().collect();
        }
        distorted
    }
}
