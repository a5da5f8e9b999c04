//! Explains whether one container reaches another, for `berth why --from`. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_cluster_model::State;
use berth_wire::docker::EndpointSettings;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::network::{HostReport, Mode, NetworkReport, PathReport};

use super::report::{ADDRESS_CONFLICT, describe_old_copy};

/// A container at one end of a path.
#[derive(Debug)]
pub(crate) struct PathEnd {
    pub(crate) name: String,
    pub(crate) host: HostId,
    /// Docker's state.
    pub(crate) state: String,
    /// The networks of its network namespace, by name.
    pub(crate) networks: BTreeMap<String, EndpointSettings>,
    /// The names of those that are internal.
    pub(crate) internal: BTreeSet<String>,
    /// The names of those with `enable_icc=false`.
    pub(crate) without_icc: BTreeSet<String>,
}

impl PathEnd {
    /// A container of which nothing else is known yet.
    pub(crate) fn new(name: String, host: HostId) -> Self {
        Self {
            name,
            host,
            state: String::new(),
            networks: BTreeMap::new(),
            internal: BTreeSet::new(),
            without_icc: BTreeSet::new(),
        }
    }
}

/// Says whether `from` reaches `to`, and by which route or why not.
pub(crate) fn explain_path(state: &State, report: &NetworkReport, from: &PathEnd, to: &PathEnd) -> PathReport {
    let route = find_route(state, report, from, to);

    // A host with a problem keeps what it has applied, so the path may still work.
    let uses_tunnel = from.host != to.host && !to.networks.contains_key("host");
    let problem = [from, to].into_iter().filter(|_| uses_tunnel).find_map(|end| {
        let host = report.hosts.iter().find(|host| host.id == end.host)?;
        let unchecked = report.why_unchecked(&host.name);
        let text = describe_problem(host).or_else(|| unchecked.map(|text| format!("host {text}")))?;
        Some(report.remedies.message(&text))
    });

    let reachable = route.is_ok() && problem.is_none();
    let verdict = match (route, problem) {
        (Ok(_), Some(problem)) => message!("{} may not reach {}: {}", from.name, to.name, problem),
        (Ok(route), None) => message!("{} reaches {} {route}", from.name, to.name),
        (Err(obstacle), _) => message!("{} does not reach {}: {}", from.name, to.name, obstacle),
    };
    PathReport {
        reachable,
        remedies: verdict.remedies().into(),
        message: verdict.into_text(),
    }
}

fn describe_problem(host: &HostReport) -> Option<String> {
    Some(format!("host {}: {}", host.name, host.problem.as_ref()?))
}

/// Describes the route from one container to another, or fails with the first obstacle.
fn find_route(state: &State, report: &NetworkReport, from: &PathEnd, to: &PathEnd) -> Result<String, Message> {
    if let Some(end) = [to, from].into_iter().find(|end| state.is_host_lost(&end.host)) {
        let host_name = state.host_name(&end.host);
        return Err(message!(
            "{} is on host {host_name}, which is lost or was removed",
            end.name
        ));
    }

    let Some((network, endpoint)) = choose_network(state, from, to) else {
        return Err(message!("they share no network"));
    };
    let is_same_host = from.host == to.host;

    // Containers with the same address share a network namespace, so their packets do not cross the bridge.
    if to.without_icc.contains(network)
        && let Some(source) = from.networks.get(network)
        && source.ip_address != endpoint.ip_address
    {
        return Err(message!("the network {network} has enable_icc=false"));
    }
    // A target with `--network host` on another host is reached at that host's address, not through a shared network.
    let cannot_leave_host = from.networks.keys().all(|name| from.internal.contains(name));
    if network == "host" && !is_same_host && cannot_leave_host {
        return Err(message!("{} has only internal networks", from.name));
    }

    for end in [to, from] {
        match end.state.as_str() {
            "running" => {}
            "paused" | "restarting" => return Err(message!("{} is {}", end.name, end.state)),
            _ => return Err(message!("{} is stopped", end.name)),
        }
    }

    if network == "host" {
        let host_name = state.host_name(&to.host);
        return Ok(format!("as far as it reaches host {host_name}, whose network it uses"));
    }

    for end in [to, from] {
        check_address_owner(state, end, &endpoint.network_id)?;
    }
    if !is_same_host {
        let default_endpoint = (network == "bridge").then_some(endpoint);
        check_tunnel(report, from, to, default_endpoint)?;
    }

    Ok(match network.as_str() {
        "bridge" => format!("at {} on the default network (bridge)", endpoint.ip_address),
        name => format!("at {} on the network {name}", endpoint.ip_address),
    })
}

/// The network of `to` that `from` can use, by name and with the endpoint of `to`. Among several, one that lets
/// containers communicate comes first, then a user-defined one.
fn choose_network<'a>(state: &State, from: &PathEnd, to: &'a PathEnd) -> Option<(&'a String, &'a EndpointSettings)> {
    // A container in its host's network has routes to all networks of that host.
    let is_from_host_network = from.networks.contains_key("host");
    let usable = to.networks.iter().filter(|(name, endpoint)| match name.as_str() {
        "none" => false,
        "host" => from.networks.keys().any(|name| name != "none"),
        "bridge" => is_from_host_network || from.networks.contains_key("bridge"),
        _ => {
            let is_member = from
                .networks
                .values()
                .any(|source| source.network_id == endpoint.network_id);
            let spans_both = from.host == to.host || state.network.overlays.contains_key(&endpoint.network_id);
            (is_member || is_from_host_network) && spans_both
        }
    });
    usable.min_by_key(|(name, _)| (to.without_icc.contains(*name), *name == "bridge"))
}

