//! What the cluster network is compared with: direct routes, wireguard-go and Swarm's overlay.

use std::net::Ipv4Addr;
use std::process::Command;

use berth_harness::{Dockerd, Lan, Process, Scratch, enter_new_netns, import_app_image, until};
use serde_json::{Value, json};

use super::traffic::{Endpoint, Namespace, connect};
use super::{OVERLAY, TIMEOUT, create_overlay, start_endpoint};
use crate::cluster_run::api_request;

fn host_namespace(lan: &Lan, index: u8) -> anyhow::Result<Namespace> {
    Namespace::open(&format!("/run/netns/{}", lan.host_netns(index)))
}

/// Two hosts without Berth or firewall rules.
pub(super) struct RoutedHosts {
    /// A namespace behind a bridge on each host, with direct routes between them.
    pub(super) containers: [Endpoint; 2],
    /// The hosts' own addresses on wireguard-go.
    pub(super) wireguard: [Endpoint; 2],
    _tunnels: [WireguardGo; 2],
    _lan: Lan,
    _scratch: Scratch,
}

struct WireguardGo(Process);

impl Drop for WireguardGo {
    fn drop(&mut self) {
        // SIGKILL would leave its control socket behind.
        self.0.stop();
    }
}

impl RoutedHosts {
    pub(super) fn start() -> anyhow::Result<Self> {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 2);
        let directory = scratch.path().display();
        host_namespace(&lan, 0)?.shell(&format!("cd '{directory}'; wg genkey > key0; wg genkey > key1"))?;
        let (first, second) = (start_wireguard(&lan, &scratch, 0)?, start_wireguard(&lan, &scratch, 1)?);
        Ok(Self {
            containers: [add_routed_container(&lan, 0)?, add_routed_container(&lan, 1)?],
            wireguard: [first.0, second.0],
            _tunnels: [first.1, second.1],
            _lan: lan,
            _scratch: scratch,
        })
    }
}

fn add_routed_container(lan: &Lan, index: u8) -> anyhow::Result<Endpoint> {
    let ((), namespace) = Namespace::created_by(enter_new_netns)?;
    let (address, path, peer) = (Ipv4Addr::new(10, 1, index, 2), namespace.path(), lan.address(1 - index));
    host_namespace(lan, index)?.shell(&format!(
        "echo 1 > /proc/sys/net/ipv4/ip_forward
         ip link add br0 up type bridge
         ip address add 10.1.{index}.1/24 dev br0
         ip link add port0 master br0 up type veth peer name eth0 netns {path}
         ip route add 10.1.0.0/16 via {peer}"
    ))?;
    namespace.shell(&format!(
        "ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 10.1.{index}.1"
    ))?;
    Ok(Endpoint { namespace, address })
}

fn start_wireguard(lan: &Lan, scratch: &Scratch, index: u8) -> anyhow::Result<(Endpoint, WireguardGo)> {
    let (namespace, device) = (host_namespace(lan, index)?, format!("{}w{index}", scratch.name()));
    let tunnel = WireguardGo(lan.on_host(index, || {
        Process::start(
            Command::new("wireguard-go").args(["-f", &device]),
            &scratch.join(&device),
        )
    }));
    until("wireguard-go", TIMEOUT, || {
        namespace.shell(&format!("wg show {device}")).ok()
    });
    let (address, other) = (Ipv4Addr::new(10, 2, index, 1), 1 - index);
    let (directory, peer) = (scratch.path().display(), lan.address(other));
    namespace.shell(&format!(
        "cd '{directory}'
         wg set {device} listen-port 51820 private-key key{index} \
             peer $(wg pubkey < key{other}) endpoint {peer}:51820 allowed-ips 10.2.{other}.1/32
         ip address add {address}/16 dev {device}
         ip link set {device} up"
    ))?;
    Ok((Endpoint { namespace, address }, tunnel))
}

/// Two Docker daemons in swarm mode, each with a container in an unencrypted overlay.
pub(super) struct Swarm {
    pub(super) containers: [Endpoint; 2],
    _daemons: [(Dockerd, Scratch); 2],
    _lan: Lan,
    _scratch: Scratch,
}

impl Swarm {
    pub(super) fn start() -> anyhow::Result<Self> {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 2);
        // The worker is dropped first, as it needs the manager to detach its container.
        let daemons = [start_dockerd(&lan, 1)?, start_dockerd(&lan, 0)?];
        let [worker, manager] = daemons.each_ref().map(|(daemon, _)| daemon.socket());
        let address = |index| format!("{}:2377", lan.address(index));
        api_request(&manager, "POST", "/swarm/init", &json!({ "ListenAddr": address(0) }))?;
        let token = &api_request(&manager, "GET", "/swarm", &Value::Null)?["JoinTokens"]["Worker"];
        let join = json!({ "ListenAddr": address(1), "RemoteAddrs": [address(0)], "JoinToken": token });
        api_request(&worker, "POST", "/swarm/join", &join)?;
        create_overlay(&manager)?;
        let containers = [
            start_endpoint(&manager, "end0", OVERLAY)?,
            start_endpoint(&worker, "end1", OVERLAY)?,
        ];
        connect(&containers)?;
        Ok(Self {
            containers,
            _daemons: daemons,
            _lan: lan,
            _scratch: scratch,
        })
    }
}

/// Starts a daemon in a namespace of its own, which takes over a host's link.
fn start_dockerd(lan: &Lan, index: u8) -> anyhow::Result<(Dockerd, Scratch)> {
    let scratch = Scratch::new();
    let (daemon, namespace) = Namespace::created_by(|| Dockerd::start(&scratch))?;
    host_namespace(lan, index)?.shell(&format!("ip link set eth0 netns {}", namespace.path()))?;
    namespace.shell(&format!(
        "ip address add {}/24 dev eth0; ip link set eth0 up",
        lan.address(index)
    ))?;
    import_app_image(scratch.path(), &daemon.socket());
    Ok((daemon, scratch))
}
