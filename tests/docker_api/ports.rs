//! Published ports: every `-p` and `-P` form, reachability, and cleanup.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use berth_harness::{free_port, until};

use crate::{TestBench, skip_on_reference, with_each_client};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a local TCP connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn wait_for_http(address: &str) -> String {
    until(&format!("a response from {address}"), TIMEOUT, || {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        stream.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        text.contains("hello").then_some(text)
    })
}

fn published_address(bench: &TestBench, name: &str, port: &str) -> String {
    let printed = bench.docker.ok(&["port", name, port]);
    printed.lines().next().unwrap().to_owned()
}

pub(crate) const HTTP_SERVER_ARGS: [&str; 7] = ["app", "httpd", "-f", "-p", "80", "-h", "/www"];

#[test]
fn every_publish_form_is_reachable_from_the_host() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let fixed = free_port();
        let run = |name: &str, args: &[&str]| {
            docker.ok(&[&["run", "-d", "--name", name], args, &HTTP_SERVER_ARGS].concat());
        };
        run("fixed", &["-p", &format!("127.0.0.1:{fixed}:80")]);
        wait_for_http(&format!("127.0.0.1:{fixed}"));
        assert_eq!(published_address(bench, "fixed", "80"), format!("127.0.0.1:{fixed}"));
        run("random", &["-p", "80", "-p", "90-92"]);
        let random = published_address(bench, "random", "80/tcp");
        let number: u16 = random.strip_prefix("0.0.0.0:").unwrap().parse().unwrap();
        assert!(number >= 1024);
        wait_for_http(&format!("127.0.0.1:{number}"));
        // Without a port argument, `docker port` lists all published ports.
        let all = docker.ok(&["port", "random"]);
        for port in ["80/tcp", "90/tcp", "91/tcp", "92/tcp"] {
            assert!(all.contains(port), "{all}");
        }
        run("exposed", &["-P", "--expose", "80", "--expose", "53/udp"]);
        wait_for_http(&published_address(bench, "exposed", "80/tcp").replace("0.0.0.0", "127.0.0.1"));
        assert!(published_address(bench, "exposed", "53/udp").starts_with("0.0.0.0:"));
        // Hairpin NAT: another container and the container itself reach the port through a host address.
        let gateway = docker.ok(&["inspect", "-f", "{{.NetworkSettings.Gateway}}", "random"]);
        let url = format!("http://{gateway}:{number}/index.html");
        for from in ["exposed", "random"] {
            let text = docker.ok(&["exec", from, "busybox", "timeout", "10", "wget", "-q", "-O", "-", &url]);
            assert!(text.contains("hello"), "{from}: {text}");
        }
    });
}

/// Binds a UDP socket in a container's network namespace, because the test image has no UDP server.
pub(crate) fn bind_udp_in_container(bench: &TestBench, name: &str, port: u16) -> UdpSocket {
    let pid = bench.docker.inspect(name, "/State/Pid");
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net")).unwrap();
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            UdpSocket::bind(("0.0.0.0", port)).unwrap()
        });
        inside.join().unwrap()
    })
}

#[test]
fn published_udp_port_forwards_requests_and_replies() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "sink",
        "-p",
        "127.0.0.1::7000/udp",
        "app",
        "sleep",
        "1000",
    ]);
    let address = published_address(&bench, "sink", "7000/udp");
    let inside = bind_udp_in_container(&bench, "sink", 7000);
    let outside = UdpSocket::bind("127.0.0.1:0").unwrap();
    outside.connect(&address).unwrap();
    for socket in [&inside, &outside] {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    }
    let mut buffer = [0; 16];
    outside.send(b"ping").unwrap();
    let (length, from) = inside.recv_from(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"ping");
    inside.send_to(b"pong", from).unwrap();
    let length = outside.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"pong");
    drop(inside);
    bench.finish();
}

#[test]
fn host_port_cannot_be_allocated_twice() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let port = free_port();
    let publish = format!("{port}:80");
    docker.ok(&[&["run", "-d", "--name", "one", "-p", &publish], &HTTP_SERVER_ARGS[..]].concat());
    let second = docker.run(&[&["run", "-d", "--name", "two", "-p", &publish], &HTTP_SERVER_ARGS[..]].concat());
    let message = format!("Bind for 0.0.0.0:{port} failed: port is already allocated");
    assert!(second.stderr.contains(&message), "{}", second.stderr);
    // A host process cannot bind the published port either.
    TcpListener::bind(("127.0.0.1", port)).unwrap_err();
    docker.ok(&["rm", "-f", "one"]);
    docker.ok(&["start", "two"]);
    wait_for_http(&format!("127.0.0.1:{port}"));
    let used = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let number = used.local_addr().unwrap().port();
    let third = docker.run(&["run", "--rm", "-p", &format!("{number}:80"), "app", "true"]);
    // If a non-container process holds the port, dockerd reports "address already in use".
    let named = third.stderr.contains(&format!("0.0.0.0:{number}"));
    assert!(named && third.stderr.contains("already"), "{}", third.stderr);
    bench.finish();
}

#[test]
fn ports_survive_engine_restart_and_are_freed_on_removal() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    docker.ok(&[
        &["run", "-d", "--name", "web", "-p", &format!("{port}:80")],
        &HTTP_SERVER_ARGS[..],
    ]
    .concat());
    wait_for_http(&address);
    bench.engine.kill();
    // The kernel keeps forwarding while the engine is down.
    wait_for_http(&address);
    bench.engine.restart();
    wait_for_http(&address);
    let taken = docker.run(&["run", "--rm", "-p", &format!("{port}:80"), "app", "true"]);
    assert!(taken.stderr.contains("port is already allocated"), "{}", taken.stderr);
    docker.ok(&["rm", "-f", "web"]);
    until("the port to be released", TIMEOUT, || {
        TcpListener::bind(&address).ok().map(drop)
    });
    bench.finish();
}

