//! The network's state for `berth network check` and the web UI, with a message for each fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_cluster_model::State;
use berth_futures::spawn_blocking;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::network::{Cidr, HostReport, LocalStatus, Mode, NetworkReport, parse_port_key};
use berth_wire::reasons::NetworkFault;
use serde::{Deserialize, Serialize};

use super::remote_machines::behind_default_route;
use super::{APPLY_TIMEOUT, NetworkAgent, probes, tunnel_of};
use crate::error::ClusterError;

/// The problem of an address that a container has kept while its host was outside the network.
pub(super) const ADDRESS_CONFLICT: &str = "now has another owner: restart it, or give it another --ip";

/// What one host reports about its network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalReport {
    pub(crate) status: LocalStatus,
    mtu: u32,
    /// The numbers of the peers that respond.
    reachable: BTreeSet<u8>,
    /// Empty while the host is in the network.
    remote_machines: BTreeSet<Ipv4Addr>,
}

/// This host's name servers and TCP peers behind the default route.
pub(crate) async fn remote_machines() -> BTreeSet<Ipv4Addr> {
    spawn_blocking(behind_default_route).await.unwrap_or_default()
}

/// Fails if taking `subnet` for containers would cut this host off from one of its [`remote_machines`].
pub(super) async fn require_unused(subnet: Cidr) -> Result<(), ClusterError> {
    let used = remote_machines()
        .await
        .into_iter()
        .find(|address| subnet.contains(*address));
    used.map_or(Ok(()), |address| {
        Err(ClusterError::bad_request(format!(
            "{subnet} contains {address}, which the host uses as a name server or over TCP"
        )))
    })
}

impl LocalReport {
    /// The subnets and addresses that a new range must not overlap.
    pub(crate) fn into_used_subnets(self) -> impl Iterator<Item = Cidr> {
        let machines = self.remote_machines.into_iter().map(|address| Cidr::new(address, 32));
        self.status.routes.into_iter().chain(machines)
    }

    fn describe_conflicts(&self, host_name: &str) -> impl Iterator<Item = String> {
        let ports = self
            .status
            .taken_ports
            .iter()
            .map(move |port| format!("published port {port} is closed on {host_name}: another program holds it"));
        self.status
            .conflicts
            .iter()
            .map(move |(name, address)| format!("{name} on {host_name}: its address {address} {ADDRESS_CONFLICT}"))
            .chain(ports)
    }
}

/// The responses of the hosts that were queried, by host ID.
pub(crate) type LocalReports = BTreeMap<HostId, Result<LocalReport, ClusterError>>;

impl NetworkAgent {
    /// Whether this host's mesh has a port such as `80/tcp`.
    pub(crate) fn has_ingress_port(&self, port: &str) -> bool {
        let known = self.local.current().zip(parse_port_key(port));
        known.is_some_and(|(network, (number, protocol))| network.mesh.get(&(protocol, number)).is_some())
    }

    /// With `probes_now`, pings the live peers instead of using the last results.
    pub(crate) async fn local_report(&self, probes_now: bool) -> Result<LocalReport, ClusterError> {
        let mut status = self.local.wait_for_engine(APPLY_TIMEOUT).await?.status().await?;
        status.problem = status.problem.or_else(|| self.problem.borrow().clone());
        let view = self.store.snapshot();
        let health = self.peer_health(&view);
        let mut reachable = &health.reachable - &health.down;
        if let Some(network) = self.local.current().filter(|_| probes_now) {
            let peers = view
                .hosts
                .keys()
                .filter(|id| **id != self.identity.id && !view.is_host_lost(id));
            let mut peers: BTreeSet<u8> = peers.filter_map(|id| view.network.number_of(id)).collect();
            if !view.is_synced {
                peers.extend(network.peers.keys());
            }
            let reached = probes::ping(network.range, &peers).await;
            reachable = reached.map_err(|error| ClusterError::internal("probing the network", &error))?;
        }
        Ok(LocalReport {
            status,
            mtu: health.mtu,
            reachable,
            remote_machines: if self.local.current().is_none() {
                remote_machines().await
            } else {
                BTreeSet::new()
            },
        })
    }
}

