//! Ports that are published on IPv6 addresses: containers with such an address and without, and what each family has.

use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use berth_harness::{free_port, request_unix, until};
use serde_json::Value;

use crate::networks::subnet;
use crate::ports::{PATIENCE, SERVER, get, socket_inside};
use crate::{Bench, skipped, with_each_client};

/// Long enough for a connection on this host.
const REFUSAL: Duration = Duration::from_secs(2);

/// dockerd 20.10 gives the two families ports of their own, and needs its proxy for the second one.
fn is_reference() -> bool {
    skipped("ports of both families as dockerd has them since 23.0")
}

fn serve(bench: &Bench, name: &str, words: &[&str]) {
    let all = [&["run", "-d", "--name", name], words, &SERVER].concat();
    bench.docker.ok(&all);
}

/// The bindings of a port as an inspect has them, `ADDRESS PORT`.
fn bindings(bench: &Bench, name: &str, port: &str) -> Vec<String> {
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

/// The port of the first binding.
fn number(bench: &Bench, name: &str) -> u16 {
    let first = &bindings(bench, name, "80/tcp")[0];
    first.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn is_refused(address: &str) -> bool {
    TcpStream::connect_timeout(&address.parse().unwrap(), REFUSAL).is_err()
}

/// Makes a network with IPv6, and tells the bridge's address in it.
fn make_network(bench: &Bench, name: &str, number: u8) -> String {
    let four = subnet(bench, number);
    let parts: Vec<&str> = four.split('.').collect();
    let six = format!("fd00:bf:{}:{}", parts[1], parts[2]);
    let six_subnet = format!("{six}::/64");
    let words = [
        "network",
        "create",
        "--ipv6",
        "--subnet",
        &four,
        "--subnet",
        &six_subnet,
        name,
    ];
    bench.docker.ok(&words);
    format!("{six}::1")
}

#[test]
fn every_form_has_the_addresses_that_it_names() {
    if is_reference() {
        return;
    }
    with_each_client(&[], |bench| {
        serve(bench, "random", &["-p", "80", "-p", "9000/udp"]);
        let port = number(bench, "random");
        let both = |port: u16| vec![format!("0.0.0.0 {port}"), format!(":: {port}")];
        assert_eq!(bindings(bench, "random", "80/tcp"), both(port));
        assert_eq!(bindings(bench, "random", "9000/udp").len(), 2);
        for host in ["127.0.0.1", "[::1]"] {
            get(&format!("{host}:{port}"));
        }
        let listed = bench
            .docker
            .ok(&["ps", "--filter", "name=random", "--format", "{{.Ports}}"]);
        for place in [format!("0.0.0.0:{port}->80/tcp"), format!("::]:{port}->80/tcp")] {
            // Debian's client writes `:::PORT`.
            assert!(listed.replace(", :::", ", [::]:").contains(&place), "{listed}");
        }
        let fixed = free_port();
        for (name, words, shown, reached, refused) in [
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
            serve(bench, name, &["-p", &words]);
            assert_eq!(bindings(bench, name, "80/tcp"), shown, "{words}");
            get(&format!("{reached}:{fixed}"));
            let refused = refused.map(|host| is_refused(&format!("{host}:{fixed}")));
            assert_ne!(refused, Some(false), "{words} is reached by both");
            // Its connections are just ending, and the next one takes the port.
            bench.docker.ok(&["rm", "-f", name]);
        }
        serve(bench, "exposed", &["-P", "--expose", "80"]);
        get(&format!("[::1]:{}", number(bench, "exposed")));
        bench.docker.ok(&["stop", "-t", "0", "exposed"]);
        assert_eq!(bindings(bench, "exposed", "80/tcp"), Vec::<String>::new());
    });
}

#[test]
fn each_family_has_owners_of_its_own() {
    if is_reference() {
        return;
    }
    let bench = Bench::new();
    let port = free_port();
    let (four, six, both) = (
        format!("0.0.0.0:{port}:80"),
        format!("[::]:{port}:80"),
        format!("{port}:80"),
    );
    serve(&bench, "four", &["-p", &four]);
    serve(&bench, "six", &["-p", &six]);
    for (words, place) in [
        (both.clone(), format!("0.0.0.0:{port}")),
        (format!("[::1]:{port}:80"), format!("[::1]:{port}")),
        (six.clone(), format!("[::]:{port}")),
    ] {
        let refused = bench.docker.run(&["run", "--rm", "-p", &words, "app", "true"]);
        let message = format!("Bind for {place} failed: port is already allocated");
        assert!(refused.stderr.contains(&message), "{words}: {}", refused.stderr);
    }
    TcpListener::bind((Ipv6Addr::LOCALHOST, port)).unwrap_err();
    bench.docker.ok(&["rm", "-f", "four"]);
    // What is half of it is not left behind by a start that failed.
    let refused = bench.docker.run(&["run", "--rm", "-p", &both, "app", "true"]);
    assert!(
        refused.stderr.contains(&format!("[::]:{port}")),
        "{}",
        refused.stderr
    );
    drop(TcpListener::bind(("127.0.0.1", port)).unwrap());
    bench.docker.ok(&["rm", "-f", "six"]);
    let program = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).unwrap();
    let refused = bench.docker.run(&["run", "--rm", "-p", &both, "app", "true"]);
    assert!(refused.stderr.contains("already"), "{}", refused.stderr);
    drop(program);
    serve(&bench, "last", &["-p", &both]);
    get(&format!("[::1]:{port}"));
    bench.finish();
}

#[test]
fn a_container_with_an_ipv6_address_is_reached_by_it() {
    if is_reference() {
        return;
    }
    let bench = Bench::new();
    let docker = &bench.docker;
    let host = make_network(&bench, "six", 1);
    serve(&bench, "web", &["--network", "six", "-p", "80"]);
    serve(&bench, "user", &["--network", "six"]);
    let port = number(&bench, "web");
    for place in ["[::1]", "127.0.0.1", &format!("[{host}]")] {
        get(&format!("{place}:{port}"));
    }
    // From another container, and from itself.
    let url = format!("http://[{host}]:{port}/index.html");
    for from in ["user", "web"] {
        let text = docker.ok(&[
            "exec", from, "busybox", "timeout", "10", "wget", "-q", "-O", "-", &url,
        ]);
        assert!(text.contains("hello"), "{from}: {text}");
    }
    docker.ok(&["network", "disconnect", "six", "web"]);
    for place in ["[::1]", &format!("[{host}]")] {
        assert!(
            is_refused(&format!("{place}:{port}")),
            "{place} after it has left"
        );
    }
    // Back again, and then in a network without IPv6.
    docker.ok(&["network", "connect", "six", "web"]);
    get(&format!("[::1]:{}", number(&bench, "web")));
    crate::networks::make(&bench, "four", 2, &[]);
    docker.ok(&["network", "connect", "four", "web"]);
    docker.ok(&["network", "disconnect", "six", "web"]);
    let port = number(&bench, "web");
    for place in ["[::1]", "127.0.0.1", &format!("[{host}]")] {
        get(&format!("{place}:{port}"));
    }
    bench.finish();
}

#[test]
fn datagrams_come_by_ipv6() {
    if is_reference() {
        return;
    }
    let bench = Bench::new();
    let words = [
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
    bench.docker.ok(&words);
    let place = bindings(&bench, "sink", "7000/udp")[0].clone();
    let port: u16 = place.strip_prefix("::1 ").unwrap().parse().unwrap();
    let inside = socket_inside(&bench, "sink", 7000);
    inside.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut buffer = [0; 16];
    // More than a few, which all stay for a while.
    for number in 0..300_u32 {
        let word = &number.to_le_bytes();
        let outside = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).unwrap();
        outside.set_read_timeout(Some(PATIENCE)).unwrap();
        outside.connect((Ipv6Addr::LOCALHOST, port)).unwrap();
        outside.send(word).unwrap();
        let (length, from) = inside.recv_from(&mut buffer).unwrap();
        inside.send_to(&buffer[..length], from).unwrap();
        let length = outside.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], word);
    }
    let page = request_unix(&bench.engine.socket(), "GET", "/metrics", &[], b"")
        .unwrap()
        .text();
    let mut lines = page.lines();
    let count = lines.find_map(|line| line.strip_prefix("berth_engine_relayed_clients{protocol=\"udp\"} "));
    // Some may have had the port of an earlier one.
    let count: u32 = count.unwrap().parse().unwrap();
    assert!((257..=300).contains(&count), "{count}");
    drop(inside);
    bench.docker.ok(&["rm", "-f", "sink"]);
    UdpSocket::bind((Ipv6Addr::LOCALHOST, port)).unwrap();
    bench.finish();
}

