//! DNS in user-defined networks: name scope, upstream forwarding, and the contents of `/etc/hosts` and
//! `/etc/resolv.conf`.

use std::net::UdpSocket;
use std::time::Duration;

use berth_harness::until;

use crate::networks::{
    assert_fails, create_network, fetch_from_container, inspect_object, nslookup_from_container, run_idle_container,
    run_web_server, subnet_address, wait_until_reachable,
};
use crate::{TestBench, skip_on_reference, with_each_client};

#[test]
fn container_names_resolve_only_within_their_network() {
    with_each_client(&[], |bench| {
        let front = create_network(bench, "front", 1, &["--label", "a=b"]);
        create_network(bench, "back", 2, &[]);
        let docker = &bench.docker;
        run_web_server(docker, "web", &["--network", "front", "--network-alias", "www"]);
        run_web_server(docker, "db", &["--network", "back"]);
        run_web_server(docker, "lone", &[]);
        run_idle_container(docker, "user", &["--network", "front"]);
        let short = docker.ok(&["ps", "-q", "--filter", "name=web"]);
        for name in ["web", "WEB", "www", "web.front", &short] {
            wait_until_reachable(docker, "user", name);
        }
        let address = docker.ok(&["inspect", "-f", "{{.NetworkSettings.Networks.front.IPAddress}}", "web"]);
        assert!(
            address.starts_with(subnet_address(&front, 0).trim_end_matches('0')),
            "{address}"
        );
        assert!(nslookup_from_container(docker, "user", &address).contains("web.front"));
        for name in ["db", "lone"] {
            assert_eq!(
                fetch_from_container(docker, "user", name),
                "",
                "{name} is in another network"
            );
        }
        // Containers on other networks are not reachable by IP address either.
        for other in ["db", "lone"] {
            let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
            let address = docker.ok(&["inspect", "-f", format, other]);
            assert_eq!(
                fetch_from_container(docker, "user", &address),
                "",
                "{address} is in another network"
            );
        }
        let resolver = docker.ok(&["exec", "user", "cat", "/etc/resolv.conf"]);
        assert!(
            resolver.contains("nameserver 127.0.0.11\n") && resolver.contains("ndots:0"),
            "{resolver}"
        );
        assert_eq!(
            docker.ok(&["inspect", "-f", "{{.NetworkSettings.IPAddress}}", "web"]),
            ""
        );
        let endpoint = &inspect_object(docker, "container", "web")["NetworkSettings"]["Networks"]["front"];
        assert_eq!(endpoint["Aliases"], serde_json::json!(["www", short]));
        let network = inspect_object(docker, "network", "front");
        assert_eq!(network["Labels"]["a"], "b");
        assert_eq!(network["Containers"].as_object().unwrap().len(), 2);
        if !bench
            .engine
            .skip_if_reference_differs("dockerd reports a gateway only if one was configured")
        {
            let gateway = &network["IPAM"]["Config"][0]["Gateway"];
            assert_eq!(gateway.as_str().unwrap(), subnet_address(&front, 1));
        }
        assert_fails(docker, &["network", "rm", "front"], "has active endpoints");
        docker.ok(&["stop", "-t", "0", "web"]);
        let found = nslookup_from_container(docker, "user", "web");
        assert!(!found.contains(&address), "a stopped container has no name: {found}");
    });
}