/// A host's response, or else what it has published, with the reason if it is not in the network.
fn observe_host(state: &State, id: &HostId, responses: &LocalReports) -> LocalReport {
    let (tunnel, response) = (tunnel_of(state, id), responses.get(id));
    let published = tunnel.map(|tunnel| LocalReport {
        status: LocalStatus {
            backend: tunnel.backend,
            problem: tunnel.problem.clone(),
            ..LocalStatus::default()
        },
        mtu: tunnel.mtu,
        reachable: tunnel.reachable.clone(),
        remote_machines: BTreeSet::new(),
    });
    let mut report = response.cloned().and_then(Result::ok).or(published).unwrap_or_default();
    let problem = &mut report.status.problem;
    if state.is_host_lost(id) {
        *problem = Some("the host is lost".to_owned());
    } else if tunnel.is_none() && problem.is_none() {
        *problem = Some("it has not entered the network".to_owned());
    }
    report
}

/// The running containers that a removed host has brought back, and whose overlay addresses belong to their
/// replacements.
fn describe_old_copies(state: &State, id: &HostId, host: &HostDocument) -> impl Iterator<Item = Message> {
    let copies = state.containers_listed_on(id).filter(|container| {
        let mut endpoints = container.network_settings.networks.values();
        container.state == "running"
            && state.is_reported_stale_copy(id, &ContainerId::new(&container.id))
            && endpoints.any(|endpoint| state.network.overlays.contains_key(&endpoint.network_id))
    });
    copies.filter_map(|container| {
        Some(describe_old_copy(
            container.names.first()?.trim_start_matches('/'),
            &host.name,
        ))
    })
}

/// Advises the name with its host, since at a cluster socket the name alone may mean the replacement.
pub(super) fn describe_old_copy(name: &str, host_name: &str) -> Message {
    let name = name.strip_suffix(&format!(".{host_name}")).unwrap_or(name);
    let qualified_name = format!("{name}.{host_name}");
    message!(
        "{qualified_name} is an old copy without an overlay address. Remove it: {}",
        Remedy::new("berth -H cluster rm -f").arg(&qualified_name)
    )
}

/// A host with what is known about its network.
struct ObservedHost<'a> {
    id: &'a HostId,
    document: &'a HostDocument,
    /// Its number in the cluster network, once it has entered that.
    number: Option<u8>,
    local: LocalReport,
}

impl ObservedHost<'_> {
    /// The names of the peers that do not respond to this host, by their UDP port.
    fn silent_peers(&self, hosts: &[Self]) -> BTreeMap<u16, Vec<String>> {
        let mut by_port = BTreeMap::<u16, Vec<String>>::new();
        for peer in hosts.iter().filter(|peer| peer.id != self.id) {
            // A host that is out of the network is one fault, not one for each of its peers.
            if self.local.status.problem.is_some() || peer.local.status.problem.is_some() {
                continue;
            }
            if peer
                .number
                .is_some_and(|number| !self.local.reachable.contains(&number))
            {
                by_port
                    .entry(peer.document.port)
                    .or_default()
                    .push(peer.document.name.clone());
            }
        }
        by_port
    }
}

/// Builds the report, which lists no hosts while the network is off. Hosts without a response are described by their
/// documents in the store.
pub(crate) fn build_report(state: &State, responses: &LocalReports) -> NetworkReport {
    build_report_of(state, responses, |_| true)
}