/// Fails if another host has claimed the container's address in the overlay with the ID `network`.
fn check_address_owner(state: &State, end: &PathEnd, network: &str) -> Result<(), Message> {
    let endpoint = end.networks.values().find(|own| own.network_id == network);
    if let Some(address) = endpoint.and_then(|own| own.ip_address.parse::<Ipv4Addr>().ok())
        && let Some(claim) = state.network.claims.get(&address)
        && claim.network == network
        && !claim.is_on(&end.host)
    {
        if let Some(container) = &claim.container
            && state.is_reported_stale_copy(&end.host, container)
        {
            return Err(describe_old_copy(&end.name, state.host_name(&end.host)));
        }
        return Err(message!("the address {address} of {} {ADDRESS_CONFLICT}", end.name));
    }
    Ok(())
}

/// Checks the path between two hosts. `default_endpoint` is the target's, if the path uses the default network.
fn check_tunnel(
    report: &NetworkReport,
    from: &PathEnd,
    to: &PathEnd,
    default_endpoint: Option<&EndpointSettings>,
) -> Result<(), Message> {
    if report.mode == Mode::Off {
        return Err(message!(
            "they are on different hosts, and the cluster network is off. Switch it on: {}",
            Remedy::new("berth cluster set --network encrypted")
        ));
    }

    let source = host_in_network(report, from)?;
    let target = host_in_network(report, to)?;

    // Each host has a block of the cluster network's addresses. Of its default network, other hosts reach only the
    // addresses in that block.
    if let Some(endpoint) = default_endpoint
        && !is_in_block(target, endpoint)
    {
        let reason = if target.has_explicit_subnet {
            "because of --subnet"
        } else {
            "until its next start"
        };
        let obstacle = describe_problem(target).unwrap_or_else(|| format!("{} is local {reason}", to.name));
        return Err(obstacle.into());
    }

    if source.unreachable.contains(&target.name) {
        let port = target.port;
        return Err(message!(
            "{} gets no response from {} at {port}/udp",
            source.name,
            target.name
        ));
    }
    Ok(())
}

/// The report of a container's host. Fails if that has left, or a problem has kept it from getting a block.
fn host_in_network<'a>(report: &'a NetworkReport, end: &PathEnd) -> Result<&'a HostReport, Message> {
    let Some(host) = report.hosts.iter().find(|host| host.id == end.host) else {
        return Err(message!("the host of {} has left the cluster", end.name));
    };
    if host.block.is_none()
        && let Some(problem) = describe_problem(host)
    {
        return Err(problem.into());
    }
    Ok(host)
}

fn is_in_block(host: &HostReport, endpoint: &EndpointSettings) -> bool {
    let Some(block) = host.block else { return false };
    endpoint.ip_address.parse().is_ok_and(|address| block.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::report::{LocalReports, build_report, tests::split_cluster};

    #[test]
    fn path_names_the_network_or_the_first_obstacle() {
        let state = split_cluster();
        let report = build_report(&state, &LocalReports::new());
        let end = |[host, state, network, address]: [&str; 4]| {
            let endpoint = EndpointSettings {
                network_id: network.to_owned(),
                ip_address: address.to_owned(),
                ..EndpointSettings::default()
            };
            PathEnd {
                state: state.to_owned(),
                networks: [(network.to_owned(), endpoint)].into(),
                ..PathEnd::new("db".to_owned(), HostId::new(host))
            }
        };
        let from = end(["a", "running", "bridge", "172.17.0.2"]);
        for (to, reachable, text) in [
            (["b", "running", "bridge", "10.56.8.2"], true, "at 10.56.8.2"),
            (["a", "running", "bridge", "172.17.0.3"], true, "default network"),
            (
                ["b", "running", "bridge", "172.17.0.3"],
                false,
                "local until its next start",
            ),
            (["a", "running", "back", "172.18.0.2"], false, "they share no network"),
            (["b", "exited", "bridge", ""], false, "db is stopped"),
            (["c", "running", "bridge", "10.56.12.2"], false, "from c at 2377/udp"),
            (["d", "", "", ""], false, "lost"),
        ] {
            let path = explain_path(&state, &report, &from, &end(to));
            assert!(path.reachable == reachable && path.message.contains(text), "{path:?}");
        }
        for host in ["a", "b"] {
            let responses = [(HostId::new(host), Err(crate::ClusterError::unavailable("timeout")))].into();
            let to = end(["b", "running", "bridge", "10.56.8.2"]);
            let path = explain_path(&state, &build_report(&state, &responses), &from, &to);
            assert!(
                !path.reachable && path.message.ends_with("not checked: timeout"),
                "{path:?}"
            );
        }
    }
}