#[test]
fn networks_and_dns_survive_engine_restart() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    create_network(&bench, "front", 1, &["--label", "keep"]);
    let docker = bench.docker.clone();
    run_web_server(&docker, "web", &["--network", "front", "-p", "127.0.0.1::80"]);
    run_idle_container(&docker, "user", &["--network", "front"]);
    wait_until_reachable(&docker, "user", "web");
    let before = inspect_object(&docker, "network", "front");
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(inspect_object(&docker, "network", "front"), before);
    wait_until_reachable(&docker, "user", "web");
    // The restarted engine does not reassign a running container's IP address.
    run_idle_container(&docker, "third", &["--network", "front"]);
    let format = "{{.NetworkSettings.Networks.front.IPAddress}}";
    let addresses = ["web", "user", "third"].map(|name| docker.ok(&["inspect", "-f", format, name]));
    let different: std::collections::BTreeSet<_> = addresses.iter().collect();
    assert_eq!(different.len(), 3, "{addresses:?}");
    docker.ok(&["rm", "-f", "web", "user", "third"]);
    docker.ok(&["network", "rm", "front"]);
    bench.engine.kill();
    bench.engine.restart();
    let names = docker.ok(&["network", "ls", "--format", "{{.Name}} {{.Driver}}"]);
    assert_eq!(names, "bridge bridge\nhost host\nnone null");
    bench.finish();
}

/// Starts a fake DNS server on a test-specific loopback address. It resolves every A query to the same address.
fn start_dns_server(address: String) {
    let socket = UdpSocket::bind((address, 53)).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let mut response = buffer[..length].to_vec();
            // Reply to an A query with 203.0.113.9 (TTL 60), and to an AAAA query with no records.
            let is_a = response[length - 3] == 1 || response.windows(4).any(|part| part == [0, 1, 0, 1]);
            response[2] = 0x81;
            response[3] = 0x80;
            response[7] = u8::from(is_a);
            response[10] = 0;
            response[11] = 0;
            let question = 12 + response[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
            response.truncate(question);
            if is_a {
                response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 203, 0, 113, 9]);
            }
            let _ = socket.send_to(&response, from);
        }
    });
}

#[test]
fn external_names_are_forwarded_to_container_dns_servers() {
    let bench = TestBench::new();
    let front = create_network(&bench, "front", 1, &[]);
    create_network(&bench, "inner", 2, &["--internal"]);
    let docker = &bench.docker;
    let server = subnet_address(&front, 53).replacen("10.", "127.", 1);
    start_dns_server(server.clone());
    run_idle_container(docker, "user", &["--network", "front", "--dns", &server]);
    if !bench
        .engine
        .skip_if_reference_differs("dockerd queries a server on loopback from within the container")
    {
        assert!(nslookup_from_container(docker, "user", "else.where").contains("203.0.113.9"));
    }
    // An internal network forwards no DNS queries and has no route out.
    run_idle_container(docker, "closed", &["--network", "inner", "--dns", &server]);
    assert!(!nslookup_from_container(docker, "closed", "else.where").contains("203.0.113.9"));
    run_web_server(docker, "web", &["--network", "inner"]);
    wait_until_reachable(docker, "closed", "web");
    let routes = docker.ok(&["exec", "closed", "ip", "route"]);
    if !bench
        .engine
        .skip_if_reference_differs("dockerd 20.10 gives internal networks an unusable default route")
    {
        assert!(!routes.contains("default"), "{routes}");
    }
    bench.finish();
}

fn assert_no_reverse_lookup_arrived(server: &UdpSocket) {
    server.set_nonblocking(true).unwrap();
    let mut buffer = [0; 512];
    while let Ok(length) = server.recv(&mut buffer) {
        let query = String::from_utf8_lossy(&buffer[..length]);
        assert!(!query.contains("in-addr"), "a reverse lookup was forwarded: {query:?}");
    }
}

