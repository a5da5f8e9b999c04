//! Tunnels between two network namespaces, with the kernel's WireGuard if there is one. Has a custom `main`,
//! because this executable also serves as the tunnel process.
#![allow(
    clippy::unwrap_used,
    reason = "a test: the lints' own exception needs the standard main"
)]

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_exec::netlink::{ensure_bridge, taken_subnets};
use berth_exec::tunnel::{ProbeSocket, Tunnel, TunnelConfig, device_name, host_addresses};
use berth_exec::{BridgeConfig, ExecError};
use berth_wire::network::{Backend, HostNetwork, Mode, Peer, Probe};
use libtest_mimic::{Arguments, Trial};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

const TIMEOUT: Duration = Duration::from_secs(20);
const PING_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

type Case = fn(&mut Host, &mut Host);

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("__tunnel") {
        berth_exec::tunnel::run();
    }
    let cases: [(&str, Case); 8] = [
        ("tunnel_carries_data_in_all_modes", carries_data_in_all_modes),
        ("tunnel_is_adopted_with_learned_endpoints", is_adopted),
        ("tunnel_is_repaired", is_repaired),
        ("tunnel_process_is_confined", process_is_confined),
        ("tunnel_routes_follow_the_network", routes_follow_the_network),
        ("tunnel_never_falls_back_to_plain", never_falls_back),
        ("tunnel_leaves_others_alone", leaves_others_alone),
        ("tunnel_survives_bad_input", survives_bad_input),
    ];
    let trials = cases.map(|(name, case)| {
        Trial::test(name, move || {
            let (mut a, mut b) = (Host::new(1), Host::new(2));
            let other = format!("/proc/{}/fd/{}", std::process::id(), b.namespace.as_raw_fd());
            a.sh(&format!("ip link add eth0 type veth peer name eth0 netns {other}"));
            for host in [&a, &b] {
                host.sh("ip addr add 192.0.2.$N/24 dev eth0; ip addr add 2001:db8::$N/64 dev eth0 nodad");
                host.sh("ip link set lo up; ip link set eth0 up; ip route add default dev eth0");
            }
            case(&mut a, &mut b);
            Ok(())
        })
    });
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}

/// A host. Its methods leave the calling thread in its namespace.
struct Host {
    namespace: File,
    config: TunnelConfig,
    tunnel: Tunnel,
    network: HostNetwork,
    _directory: tempfile::TempDir,
}

impl Host {
    fn new(number: u8) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        let directory = tempfile::Builder::new().prefix("tunnel").tempdir().unwrap();
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700)).unwrap();
        let name = directory.path().file_name().unwrap().to_str().unwrap();
        let config = TunnelConfig {
            bridge: name.to_owned(),
            run_dir: directory.path().to_owned(),
            key_file: directory.path().join("key"),
            executable: std::env::current_exe().unwrap(),
            cgroup_parent: name.to_owned(),
        };
        let network = serde_json::json!({
            "mode": "encrypted", "range": "10.56.0.0/13", "number": number, "mtu": 1370,
            "endpoint": format!("192.0.2.{number}:237{number}"), "peers": {}, "host_addresses": [], "overlays": {},
            "routes": {}, "local_addresses": [], "virtual_addresses": {}, "mesh": [], "names": {},
            "reverse_names": {}, "conflicts": [],
        });
        Self {
            namespace: File::open("/proc/thread-self/ns/net").unwrap(),
            tunnel: Tunnel::new(config.clone()),
            config,
            network: serde_json::from_value(network).unwrap(),
            _directory: directory,
        }
    }

    fn enter(&self) -> &Tunnel {
        setns(&self.namespace, CloneFlags::CLONE_NEWNET).unwrap();
        &self.tunnel
    }

    fn sh(&self, script: &str) -> String {
        self.enter();
        let variables = [
            ("N", self.network.number.to_string()),
            ("BX", device_name(&self.config.bridge)),
        ];
        let output = Command::new("sh")
            .args(["-ec", script])
            .envs(variables)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn apply(&self) -> Result<(), ExecError> {
        self.enter().apply(&Arc::new(self.network.clone()))
    }

    fn restart(&mut self) {
        self.tunnel = Tunnel::new(self.config.clone());
    }

    fn as_peer(&self) -> Peer {
        Peer {
            endpoint: self.network.endpoint,
            public_key: self.tunnel.public_key().unwrap(),
        }
    }

    fn pid(&self) -> Option<String> {
        let wanted = format!("berth-tunnel\0__tunnel\0{}\0", self.config.bridge);
        let mut pids = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .flat_map(|entry| entry.file_name().into_string());
        pids.find(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == wanted))
    }

    fn routing(&self) -> String {
        self.sh("(ip -4 route show table all; ip rule; ip neigh show nud permanent; bridge fdb | grep dst) | sort")
            .replace(" linkdown", "")
    }

    /// Sends full-size probes until one returns.
    fn ping(&self, peer: u8) {
        self.enter();
        let socket = ProbeSocket::open(self.network.range).unwrap();
        let probe = Probe {
            peer,
            sequence: 65_000,
            size: self.network.mtu,
        };
        let start = Instant::now();
        while !socket.receive().unwrap().replies.contains(&probe) {
            assert!(start.elapsed() < TIMEOUT, "no reply from {peer}: {:?}", self.network);
            socket.send(&[probe]);
            poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&PING_INTERVAL)).unwrap();
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.enter().remove());
        let hierarchies = fs::read_dir("/sys/fs/cgroup").unwrap().flatten();
        for mount in hierarchies.map(|entry| entry.path()).chain(["/sys/fs/cgroup".into()]) {
            let group = mount.join(&self.config.cgroup_parent);
            drop(fs::remove_dir(group.join("keeper")).and_then(|()| fs::remove_dir(group)));
        }
    }
}