#[test]
fn ports_can_be_published_from_user_defined_network() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let subnet = crate::networks::unique_subnet(&bench, 1);
    docker.ok(&["network", "create", "--subnet", &subnet, "net"]);
    docker.ok(&[
        &["run", "-d", "--name", "web", "--network", "net", "-p", "80"],
        &HTTP_SERVER_ARGS[..],
    ]
    .concat());
    let address = published_address(&bench, "web", "80").replace("0.0.0.0", "127.0.0.1");
    wait_for_http(&address);
    // Disconnecting the network unpublishes the port.
    docker.ok(&["network", "disconnect", "net", "web"]);
    assert_eq!(docker.ok(&["port", "web"]), "");
    TcpStream::connect_timeout(&address.parse().unwrap(), CONNECT_TIMEOUT).unwrap_err();
    bench.finish();
}

fn assert_port_closed(port: u16) {
    TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), CONNECT_TIMEOUT).unwrap_err();
}

#[test]
fn ports_follow_a_container_from_network_to_network() {
    let mut bench = TestBench::new();
    let docker = &bench.docker.clone();
    for (number, name) in [(1, "one"), (2, "two")] {
        crate::networks::create_network(&bench, name, number, &[]);
    }
    crate::networks::create_network(&bench, "closed", 3, &["--internal"]);
    let fixed = free_port();
    let publish = format!("127.0.0.1:{fixed}:80");
    docker.ok(&[
        &[
            "run",
            "-d",
            "--name",
            "web",
            "--network",
            "one",
            "-p",
            &publish,
            "-p",
            "80",
        ],
        &HTTP_SERVER_ARGS[..],
    ]
    .concat());
    let assert_reachable = || {
        let listed = docker.ok(&["port", "web", "80"]);
        assert_eq!(
            listed.lines().filter(|line| line.starts_with("127.0.0.1:")).count(),
            1,
            "{listed}"
        );
        for line in listed.lines().filter(|line| !line.starts_with('[')) {
            wait_for_http(&line.replace("0.0.0.0", "127.0.0.1"));
        }
    };
    assert_reachable();
    // After the disconnect, the published ports forward to the container's remaining regular network, not to
    // its `--internal` one.
    docker.ok(&["network", "connect", "closed", "web"]);
    docker.ok(&["network", "connect", "two", "web"]);
    docker.ok(&["network", "disconnect", "one", "web"]);
    assert_reachable();
    if !skip_on_reference("dockerd is not killed here") {
        bench.engine.kill();
        wait_for_http(&format!("127.0.0.1:{fixed}"));
        bench.engine.restart();
        assert_reachable();
    }
    if skip_on_reference("dockerd still lists published ports when only an internal network remains") {
        docker.ok(&["network", "disconnect", "closed", "web"]);
    }
    docker.ok(&["network", "disconnect", "two", "web"]);
    assert_eq!(docker.ok(&["port", "web"]), "");
    assert_port_closed(fixed);
    // The host port is released while the container has no network to publish it from. If another process
    // takes the port, `network connect` fails and is rolled back.
    if !skip_on_reference("dockerd 20.10 keeps an endpoint that it could not connect") {
        let other = TcpListener::bind(format!("127.0.0.1:{fixed}")).unwrap();
        crate::networks::assert_fails(docker, &["network", "connect", "one", "web"], "already");
        drop(other);
        let networks = docker.ok(&["inspect", "-f", "{{json .NetworkSettings.Networks}}", "web"]);
        assert!(!networks.contains("\"one\""), "{networks}");
    }
    docker.ok(&["network", "connect", "one", "web"]);
    assert_reachable();
    docker.ok(&["rm", "-f", "web"]);
    until("the port to be released", TIMEOUT, || {
        TcpListener::bind(format!("127.0.0.1:{fixed}")).ok().map(drop)
    });
    bench.finish();
}

#[test]
fn host_binding_option_sets_default_publish_address() {
    let bench = TestBench::new();
    let option = ["-o", "com.docker.network.bridge.host_binding_ipv4=127.0.0.1"];
    crate::networks::create_network(&bench, "inside", 1, &option);
    let fixed = free_port();
    let run = ["run", "-d", "--name", "web", "--network", "inside", "-p", "80", "-p"];
    bench
        .docker
        .ok(&[&run[..], &[&format!("0.0.0.0:{fixed}:81")], &HTTP_SERVER_ARGS].concat());
    let address = bench.docker.ok(&["port", "web", "80"]);
    assert!(
        address.starts_with("127.0.0.1:") && address.lines().count() == 1,
        "{address}"
    );
    wait_for_http(&address);
    assert_eq!(
        published_address(&bench, "web", "81"),
        format!("0.0.0.0:{fixed}"),
        "an explicit address overrides the default"
    );
    let wrong = [
        "network",
        "create",
        "-o",
        "com.docker.network.bridge.host_binding_ipv4=here",
        "wrong",
    ];
    assert_ne!(bench.docker.run(&wrong).code, 0);
    bench.docker.ok(&["rm", "-f", "web"]);
    bench.docker.ok(&["network", "rm", "inside"]);
    bench.finish();
}