#[test]
fn shared_alias_resolves_round_robin() {
    let bench = TestBench::new();
    let front = create_network(&bench, "front", 1, &[]);
    let docker = &bench.docker;
    for name in ["one", "two"] {
        run_web_server(docker, name, &["--network", "front", "--network-alias", "both"]);
    }
    // An upstream DNS server that never replies.
    let silent = subnet_address(&front, 54).replacen("10.", "127.", 1);
    let upstream = UdpSocket::bind((silent.as_str(), 53)).unwrap();
    run_idle_container(docker, "user", &["--network", "front", "--dns", &silent]);
    let addresses = ["one", "two"].map(|name| inspect_address(docker, name));
    until("each address to be listed first", Duration::from_secs(30), || {
        let firsts = [(); 4].map(|()| {
            let found = nslookup_from_container(docker, "user", "both");
            let position = |address: &String| found.find(&format!("{address}\n"));
            position(&addresses[0]) < position(&addresses[1])
        });
        (firsts.contains(&true) && firsts.contains(&false)).then_some(())
    });
    if !bench
        .engine
        .skip_if_reference_differs("dockerd forwards reverse lookups for its own subnets upstream")
    {
        let found = nslookup_from_container(docker, "user", &subnet_address(&front, 99));
        assert!(found.contains("NXDOMAIN") || !found.contains("name ="), "{found}");
        assert_no_reverse_lookup_arrived(&upstream);
    }
    docker.ok(&["rm", "-f", "one", "two", "user"]);
    docker.ok(&["network", "rm", "front"]);
    bench.finish();
}

#[test]
fn host_and_dns_flags_appear_in_hosts_and_resolv_conf() {
    with_each_client(&[], |bench| {
        if bench.docker.version.starts_with("28")
            && bench
                .engine
                .skip_if_reference_differs("the client asks for version 1.44")
        {
            return;
        }
        let docker = &bench.docker;
        let printed = docker.ok(&[
            "run",
            "--rm",
            "-h",
            "ship",
            "--domainname",
            "sea",
            "--add-host",
            "pier:192.0.2.7",
            "--add-host",
            "outside:host-gateway",
            "--dns",
            "192.0.2.53",
            "--dns-search",
            "corp.test",
            "--dns-option",
            "timeout:3",
            "--mac-address",
            "02:42:0a:0b:0c:0e",
            "app",
            "sh",
            "-c",
            "cat /etc/hosts /etc/resolv.conf; hostname; ip link show eth0; ip route",
        ]);
        let gateway = subnet_address(&bench.scratch.subnet(), 1);
        for part in [
            "192.0.2.7\tpier\n",
            &format!("{gateway}\toutside\n"),
            "\tship.sea ship\n",
            "nameserver 192.0.2.53\n",
            "search corp.test\n",
            "options timeout:3\n",
            "\nship\n",
            "02:42:0a:0b:0c:0e",
            &format!("default via {gateway}"),
        ] {
            assert!(printed.contains(part), "{part:?} in {printed}");
        }
    });
}

/// Docker Compose relies on this: it configures links, driver options and addresses before any container runs.
#[test]
fn link_can_be_declared_before_its_target_exists() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    create_network(&bench, "front", 1, &[]);
    run_idle_container(docker, "user", &["--network", "front", "--link", "db:base"]);
    docker
        .run(&["exec", "user", "ping", "-c1", "base"])
        .assert_fails("bad address");
    run_idle_container(docker, "db", &["--network", "front"]);
    assert!(nslookup_from_container(docker, "user", "base").contains(&inspect_address(docker, "db")));
    create_network(&bench, "more", 2, &[]);
    docker.ok(&[
        "network",
        "connect",
        "--link-local-ip",
        "169.254.7.7",
        "--driver-opt",
        "a=b",
        "more",
        "user",
    ]);
    let addresses = docker.ok(&["exec", "user", "ip", "addr", "show", "eth1"]);
    assert!(addresses.contains("169.254.7.7/16"), "{addresses}");
    let endpoint = docker.ok(&["inspect", "-f", "{{json .NetworkSettings.Networks.more}}", "user"]);
    assert!(
        endpoint.contains("169.254.7.7") && endpoint.contains("{\"a\":\"b\"}"),
        "{endpoint}"
    );
    docker.ok(&["rm", "-f", "user", "db"]);
    docker.ok(&["network", "rm", "front", "more"]);
    bench.finish();
}

fn inspect_address(docker: &berth_harness::DockerCli, name: &str) -> String {
    docker.ok(&[
        "inspect",
        "-f",
        "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}",
        name,
    ])
}
