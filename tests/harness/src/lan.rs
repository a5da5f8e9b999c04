//! A simulated LAN whose hosts are network namespaces. Supports partitions, including one-way ones, without
//! touching the machine's own network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use crate::process::run;
use crate::scratch::Scratch;

/// Timeout for external commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// A member's client and peer ports.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The bridge has the address that a host with this number would have.
const BRIDGE_NUMBER: u8 = 253;

/// Hosts on one bridge, which has a namespace of its own. Dropping it removes them.
#[derive(Debug)]
pub struct Lan {
    name: String,
    hosts: u8,
    is_ipv6: bool,
}

fn run_ok(program: &str, arguments: &str) {
    let finished = run(
        Command::new(program).args(arguments.split_whitespace()),
        COMMAND_TIMEOUT,
    );
    assert_eq!(finished.code, 0, "{program} {arguments}: {}", finished.stderr);
}

/// Runs several commands of `ip` in one process.
fn run_ip_batch(flags: &[&str], commands: impl IntoIterator<Item = String>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, commands.into_iter().collect::<Vec<_>>().join("\n") + "\n").unwrap();
    run(
        Command::new("ip").args(flags).arg("-batch").arg(file.path()),
        COMMAND_TIMEOUT,
    )
    .ok();
}

/// Runs `work` on a thread in a network namespace.
fn run_in_netns<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let path = format!("/run/netns/{namespace}");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let namespace = std::fs::File::open(path).unwrap();
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Lan {
    /// Creates the bridge and the given number of hosts, numbered from 0.
    ///
    /// # Panics
    /// If the setup fails. Requires root.
    #[must_use]
    pub fn new(scratch: &Scratch, hosts: u8) -> Self {
        Self::with_ip_version(scratch, hosts, false)
    }

    /// With `is_ipv6`, the LAN has no IPv4 addresses.
    pub(crate) fn with_ip_version(scratch: &Scratch, hosts: u8, is_ipv6: bool) -> Self {
        let lan = Self {
            name: scratch.name(),
            hosts,
            is_ipv6,
        };
        let bridge = lan.bridge_namespace();
        let namespaces = (0..hosts).map(|host| lan.host_netns(host)).chain([bridge.clone()]);
        run_ip_batch(&[], namespaces.map(|name| format!("netns add {name}")));
        let setup = [
            "link add br0 up type bridge",
            &format!("addr add {} dev br0", lan.address_arguments(BRIDGE_NUMBER)),
            "link set lo up",
        ];
        let links = (0..hosts).map(|host| lan.link_command(host));
        run_ip_batch(&["-n", &bridge], setup.map(str::to_owned).into_iter().chain(links));
        for host in 0..hosts {
            lan.configure_host(host);
        }
        lan
    }

    /// Connects one more host, and returns its number.
    pub fn add_host(&mut self) -> u8 {
        let host = self.hosts;
        self.hosts += 1;
        run_ip_batch(&[], [format!("netns add {}", self.host_netns(host))]);
        run_ip_batch(&["-n", &self.bridge_namespace()], [self.link_command(host)]);
        self.configure_host(host);
        host
    }

    fn link_command(&self, host: u8) -> String {
        format!(
            "link add v{host} master br0 up type veth peer name eth0 netns {}",
            self.host_netns(host)
        )
    }

    fn configure_host(&self, host: u8) {
        let address = format!("addr add {} dev eth0", self.address_arguments(host));
        run_ip_batch(
            &["-n", &self.host_netns(host)],
            [address, "link set eth0 up".into(), "link set lo up".into()],
        );
    }

    fn bridge_namespace(&self) -> String {
        format!("{}b", self.name)
    }

    /// The namespace of a host.
    #[must_use]
    pub fn host_netns(&self, host: u8) -> String {
        format!("{}h{host}", self.name)
    }

    /// The address of a host.
    #[must_use]
    pub fn address(&self, host: u8) -> IpAddr {
        if self.is_ipv6 {
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(host) + 1).into()
        } else {
            Ipv4Addr::new(192, 0, 2, host + 1).into()
        }
    }

    /// The address at which every host reaches the bridge's namespace, regardless of partitions.
    #[must_use]
    pub fn bridge_address(&self) -> IpAddr {
        self.address(BRIDGE_NUMBER)
    }

    /// The arguments of `ip addr add` that make [`Self::address`] usable at once.
    #[must_use]
    pub fn address_arguments(&self, host: u8) -> String {
        format!(
            "{}/{}",
            self.address(host),
            if self.is_ipv6 { "64 nodad" } else { "24" }
        )
    }

    /// The (network namespace, client address, peer address) for a store member on a host.
    #[must_use]
    pub fn member_endpoint(&self, host: u8) -> (Option<String>, SocketAddr, SocketAddr) {
        let address = |port| SocketAddr::new(self.address(host), port);
        (Some(self.host_netns(host)), address(CLIENT_PORT), address(PEER_PORT))
    }

    /// The (network namespace, client address, peer address) of each host's store member.
    #[must_use]
    pub fn member_endpoints(&self) -> Vec<(Option<String>, SocketAddr, SocketAddr)> {
        (0..self.hosts).map(|host| self.member_endpoint(host)).collect()
    }

    /// Runs `work` on a thread in the bridge's namespace, which can reach every host regardless of partitions.
    ///
    /// # Panics
    /// If `work` panics.
    pub fn run_in_bridge_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in_netns(&self.bridge_namespace(), work)
    }

    /// Runs `work` on a thread in a host's network namespace, which its child processes inherit.
    ///
    /// # Panics
    /// If `work` panics.
    pub fn on_host<T: Send>(&self, host: u8, work: impl FnOnce() -> T + Send) -> T {
        run_in_netns(&self.host_netns(host), work)
    }

    /// Drops packets from `from` to `to`, using a static ARP entry with an unused MAC address.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn cut_link(&self, from: u8, to: u8) {
        let (namespace, address) = (self.host_netns(from), self.address(to));
        let blackhole = "lladdr 02:00:00:00:00:99 nud permanent";
        run_ok(
            "ip",
            &format!("-n {namespace} neigh replace {address} {blackhole} dev eth0"),
        );
    }

    /// Partitions a host from all others, in both directions.
    pub fn isolate(&self, host: u8) {
        for other in (0..self.hosts).filter(|other| *other != host) {
            self.cut_link(host, other);
            self.cut_link(other, host);
        }
    }

    /// Drops the given percentage of a host's outgoing packets, to both members and clients.
    ///
    /// # Panics
    /// If the `iptables` command fails.
    pub fn add_packet_loss(&self, host: u8, percent: u8) {
        let namespace = self.host_netns(host);
        let chance = f64::from(percent) / 100.0;
        run_ok(
            "ip",
            &format!(
                "netns exec {namespace} iptables -A OUTPUT -m statistic --mode random --probability {chance} -j DROP"
            ),
        );
    }

    /// Limits a host's outgoing bandwidth in kbit/s, with a 500 ms queue.
    ///
    /// # Panics
    /// If the `tc` command fails.
    pub fn throttle_egress(&self, host: u8, kilobits: u32) {
        let namespace = self.host_netns(host);
        let shape = format!("tbf rate {kilobits}kbit burst 8kb latency 500ms");
        run_ok("tc", &format!("-n {namespace} qdisc replace dev eth0 root {shape}"));
    }

    /// Limits a host's incoming bandwidth in kbit/s, with a 500 ms queue.
    ///
    /// # Panics
    /// If the `tc` command fails.
    pub fn throttle_ingress(&self, host: u8, kilobits: u32) {
        let bridge = self.bridge_namespace();
        let shape = format!("tbf rate {kilobits}kbit burst 64kb latency 500ms");
        run_ok("tc", &format!("-n {bridge} qdisc replace dev v{host} root {shape}"));
    }

    /// Removes packet loss and egress throttling from a host's link.
    pub fn restore_link(&self, host: u8) {
        let namespace = self.host_netns(host);
        // Ignore failures of the cleanup commands: the link may have had only throttling or only packet loss.
        for line in [
            format!("tc -n {namespace} qdisc del dev eth0 root"),
            format!("ip netns exec {namespace} iptables -F OUTPUT"),
        ] {
            let mut args = line.split_whitespace();
            let program = args.next().unwrap_or_default();
            run(Command::new(program).args(args), COMMAND_TIMEOUT);
        }
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        for from in 0..self.hosts {
            // The flush fails if traffic recreates ARP entries as fast as they are removed. That is harmless:
            // the new entries are correct.
            let arguments = format!("-n {} neigh flush dev eth0 nud all", self.host_netns(from));
            run(Command::new("ip").args(arguments.split_whitespace()), COMMAND_TIMEOUT);
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        let hosts = (0..self.hosts).map(|host| self.host_netns(host));
        for namespace in hosts.chain([self.bridge_namespace()]) {
            // Equivalent to `ip netns del`.
            let path = format!("/run/netns/{namespace}");
            let _ = nix::mount::umount2(path.as_str(), nix::mount::MntFlags::MNT_DETACH);
            let _ = std::fs::remove_file(path);
        }
    }
}
