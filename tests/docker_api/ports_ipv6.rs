//! Ports published on IPv6 addresses: containers with and without an IPv6 address, and allocation per address family.

use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use berth_harness::{free_port, request_unix, until};
use serde_json::Value;

use crate::networks::unique_subnet;
use crate::ports::{HTTP_SERVER_ARGS, TIMEOUT, bind_udp_in_container, wait_for_http};
use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for a local TCP connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Skips the test on dockerd 20.10, which allocates different host ports for IPv4 and IPv6 and needs its
/// userland proxy for IPv6.
fn skip_on_dockerd() -> bool {
    skip_on_reference("dual-stack ports as in dockerd 23.0 and later")
}

fn run_http_server(bench: &TestBench, name: &str, args: &[&str]) {
    let all = [&["run", "-d", "--name", name], args, &HTTP_SERVER_ARGS].concat();
    bench.docker.ok(&all);
}

/// Returns a port's bindings from `docker inspect`, each as `ADDRESS PORT`.
fn port_bindings(bench: &TestBench, name: &str, port: &str) -> Vec<String> {
    let text = bench
        .docker
        .ok(&["inspect", "-f", "{{json .NetworkSettings.Ports}}", name]);
    let ports: Value = serde_json::from_str(&text).unwrap();
    let one = |binding: &Value| {
        let part = |name: &str| binding[name].as_str().unwrap().to_owned();
        format!("{} {}", part("HostIp"), part("HostPort"))
    };
    ports[port]
        .as_array()
        .map_or(Vec::new(), |list| list.iter().map(one).collect())
}