fn connect(a: &mut Host, b: &mut Host, mode: Mode) {
    (a.network.mode, b.network.mode) = (mode, mode);
    a.network.peers.insert(2, b.as_peer());
    b.network.peers.insert(1, a.as_peer());
    a.apply().unwrap();
    b.apply().unwrap();
    a.ping(2);
}

fn transfer(a: &Host, b: &Host) {
    b.enter();
    let listener = TcpListener::bind("10.56.0.2:0").unwrap();
    a.enter();
    let mut client = TcpStream::connect_timeout(&listener.local_addr().unwrap(), TIMEOUT).unwrap();
    let data = Vec::from_iter(0..251_u8).repeat(8_000);
    let sent = data.clone();
    std::thread::spawn(move || client.write_all(&sent));
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut received = Vec::new();
    server.read_to_end(&mut received).unwrap();
    assert!(received == data);
}

fn carries_data_in_all_modes(a: &mut Host, b: &mut Host) {
    let before = a.routing();
    for prefix in ["192.0.2.", "2001:db8::"] {
        a.network.endpoint.set_ip(format!("{prefix}1").parse().unwrap());
        b.network.endpoint.set_ip(format!("{prefix}2").parse().unwrap());
        for mode in [Mode::Plain, Mode::Encrypted] {
            connect(a, b, mode);
            transfer(a, b);
            assert!(!a.enter().repair().unwrap());
            assert_eq!(a.tunnel.backend() == Backend::None, mode == Mode::Plain);
            assert_eq!(a.pid().is_none(), mode == Mode::Plain);
            assert!(a.sh("ss -Hlun").lines().all(|line| line.contains(":2371")));
        }
    }
    a.restart();
    for _ in 0..2 {
        a.enter().remove().unwrap();
        assert!(!a.tunnel.repair().unwrap());
        assert_eq!((&a.routing(), a.pid()), (&before, None));
    }
}

