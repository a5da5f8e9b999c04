//! The flags that decide how a host serves the cluster's keys. Hosts publish them as attributes, to compare them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use berth_cluster_model::State;
use berth_wire::cluster::{HostDocument, PREFIX_ATTRIBUTE, host_prefix};

use crate::error::ClusterError;

const CLIENT_PORTS_ATTRIBUTE: &str = "store.client-ports";

/// Whom a host's `--listen-client` addresses serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientPorts {
    /// Clients with a certificate. A loopback address may also serve others.
    Certified,
    /// Any client on the host.
    Loopback,
    /// Any client on the network.
    Network,
}

impl ClientPorts {
    /// Classifies the listen addresses. `requires_certificates` applies to those with TLS.
    #[must_use]
    pub fn new(plain: &[SocketAddr], tls: &[SocketAddr], requires_certificates: bool) -> Self {
        let mut open = plain.iter().chain(tls.iter().filter(|_| !requires_certificates));
        if open.any(|address| !address.ip().to_canonical().is_loopback()) {
            Self::Network
        } else if requires_certificates && !tls.is_empty() {
            Self::Certified
        } else {
            Self::Loopback
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Certified => "certified",
            Self::Loopback => "loopback",
            Self::Network => "network",
        }
    }

    /// `None` if the host's record does not say.
    pub(super) fn of(host: &HostDocument) -> Option<Self> {
        let text = host.facts.get(CLIENT_PORTS_ATTRIBUTE)?;
        let all = [Self::Certified, Self::Loopback, Self::Network];
        all.into_iter().find(|ports| ports.as_str() == text)
    }

    /// The name of the first host with such ports.
    pub(super) fn find<'a>(self, hosts: &[&'a HostDocument]) -> Option<&'a str> {
        let found = hosts.iter().find(|host| Self::of(host) == Some(self))?;
        Some(&found.name)
    }
}

/// The attributes for a host's record. `services` is the directory of `--prefix`, which is empty for the root.
pub(crate) fn attributes(services: &str, ports: ClientPorts) -> [(String, String); 2] {
    let prefix = if services.is_empty() { "/" } else { services };
    [(PREFIX_ATTRIBUTE, prefix), (CLIENT_PORTS_ATTRIBUTE, ports.as_str())]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// Checks that `host` can take the place of all hosts of the `old` cluster that it recovers from a backup. Returns a
/// warning if its `--listen-client` admits another kind of clients than theirs did.
pub(crate) fn check_replacement(old: &State, host: &HostDocument) -> Result<Option<String>, ClusterError> {
    let hosts: Vec<&HostDocument> = old.hosts.values().map(AsRef::as_ref).collect();
    let prefixes = Vec::from_iter(hosts.iter().filter_map(|other| host_prefix(other)));
    if let Some((own, other)) = host_prefix(host).zip(prefixes.first())
        && !prefixes.contains(&own)
    {
        return Err(ClusterError::bad_request(format!(
            "this host has --prefix {own} and the cluster had {other}: restart it with --prefix {other}"
        )));
    }

    // There is nothing to say if one of the old hosts served the same kind of clients.
    let Some(client_ports) = ClientPorts::of(host).filter(|kind| kind.find(&hosts).is_none()) else {
        return Ok(None);
    };
    let clients = match client_ports {
        ClientPorts::Network if ClientPorts::Certified.find(&hosts).is_some() => {
            return Err(ClusterError::bad_request(
                "the cluster required client certificates, and this host would serve its keys to the network without \
                 them: restart it with https and --client-cert-auth, or with --listen-client on loopback",
            ));
        }
        ClientPorts::Network => "to the network",
        ClientPorts::Loopback => "only on loopback",
        ClientPorts::Certified => "to clients with a certificate",
    };
    Ok(Some(format!(
        "unlike the old hosts, this one serves keys {clients}: no snapshot has --listen-client or its certificates"
    )))
}

/// Describes the differences between hosts that a join would have rejected, and that a restart has brought about.
pub(crate) fn conflicts(state: &State) -> Vec<String> {
    let mut hosts: Vec<&HostDocument> = state.hosts.values().map(AsRef::as_ref).collect();
    hosts.sort_by_key(|host| &host.name);
    let mut conflicts = Vec::new();

    let mut prefixes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for host in &hosts {
        if let Some(prefix) = host_prefix(host) {
            prefixes.entry(prefix).or_default().push(&host.name);
        }
    }
    if prefixes.len() > 1 {
        let groups = prefixes
            .iter()
            .map(|(prefix, names)| format!("{prefix} on {}", names.join(", ")));
        conflicts.push(format!(
            "the hosts differ in --prefix ({}), so they do not find each other's containers: restart them with the same one",
            groups.collect::<Vec<_>>().join("; ")
        ));
    }

    if let Some(strict) = ClientPorts::Certified.find(&hosts)
        && let Some(open) = ClientPorts::Network.find(&hosts)
    {
        conflicts.push(format!(
            "host {strict:?} requires client certificates, but {open:?} serves the same keys to the network without them"
        ));
    }
    conflicts
}