/// The host port of the first binding of `80/tcp`.
fn host_port(bench: &TestBench, name: &str) -> u16 {
    let first = &port_bindings(bench, name, "80/tcp")[0];
    first.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn is_refused(address: &str) -> bool {
    TcpStream::connect_timeout(&address.parse().unwrap(), CONNECT_TIMEOUT).is_err()
}

/// Creates an IPv6-enabled network and returns its bridge's IPv6 address.
fn create_ipv6_network(bench: &TestBench, name: &str, number: u8) -> String {
    let ipv4_subnet = unique_subnet(bench, number);
    let parts: Vec<&str> = ipv4_subnet.split('.').collect();
    let ipv6_prefix = format!("fd00:bf:{}:{}", parts[1], parts[2]);
    let ipv6_subnet = format!("{ipv6_prefix}::/64");
    let args = [
        "network",
        "create",
        "--ipv6",
        "--subnet",
        &ipv4_subnet,
        "--subnet",
        &ipv6_subnet,
        name,
    ];
    bench.docker.ok(&args);
    format!("{ipv6_prefix}::1")
}

#[test]
fn each_publish_form_binds_only_its_address_families() {
    if skip_on_dockerd() {
        return;
    }
    with_each_client(&[], |bench| {
        run_http_server(bench, "random", &["-p", "80", "-p", "9000/udp"]);
        let port = host_port(bench, "random");
        let both = |port: u16| vec![format!("0.0.0.0 {port}"), format!(":: {port}")];
        assert_eq!(port_bindings(bench, "random", "80/tcp"), both(port));
        assert_eq!(port_bindings(bench, "random", "9000/udp").len(), 2);
        for host in ["127.0.0.1", "[::1]"] {
            wait_for_http(&format!("{host}:{port}"));
        }
        let listed = bench
            .docker
            .ok(&["ps", "--filter", "name=random", "--format", "{{.Ports}}"]);
        for address in [format!("0.0.0.0:{port}->80/tcp"), format!("::]:{port}->80/tcp")] {
            // Debian's Docker CLI prints the IPv6 wildcard address as `:::PORT` instead of `[::]:PORT`.
            assert!(listed.replace(", :::", ", [::]:").contains(&address), "{listed}");
        }
        let fixed = free_port();
        for (name, publish, expected, reached, refused) in [
            ("fixed", format!("{fixed}:80"), both(fixed), "[::1]", None),
            (
                "one",
                format!("[::1]:{fixed}:80"),
                vec![format!("::1 {fixed}")],
                "[::1]",
                Some("127.0.0.1"),
            ),
            (
                "six",
                format!("[::]:{fixed}:80"),
                vec![format!(":: {fixed}")],
                "[::1]",
                Some("127.0.0.1"),
            ),
            (
                "four",
                format!("127.0.0.1:{fixed}:80"),
                vec![format!("127.0.0.1 {fixed}")],
                "127.0.0.1",
                Some("[::1]"),
            ),
        ] {
            run_http_server(bench, name, &["-p", &publish]);
            assert_eq!(port_bindings(bench, name, "80/tcp"), expected, "{publish}");
            wait_for_http(&format!("{reached}:{fixed}"));
            let refused = refused.map(|host| is_refused(&format!("{host}:{fixed}")));
            assert_ne!(refused, Some(false), "{publish} is reachable over both IPv4 and IPv6");
            // Remove the container. The next one must be able to publish the same port while old connections
            // are still closing.
            bench.docker.ok(&["rm", "-f", name]);
        }
        run_http_server(bench, "exposed", &["-P", "--expose", "80"]);
        wait_for_http(&format!("[::1]:{}", host_port(bench, "exposed")));
        bench.docker.ok(&["stop", "-t", "0", "exposed"]);
        assert_eq!(port_bindings(bench, "exposed", "80/tcp"), Vec::<String>::new());
    });
}

#[test]
fn ports_are_allocated_per_address_family() {
    if skip_on_dockerd() {
        return;
    }
    let bench = TestBench::new();
    let port = free_port();
    let (four, six, both) = (
        format!("0.0.0.0:{port}:80"),
        format!("[::]:{port}:80"),
        format!("{port}:80"),
    );
    run_http_server(&bench, "four", &["-p", &four]);
    run_http_server(&bench, "six", &["-p", &six]);
    for (publish, address) in [
        (both.clone(), format!("0.0.0.0:{port}")),
        (format!("[::1]:{port}:80"), format!("[::1]:{port}")),
        (six.clone(), format!("[::]:{port}")),
    ] {
        let refused = bench.docker.run(&["run", "--rm", "-p", &publish, "app", "true"]);
        let message = format!("Bind for {address} failed: port is already allocated");
        assert!(refused.stderr.contains(&message), "{publish}: {}", refused.stderr);
    }
    TcpListener::bind((Ipv6Addr::LOCALHOST, port)).unwrap_err();
    bench.docker.ok(&["rm", "-f", "four"]);
    // A start that fails on the IPv6 binding must not leak the IPv4 binding.
    let refused = bench.docker.run(&["run", "--rm", "-p", &both, "app", "true"]);
    assert!(refused.stderr.contains(&format!("[::]:{port}")), "{}", refused.stderr);
    drop(TcpListener::bind(("127.0.0.1", port)).unwrap());
    bench.docker.ok(&["rm", "-f", "six"]);
    let listener = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).unwrap();
    let refused = bench.docker.run(&["run", "--rm", "-p", &both, "app", "true"]);
    assert!(refused.stderr.contains("already"), "{}", refused.stderr);
    drop(listener);
    run_http_server(&bench, "last", &["-p", &both]);
    wait_for_http(&format!("[::1]:{port}"));
    bench.finish();
}