fn is_adopted(a: &mut Host, b: &mut Host) {
    // As behind a NAT, b is not at its advertised address. And it admits only replies from a's second address.
    b.network.endpoint = "192.0.2.99:2372".parse().unwrap();
    a.network.endpoint = "192.0.2.11:2371".parse().unwrap();
    a.sh("ip addr add 192.0.2.11/24 dev eth0");
    b.sh("nft 'table ip t { chain i { type filter hook input priority 0; ip saddr 192.0.2.1 drop; }; }'");
    connect(a, b, Mode::Encrypted);
    let identity = |host: &Host| {
        (
            host.pid(),
            host.sh("ip -o link show $BX | cut -d: -f1"),
            host.tunnel.backend(),
        )
    };
    let before = identity(a);
    for mtu in [1370, 1000, 1390] {
        a.restart();
        a.network.mtu = mtu;
        a.apply().unwrap();
        a.ping(2);
        assert_eq!(identity(a), before);
        assert_eq!(a.sh("ip -6 addr show dev $BX"), "");
    }
}

fn is_repaired(a: &mut Host, b: &mut Host) {
    for mode in [Mode::Plain, Mode::Encrypted] {
        connect(a, b, mode);
        let before = (a.routing(), a.pid());
        for damage in [
            "ip link del $BX",
            "ip link set $BX down",
            "ip link set $BX mtu 900",
            "ip link set $BX address 02:00:00:00:00:09",
            "ip addr flush dev $BX",
            "ip route flush table all proto 98",
            "ip rule del pref 978; ip rule del pref 979",
            "ip neigh del 10.56.0.2 dev $BX",
            "bridge fdb replace 02:62:00:00:00:02 dev $BX dst 192.0.2.9",
        ] {
            a.sh(damage);
            assert!(a.tunnel.repair().unwrap() && !a.tunnel.repair().unwrap(), "{damage}");
            assert_eq!((a.routing(), a.pid()), before, "{damage}");
            a.ping(2);
        }
    }
    a.sh(&format!("kill {}", a.pid().unwrap()));
    assert!(a.tunnel.repair().unwrap());
    b.ping(1);
    fs::remove_file(a.config.run_dir.join("tunnel.sock")).unwrap();
    assert!(!a.enter().repair().unwrap());
    a.restart();
    a.apply().unwrap();
    b.ping(1);
    fs::remove_file(&a.config.key_file).unwrap();
    assert!(a.enter().repair().unwrap());
    connect(a, b, Mode::Encrypted);
}

fn process_is_confined(a: &mut Host, b: &mut Host) {
    // The process must outlive the thread that started it.
    std::thread::scope(|scope| scope.spawn(|| connect(a, b, Mode::Encrypted)).join().unwrap());
    a.ping(2);
    let pid = a.pid().unwrap();
    let status = a.sh(&format!("cat /proc/{pid}/status /proc/{pid}/cgroup"));
    for line in [
        "Uid:\t65534\t65534\t65534",
        "CapPrm:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "/keeper\n",
    ] {
        assert!(status.contains(line), "{line}: {status}");
    }
    assert_eq!(a.sh(&format!("cat /proc/{pid}/environ; ls -A /proc/{pid}/root/")), "");
}

fn routes_follow_the_network(a: &mut Host, b: &mut Host) {
    connect(a, b, Mode::Encrypted);
    let before = (a.network.clone(), a.routing());
    for number in 3..=127 {
        let public_key = format!("{number:02x}").repeat(32);
        a.network.peers.insert(
            number,
            Peer {
                public_key,
                ..b.as_peer()
            },
        );
    }
    let overlay = serde_json::json!({
        "id": "red", "name": "red", "created": 0, "subnet": "172.30.0.0/16", "gateway": "172.30.0.1",
        "auxiliary": {}, "has_chosen_subnet": true, "internal": false, "options": {}, "labels": {},
    });
    a.network
        .overlays
        .insert("red".into(), serde_json::from_value(overlay).unwrap());
    let subnet = a.network.overlays["red"].subnet;
    a.network.routes = (2..10_002).map(|offset| (subnet.nth(offset), 2)).collect();
    a.apply().unwrap();
    a.network.routes.insert(subnet.nth(2), 3);
    a.network.routes.remove(&subnet.nth(3));
    a.network.routes.remove(&subnet.nth(4));
    a.network.virtual_addresses.insert(subnet.nth(4), [].into());
    a.apply().unwrap();
    let third = a.network.peers.remove(&3_u8);
    a.apply().unwrap();
    assert!(!a.routing().contains("via 10.56.0.3 "));
    a.network.peers.set(3, third);
    a.apply().unwrap();
    assert!(!a.tunnel.repair().unwrap());
    for (query, expected) in [
        ("172.30.0.2", "via 10.56.0.3 "),
        ("172.30.0.3", "No route to host"),
        ("172.30.0.4", "172.30.0.4 dev bx"),
        ("172.30.39.1", "via 10.56.0.2 "),
        ("10.56.8.9", "via 10.56.0.2 "),
        ("203.0.113.7 mark 0x6200007f", "via 10.56.0.127 "),
        ("203.0.113.7", "dev eth0"),
    ] {
        let route = a.sh(&format!("ip route get {query} 2>&1 || true"));
        assert!(route.contains(expected), "{query}: {route}");
    }
    a.network = before.0;
    a.apply().unwrap();
    assert_eq!(a.routing(), before.1);
    a.ping(2);
}