#[test]
fn ports_of_ipv6_outlive_the_engine_and_not_the_container() {
    if is_reference() {
        return;
    }
    let mut bench = Bench::new();
    let docker = bench.docker.clone();
    let host = make_network(&bench, "six", 2);
    serve(&bench, "web", &["--network", "six", "-p", "80"]);
    serve(&bench, "plain", &["-p", "80"]);
    let (web, plain) = (number(&bench, "web"), number(&bench, "plain"));
    let direct = format!("[{host}]:{web}");
    let relayed = [format!("[::1]:{web}"), format!("[::1]:{plain}")];
    get(&direct);
    bench.engine.kill();
    // The kernel leads on; what the engine passes on waits for it.
    get(&direct);
    assert!(relayed.iter().all(|address| is_refused(address)));
    bench.engine.restart();
    get(&direct);
    relayed.iter().for_each(|address| drop(get(address)));
    let words = format!("[::]:{web}:80");
    let taken = docker.run(&["run", "--rm", "-p", &words, "app", "true"]);
    assert!(
        taken.stderr.contains("port is already allocated"),
        "{}",
        taken.stderr
    );
    docker.ok(&["rm", "-f", "web", "plain"]);
    until("the end of the ports", PATIENCE, || {
        let free = |port| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).ok();
        free(web).and(free(plain)).map(drop)
    });
    bench.finish();
}