/// Like [`build_report`], with only the selected hosts and their faults.
pub(crate) fn build_report_of(
    state: &State,
    responses: &LocalReports,
    is_selected: impl Fn(&HostId) -> bool,
) -> NetworkReport {
    let mut report = NetworkReport {
        mode: state.network.mode(),
        range: state.network.setting.as_ref().and_then(|setting| setting.range),
        ..NetworkReport::default()
    };
    if report.mode == Mode::Off {
        return report;
    }

    let mut hosts = Vec::from_iter(state.hosts.iter().map(|(id, document)| ObservedHost {
        id,
        document,
        number: state.network.number_of(id),
        local: observe_host(state, id, responses),
    }));
    hosts.sort_by(|left, right| left.document.name.cmp(&right.document.name));

    for host in hosts.iter().filter(|host| is_selected(host.id)) {
        let name = &host.document.name;
        let status = &host.local.status;
        if let Some(problem) = &status.problem {
            let fault = if state.is_host_lost(host.id) {
                NetworkFault::HostLost { host: name.clone() }
            } else {
                NetworkFault::OfHost { host: name.clone() }
            };
            report.add_problem(fault, format!("{name}: {problem}"));
        } else if let Some(Err(error)) = responses.get(host.id) {
            let error = report.remedies.record_and_render(error);
            report.add_problem(
                NetworkFault::NotChecked { host: name.clone() },
                format!("{name}: not checked: {error}"),
            );
        }

        let silent_peers = host.silent_peers(&hosts);
        for (port, peers) in &silent_peers {
            let problem = format!("{name}: no response from {} at {port}/udp", peers.join(", "));
            report.add_problem(NetworkFault::OfHost { host: name.clone() }, problem);
        }
        for conflict in host.local.describe_conflicts(name) {
            report.add_problem(NetworkFault::Other, conflict);
        }
        for old_copy in describe_old_copies(state, host.id, host.document) {
            let problem = report.remedies.record_and_render(old_copy);
            report.add_problem(NetworkFault::Other, problem);
        }

        report.hosts.push(HostReport {
            id: host.document.id.clone(),
            name: name.clone(),
            block: report.range.zip(host.number).map(|(range, number)| range.block(number)),
            port: host.document.port,
            mtu: host.local.mtu,
            backend: status.backend,
            unreachable: silent_peers.into_values().flatten().collect(),
            has_explicit_subnet: status.has_explicit_subnet,
            local_containers: status.local_containers.clone(),
            problem: status.problem.clone(),
        });
    }
    report
}

#[cfg(test)]
pub(super) mod tests {
    use berth_cluster_model::keys::document_key as key;
    use berth_wire::cluster::DIRECTORY;
    use serde_json::json;

    use super::*;

    /// Three hosts, of which c reaches no other.
    pub(in crate::network) fn split_cluster() -> State {
        let mut state = State::default();
        state.apply(
            &format!("{DIRECTORY}/network"),
            Some(r#"{"mode":"plain","range":"10.56.0.0/13"}"#),
            1,
        );
        for (name, number, reachable) in [("a", "1", vec![2]), ("b", "2", vec![1]), ("c", "3", vec![])] {
            let host = HostDocument {
                id: name.to_owned(),
                name: name.to_owned(),
                port: 2377,
                ..HostDocument::default()
            };
            let tunnel = json!({ "host": name, "reachable": reachable, "endpoint": format!("192.0.2.{number}:2377") });
            state.apply(&key("hosts", name), Some(&json!(host).to_string()), 1);
            state.apply(&key("leases", name), Some("lease"), 1);
            state.apply(&key("tunnels", number), Some(&tunnel.to_string()), 1);
        }
        state
    }

    #[test]
    fn report_of_one_host_has_only_its_own_paths() {
        let report = build_report_of(&split_cluster(), &LocalReports::new(), |host| host.as_str() == "c");
        assert_eq!(report.problems, ["c: no response from a, b at 2377/udp"]);
        assert_eq!(report.hosts.len(), 1);
    }

    #[test]
    fn closed_port_names_the_hosts_and_a_lost_host_is_one_fault() {
        let mut state = split_cluster();
        let problems = build_report(&state, &LocalReports::new()).problems;
        assert_eq!(problems.len(), 3);
        assert_eq!(problems[2], "c: no response from a, b at 2377/udp");
        state.apply(&key("leases", "c"), None, 2);
        let responses = [(HostId::new("b"), Err(ClusterError::unavailable("timeout")))].into();
        assert_eq!(
            build_report(&state, &responses).problems,
            ["b: not checked: timeout", "c: the host is lost"]
        );
    }
}
