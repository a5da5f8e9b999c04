//! Deletes the UDP flows that a change of the cluster network has outdated. A busy flow never expires, so it
//! would keep its old target for ever. TCP connections stay, so that a stopping task can drain, unless the task
//! is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::network::{Transport, changed_keys};

use super::balancers::{Frontend, Targets};
use super::reset::reset_connections;
use super::{ClusterState, UdpUsers};
use crate::netlink::{self, Flow, NetworkError};
use crate::nft::OwnCommits;

/// Call this once the table holds `after`. It scans the conntrack table at most once for each protocol, and only if
/// a flow may be outdated. Returns whether it did.
pub(crate) fn flush_outdated_flows(
    table: &str,
    before: &ClusterState,
    after: &ClusterState,
    commits: &mut OwnCommits,
    users: &mut UdpUsers,
) -> Result<bool, NetworkError> {
    if !before.rules.has_same_topology(&after.rules) {
        *users = UdpUsers::default();
    }
    let (changes, lost) = (UdpChanges::between(before, after), lost_tasks(before, after));
    let needs_scan =
        changes.has_new_port || !(changes.suspects.is_empty() || users.has_none_of(table, commits, &changes.suspects));
    let mut flushed = Ok(());
    if needs_scan {
        flushed = netlink::local_ipv4_addresses().and_then(|local| {
            users.scan(table, commits, after.rules.network(), |flow| {
                let destination = flow.destination.ip();
                changes.outdates(flow, destination.is_loopback() || local.contains(destination))
            })
        });
    }
    flushed
        .and(reset_connections(&lost))
        .map(|()| needs_scan || !lost.is_empty())
}

/// The tasks that this host has just given up, and that cannot end their connections themselves.
fn lost_tasks(before: &ClusterState, after: &ClusterState) -> BTreeSet<Ipv4Addr> {
    let Some((old, new)) = before.rules.network().zip(after.rules.network()) else {
        return BTreeSet::new();
    };
    let (before, after) = (&before.balancers, &after.balancers);
    let mut tasks = new.tasks_changed_since(old);
    for frontend in changed_keys(&before.targets, &after.targets) {
        let [was, is] = [before, after].map(|all| all.targets.get(frontend).cloned().unwrap_or_default());
        tasks.extend(was.live.difference(&is.live));
    }
    tasks.retain(|&task| new.has_lost_task(old, task, before.is_live(task), after.is_live(task)));
    tasks
}

#[derive(Default)]
struct UdpChanges<'a> {
    /// The current targets of each changed frontend; `None` if it is gone.
    frontends: BTreeMap<Frontend, Option<&'a Targets>>,
    departed: BTreeSet<Ipv4Addr>,
    /// Each outdated flow starts or ends at one of these, except those of a new port.
    suspects: BTreeSet<Ipv4Addr>,
    has_new_port: bool,
}

impl<'a> UdpChanges<'a> {
    fn between(before: &ClusterState, after: &'a ClusterState) -> Self {
        let departed = departed_addresses(before, after);
        let mut changes = Self {
            suspects: departed.clone(),
            departed,
            ..Self::default()
        };
        for &frontend in changed_keys(&before.balancers.targets, &after.balancers.targets) {
            let (old, new) = (before.balancers.open(frontend), after.balancers.open(frontend));
            match (frontend, old, new) {
                (Frontend::Port((Transport::Tcp, _)), ..) | (_, None, None) => continue,
                (Frontend::Port(_), None, _) => changes.has_new_port = true,
                (Frontend::Address(address), None, _) => _ = changes.suspects.insert(address),
                (_, Some(old), Some(new)) if old.port == new.port => {
                    changes.suspects.extend(old.live.difference(&new.live))
                }
                (_, Some(old), _) => changes.suspects.extend(&old.live),
            }
            changes.frontends.insert(frontend, new);
        }
        changes
    }

    fn outdates(&self, flow: &Flow, is_to_host: bool) -> bool {
        let responder = flow.responder.ip();
        let address = self.frontends.get(&Frontend::Address(*flow.destination.ip()));
        let port = self
            .frontends
            .get(&Frontend::Port((Transport::Udp, flow.destination.port())));
        let is_elsewhere =
            |targets: &Targets| targets.port != flow.responder.port() || !targets.live.contains(responder);
        self.departed.contains(flow.source.ip())
            || self.departed.contains(responder)
            || address.is_some_and(|targets| targets.is_none_or(|targets| !targets.live.contains(responder)))
            || is_to_host && port.is_some_and(|targets| targets.is_none_or(is_elsewhere))
    }
}

/// Overlay addresses that were removed or have moved. Local ones outlive the network.
fn departed_addresses(before: &ClusterState, after: &ClusterState) -> BTreeSet<Ipv4Addr> {
    match (before.rules.network(), after.rules.network()) {
        (None, _) => BTreeSet::new(),
        (Some(old), None) => old.routes.keys().copied().collect(),
        (Some(old), Some(new)) => {
            let changed = new.routes.changes_since(&old.routes).map(|(address, _)| address);
            let remote = changed.filter(|address| old.routes.contains_key(address));
            let local = old.local_addresses.difference(&new.local_addresses);
            remote.chain(local.copied()).collect()
        }
    }
}
