//! Connects to the registered ports of containers, since a registration does not prove that a program listens.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::time::Duration;

use berth_services::announce::{InstanceDocument, STATE_HEALTHY};
use berth_services::reachability::{Reachability, bridge_reachability, own_network_namespace_id};
use berth_wire::network::Cidr;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A container may have thousands of ports.
const MAX_CONNECTIONS: usize = 100;

/// The TCP ports that refuse a connection, each with its instance's ID. Tries only the containers' own addresses, on
/// this host or in the cluster network `range`.
pub(super) async fn refusing_ports(instances: &[InstanceDocument], range: Option<Cidr>) -> BTreeSet<(String, u16)> {
    let mut targets = BTreeSet::new();
    for instance in instances {
        if instance.state != STATE_HEALTHY || instance.network.is_empty() {
            continue;
        }
        for port in instance.ports.iter().filter(|port| port.protocol == "tcp") {
            let container_address = if port.bridge { &port.address } else { &port.direct };
            if let Ok(address) = container_address.parse::<SocketAddrV4>() {
                targets.insert((address, &instance.network, &instance.id));
            }
        }
    }

    let mut probes = JoinSet::new();
    for (address, network, id) in targets.into_iter().take(MAX_CONNECTIONS) {
        let is_on_this_host = network == own_network_namespace_id();
        let is_in_cluster_network = range.is_some_and(|range| range.contains(*address.ip()));
        if !is_on_this_host && !is_in_cluster_network {
            continue;
        }
        if bridge_reachability(network, &[*address.ip()]) == [Reachability::Reachable] {
            let port = (id.clone(), address.port());
            probes.spawn(async move { refuses_connection(address).await.then_some(port) });
        }
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// A timeout or any other error does not count, since it does not show that no program listens.
async fn refuses_connection(address: SocketAddrV4) -> bool {
    let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