#[test]
fn published_port_of_ipv6_container_is_reachable() {
    if skip_on_dockerd() {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let host = create_ipv6_network(&bench, "six", 1);
    run_http_server(&bench, "web", &["--network", "six", "-p", "80"]);
    run_http_server(&bench, "user", &["--network", "six"]);
    let port = host_port(&bench, "web");
    for address in ["[::1]", "127.0.0.1", &format!("[{host}]")] {
        wait_for_http(&format!("{address}:{port}"));
    }
    // The port is reachable from another container and from the container itself.
    let url = format!("http://[{host}]:{port}/index.html");
    for from in ["user", "web"] {
        let text = docker.ok(&["exec", from, "busybox", "timeout", "10", "wget", "-q", "-O", "-", &url]);
        assert!(text.contains("hello"), "{from}: {text}");
    }
    docker.ok(&["network", "disconnect", "six", "web"]);
    for address in ["[::1]", &format!("[{host}]")] {
        assert!(
            is_refused(&format!("{address}:{port}")),
            "{address} after the disconnect"
        );
    }
    // Reconnect the container to the IPv6 network, then move it to a network without IPv6.
    docker.ok(&["network", "connect", "six", "web"]);
    wait_for_http(&format!("[::1]:{}", host_port(&bench, "web")));
    crate::networks::create_network(&bench, "four", 2, &[]);
    docker.ok(&["network", "connect", "four", "web"]);
    docker.ok(&["network", "disconnect", "six", "web"]);
    let port = host_port(&bench, "web");
    for address in ["[::1]", "127.0.0.1", &format!("[{host}]")] {
        wait_for_http(&format!("{address}:{port}"));
    }
    bench.finish();
}

#[test]
fn published_udp_port_works_over_ipv6() {
    if skip_on_dockerd() {
        return;
    }
    let bench = TestBench::new();
    let args = [
        "run",
        "-d",
        "--name",
        "sink",
        "-p",
        "[::1]::7000/udp",
        "app",
        "sleep",
        "1000",
    ];
    bench.docker.ok(&args);
    let address = port_bindings(&bench, "sink", "7000/udp")[0].clone();
    let port: u16 = address.strip_prefix("::1 ").unwrap().parse().unwrap();
    let inside = bind_udp_in_container(&bench, "sink", 7000);
    inside.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut buffer = [0; 16];
    // Send from many UDP clients: the engine's userspace port relay keeps a temporary session for each one.
    for number in 0..300_u32 {
        let payload = &number.to_le_bytes();
        let outside = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).unwrap();
        outside.set_read_timeout(Some(TIMEOUT)).unwrap();
        outside.connect((Ipv6Addr::LOCALHOST, port)).unwrap();
        outside.send(payload).unwrap();
        let (length, from) = inside.recv_from(&mut buffer).unwrap();
        inside.send_to(&buffer[..length], from).unwrap();
        let length = outside.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], payload);
    }
    let page = request_unix(&bench.engine.socket(), "GET", "/metrics", &[], b"")
        .unwrap()
        .text();
    let mut lines = page.lines();
    let count = lines.find_map(|line| line.strip_prefix("berth_engine_relayed_clients{protocol=\"udp\"} "));
    // Allow fewer UDP sessions than clients, because a client may reuse an earlier client's source port.
    let count: u32 = count.unwrap().parse().unwrap();
    assert!((257..=300).contains(&count), "{count}");
    drop(inside);
    bench.docker.ok(&["rm", "-f", "sink"]);
    UdpSocket::bind((Ipv6Addr::LOCALHOST, port)).unwrap();
    bench.finish();
}

#[test]
fn ipv6_ports_survive_engine_restart_and_are_freed_on_removal() {
    if skip_on_dockerd() {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    let host = create_ipv6_network(&bench, "six", 2);
    run_http_server(&bench, "web", &["--network", "six", "-p", "80"]);
    run_http_server(&bench, "plain", &["-p", "80"]);
    let (web, plain) = (host_port(&bench, "web"), host_port(&bench, "plain"));
    let direct = format!("[{host}]:{web}");
    let relayed = [format!("[::1]:{web}"), format!("[::1]:{plain}")];
    wait_for_http(&direct);
    bench.engine.kill();
    // With the engine dead, ports forwarded by the kernel still work; those that the engine proxies in
    // userspace are down until it restarts.
    wait_for_http(&direct);
    assert!(relayed.iter().all(|address| is_refused(address)));
    bench.engine.restart();
    wait_for_http(&direct);
    relayed.iter().for_each(|address| drop(wait_for_http(address)));
    let publish = format!("[::]:{web}:80");
    let taken = docker.run(&["run", "--rm", "-p", &publish, "app", "true"]);
    assert!(taken.stderr.contains("port is already allocated"), "{}", taken.stderr);
    docker.ok(&["rm", "-f", "web", "plain"]);
    until("the ports to be released", TIMEOUT, || {
        let free = |port| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).ok();
        free(web).and(free(plain)).map(drop)
    });
    bench.finish();
}