fn never_falls_back(a: &mut Host, b: &mut Host) {
    connect(a, b, Mode::Plain);
    let taken = UdpSocket::bind("0.0.0.0:2400").unwrap();
    a.network.endpoint.set_port(2400);
    a.network.mode = Mode::Encrypted;
    assert!(a.apply().unwrap_err().to_string().contains("2400/udp"));
    assert_eq!(a.sh("ip link show type vxlan; ! ip route get 10.56.8.2"), "");
    assert_eq!(a.pid(), None);
    drop(taken);
    assert!(a.tunnel.repair().unwrap());
    connect(a, b, Mode::Encrypted);
    // A key that cannot be read must not leave the plain device either.
    connect(a, b, Mode::Plain);
    fs::write(&a.config.key_file, "damaged").unwrap();
    a.network.mode = Mode::Encrypted;
    assert!(a.apply().is_err());
    assert_eq!(a.sh("ip link show type vxlan; ! ip route get 10.56.8.2"), "");
}

fn leaves_others_alone(a: &mut Host, b: &mut Host) {
    a.sh("ip rule add pref 978 fwmark 5 lookup 5; ip route add unreachable 10.99.0.0/16 metric 4096");
    let mut bridge = BridgeConfig {
        name: "berth0".into(),
        address: [172, 24, 0, 1].into(),
        prefix_len: 20,
        mtu: None,
    };
    ensure_bridge(&bridge).unwrap();
    // A former block of a that is now b's.
    a.sh("ip addr add 10.56.8.1/22 dev berth0");
    assert!(!ensure_bridge(&bridge).unwrap());
    bridge.prefix_len = 24;
    assert!(ensure_bridge(&bridge).is_err());
    let (before, subnets) = (a.routing(), taken_subnets().unwrap());
    connect(a, b, Mode::Plain);
    assert_eq!(taken_subnets().unwrap(), subnets);
    let addresses = ["192.0.2.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap());
    assert_eq!(host_addresses(&[bridge.name]).unwrap(), addresses.into());
    let second = Tunnel::new(b.config.clone());
    assert!(matches!(
        second.apply(&Arc::new(b.network.clone())),
        Err(ExecError::TunnelTaken { .. })
    ));
    second.remove().unwrap();
    assert!(!a.tunnel.repair().unwrap());
    a.tunnel.remove().unwrap();
    assert_eq!(a.routing(), before);
}

fn survives_bad_input(a: &mut Host, b: &mut Host) {
    let public_key = "no key".to_owned();
    a.network.peers = [
        (3, b.as_peer()),
        (4, a.as_peer()),
        (
            5,
            Peer {
                public_key,
                ..b.as_peer()
            },
        ),
    ]
    .into();
    connect(a, b, Mode::Encrypted);
    b.enter();
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    for kind in 0..6 {
        for size in [0, 3, 31, 32, 64, 92, 148, 65_507] {
            // The header names a's first session with b.
            let mut datagram = vec![kind, 0, 0, 0, 1, 2, 0, 0, 99];
            datagram.resize(size, 0);
            socket.send_to(&datagram, a.network.endpoint).unwrap();
        }
    }
    a.ping(2);
    assert!(!a.tunnel.repair().unwrap());
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv(&mut [0]).is_err(), "a stranger got a response");
}
