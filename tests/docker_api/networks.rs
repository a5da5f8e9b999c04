//! User-defined networks: DNS names, isolation, multiple networks per container, live connect and disconnect,
//! and restarts.

use std::time::Duration;

use berth_harness::{DockerCli, until};
use serde_json::Value;

use crate::{TestBench, with_each_client};

/// Timeout for waits, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a /24 that is unique to this engine and distinct from its default subnet.
pub(crate) fn unique_subnet(bench: &TestBench, number: u8) -> String {
    let own = bench.scratch.subnet();
    let parts: Vec<u8> = own.split('.').take(3).map(|part| part.parse().unwrap()).collect();
    format!("10.{}.{}.0/24", parts[1] + 8 * number, parts[2])
}

/// Returns the address in `subnet` with the given last octet.
pub(crate) fn subnet_address(subnet: &str, octet: u8) -> String {
    format!("{}.{octet}", subnet.rsplit_once('.').unwrap().0)
}

pub(crate) fn create_network(bench: &TestBench, name: &str, number: u8, extra: &[&str]) -> String {
    let subnet = unique_subnet(bench, number);
    let args = [&["network", "create", "--subnet", &subnet], extra, &[name]].concat();
    bench.docker.ok(&args);
    subnet
}

pub(crate) fn run_web_server(docker: &DockerCli, name: &str, args: &[&str]) {
    let all = [
        &["run", "-d", "--name", name],
        args,
        &[
            "app",
            "sh",
            "-c",
            "echo $HOSTNAME > /www/name; exec httpd -f -p 80 -h /www",
        ],
    ];
    docker.ok(&all.concat());
}

/// Runs a container that only sleeps.
pub(crate) fn run_idle_container(docker: &DockerCli, name: &str, args: &[&str]) {
    let run = [&["run", "-d", "--name", name][..], args, &["app", "sleep", "1000"]];
    docker.ok(&run.concat());
}

pub(crate) fn fetch_from_container(docker: &DockerCli, from: &str, host: &str) -> String {
    let url = format!("http://{host}/index.html");
    docker
        .run(&["exec", from, "busybox", "timeout", "2", "wget", "-q", "-O", "-", &url])
        .stdout
}

pub(crate) fn wait_until_reachable(docker: &DockerCli, from: &str, host: &str) {
    until(&format!("{host} to respond to {from}"), TIMEOUT, || {
        fetch_from_container(docker, from, host).contains("hello").then_some(())
    });
}

pub(crate) fn nslookup_from_container(docker: &DockerCli, from: &str, name: &str) -> String {
    docker.run(&["exec", from, "busybox", "nslookup", name]).stdout
}

pub(crate) fn inspect_object(docker: &DockerCli, kind: &str, name: &str) -> Value {
    serde_json::from_str::<Value>(&docker.ok(&[kind, "inspect", name])).unwrap()[0].clone()
}

pub(crate) fn assert_fails(docker: &DockerCli, args: &[&str], message: &str) {
    let finished = docker.run(args);
    assert_ne!(finished.code, 0, "{args:?}");
    assert!(
        berth_harness::mentions(&finished.stderr, message),
        "{args:?}: {}",
        finished.stderr
    );
}

#[test]
fn running_container_can_connect_to_and_disconnect_from_networks() {
    with_each_client(&[], |bench| {
        create_network(bench, "one", 1, &[]);
        let two = create_network(bench, "two", 2, &[]);
        let docker = &bench.docker;
        run_web_server(docker, "web", &["--network", "one"]);
        run_idle_container(docker, "user", &["--network", "two"]);
        run_idle_container(docker, "old", &[]);
        assert_eq!(fetch_from_container(docker, "user", "web"), "");
        let static_ip = subnet_address(&two, 77);
        docker.ok(&[
            "network", "connect", "--ip", &static_ip, "--alias", "shop", "two", "web",
        ]);
        wait_until_reachable(docker, "user", "shop");
        wait_until_reachable(docker, "user", &static_ip);
        let hosts = docker.ok(&["exec", "web", "cat", "/etc/hosts"]);
        assert!(hosts.contains(&static_ip), "{hosts}");
        assert_fails(
            docker,
            &["network", "connect", "two", "web"],
            "endpoint with name web already exists in network two",
        );
        assert_fails(
            docker,
            &["network", "connect", "--ip", &static_ip, "two", "old"],
            "Address already in use",
        );
        // A container on the default network gets the embedded DNS resolver when it joins its first
        // user-defined network.
        docker.ok(&["network", "connect", "two", "old"]);
        wait_until_reachable(docker, "old", "web");
        docker.ok(&["network", "disconnect", "two", "web"]);
        until("the alias to stop resolving", TIMEOUT, || {
            (!nslookup_from_container(docker, "user", "shop").contains(&static_ip)).then_some(())
        });
        assert_eq!(fetch_from_container(docker, "user", &static_ip), "");
        // After a disconnect, the default route moves to a remaining network.
        docker.ok(&["network", "connect", "two", "web"]);
        docker.ok(&["network", "disconnect", "one", "web"]);
        let routes = docker.ok(&["exec", "web", "ip", "route"]);
        assert!(
            routes.contains(&format!("default via {}", subnet_address(&two, 1))),
            "{routes}"
        );
        assert_fails(
            docker,
            &["network", "disconnect", "one", "web"],
            "is not connected to network one",
        );
        docker.ok(&["network", "rm", "one"]);
        assert_fails(docker, &["network", "connect", "one", "web"], "network one not found");
        // Both network attachments survive a container restart.
        docker.ok(&["restart", "-t", "0", "old"]);
        wait_until_reachable(docker, "old", "web");
        let networks = inspect_object(docker, "container", "old")["NetworkSettings"]["Networks"].clone();
        assert_eq!(
            networks.as_object().unwrap().keys().collect::<Vec<_>>(),
            ["bridge", "two"]
        );
        wait_for_network_events(docker);
    });
}

#[test]
fn connect_and_disconnect_keep_a_containers_own_edits() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    create_network(&bench, "second", 1, &[]);
    run_idle_container(docker, "editor", &[]);
    run_idle_container(docker, "plain", &[]);
    let edit = "echo 192.0.2.77 payments >> /etc/hosts; echo search own.test >> /etc/resolv.conf";
    docker.ok(&["exec", "editor", "sh", "-c", edit]);
    let files = |name: &str| ["/etc/hosts", "/etc/resolv.conf"].map(|path| docker.ok(&["exec", name, "cat", path]));
    let [hosts, resolv_conf] = files("editor");

    for name in ["editor", "plain"] {
        docker.ok(&["network", "connect", "second", name]);
    }
    let own_line = "{{.NetworkSettings.Networks.second.IPAddress}}\t{{.Config.Hostname}}";
    let own_line = docker.ok(&["inspect", "-f", own_line, "editor"]);
    assert_eq!(files("editor"), [format!("{hosts}\n{own_line}"), resolv_conf.clone()]);
    assert!(files("plain")[1].contains("nameserver 127.0.0.11"));

    docker.ok(&["network", "disconnect", "second", "editor"]);
    assert_eq!(files("editor"), [hosts, resolv_conf]);
    bench.finish();
}

#[test]
fn the_highest_gateway_priority_has_the_default_route_and_the_ports() {
    if crate::skip_on_reference("GwPriority needs Docker 28") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let subnets =
        [("one", 1), ("two", 2), ("three", 3)].map(|(name, number)| create_network(&bench, name, number, &[]));
    let address = format!("127.0.0.1:{}", berth_harness::free_port());
    run_web_server(docker, "web", &["--network", "one", "-p", &format!("{address}:80")]);
    let connect = |network: &str, priority: i64| {
        let body = serde_json::json!({ "Container": "web", "EndpointConfig": { "GwPriority": priority } }).to_string();
        let (target, json) = (
            format!("/networks/{network}/connect"),
            [("Content-Type", "application/json")],
        );
        let response = berth_harness::request_unix(&bench.engine.socket(), "POST", &target, &json, body.as_bytes());
        assert_eq!(response.unwrap().status, 200);
    };
    let assert_gateway = |index: usize| {
        let routes = docker.ok(&["exec", "web", "ip", "route"]);
        let expected = format!("default via {} ", subnet_address(&subnets[index], 1));
        assert!(routes.contains(&expected), "{routes}");
        crate::ports::wait_for_http(&address);
    };
    connect("two", 10);
    assert_gateway(1);
    connect("three", 5);
    assert_gateway(1);
    docker.ok(&["restart", "-t", "0", "web"]);
    assert_gateway(1);
    docker.ok(&["network", "disconnect", "two", "web"]);
    assert_gateway(2);
    bench.remove_all_containers();
    bench.finish();
}

fn wait_for_network_events(docker: &DockerCli) {
    let expected = ["create one", "connect two", "disconnect one", "destroy one"];
    until("the network events", TIMEOUT, || {
        // This needs polling, because `--until 0s` omits events from the current second.
        let events = docker.ok(&[
            "events",
            "--since",
            "1",
            "--until",
            "0s",
            "--filter",
            "type=network",
            "--format",
            "{{.Action}} {{.Actor.Attributes.name}}",
        ]);
        let present = |event: &&str| events.lines().any(|line| line == *event);
        expected.iter().all(present).then_some(())
    });
}

#[test]
fn invalid_network_operations_fail_with_specific_errors() {
    let bench = TestBench::new();
    let front = create_network(&bench, "front", 1, &[]);
    let docker = &bench.docker;
    for (args, message) in [
        (
            &["network", "create", "front"][..],
            "network with name front already exists",
        ),
        (
            &["network", "create", "--subnet", &front, "other"],
            "Pool overlaps with other one on this address space",
        ),
        (
            &["network", "create", "--subnet", &bench.scratch.subnet(), "other"],
            "Pool overlaps",
        ),
        (
            &["network", "create", "-d", "nonsense", "other"],
            "plugin \"nonsense\" not found",
        ),
        (
            &["network", "create", "host"],
            "operation is not permitted on predefined host network",
        ),
        (
            &["network", "rm", "bridge"],
            "bridge is a pre-defined network and cannot be removed",
        ),
        (
            &["run", "--rm", "--network", "nothing", "app", "true"],
            "network nothing not found",
        ),
        (
            &["run", "--rm", "--network", "front", "--ip", "10.1.2.3", "app", "true"],
            "does not belong to any of this network's subnets",
        ),
        (
            &["network", "connect", "front", "nothing"],
            "No such container: nothing",
        ),
    ] {
        assert_fails(docker, args, message);
    }
    docker.ok(&["create", "--name", "mover", "--network", "front", "app", "true"]);
    assert_fails(
        docker,
        &["network", "connect", "host", "mover"],
        "cannot be disconnected from host network or connected to host network",
    );
    bench.finish();
}

#[test]
fn invalid_connects_involving_builtin_networks_are_rejected() {
    let bench = TestBench::new();
    create_network(&bench, "front", 1, &[]);
    let docker = &bench.docker;
    docker.ok(&["create", "--name", "mover", "--network", "front", "app", "true"]);
    for (flag, value, message) in [
        (
            "--ip",
            "10.1.2.3",
            "user specified IP address is supported on user defined networks only",
        ),
        (
            "--alias",
            "x",
            "network-scoped alias is supported only for containers in user defined networks",
        ),
    ] {
        assert_fails(docker, &["network", "connect", flag, value, "bridge", "mover"], message);
    }
    run_idle_container(docker, "cc", &["--network", "none"]);
    assert_fails(docker, &["network", "connect", "front", "cc"], "cannot be connected to");
    bench.finish();
}

#[test]
fn ipam_options_and_static_addresses_are_honoured() {
    let bench = TestBench::new();
    let subnet = unique_subnet(&bench, 1);
    let docker = &bench.docker;
    docker.ok(&[
        "network",
        "create",
        "--subnet",
        &subnet,
        "--gateway",
        &subnet_address(&subnet, 254),
        "--ip-range",
        &format!("{}/30", subnet_address(&subnet, 16)),
        "--aux-address",
        &format!("printer={}", subnet_address(&subnet, 17)),
        "net",
    ]);
    let config = inspect_object(docker, "network", "net")["IPAM"]["Config"][0].clone();
    assert_eq!(
        config["IPRange"].as_str().unwrap(),
        format!("{}/30", subnet_address(&subnet, 16))
    );
    assert_eq!(
        config["AuxiliaryAddresses"]["printer"].as_str().unwrap(),
        subnet_address(&subnet, 17)
    );
    let format = "{{.NetworkSettings.Networks.net.IPAddress}} {{.NetworkSettings.Networks.net.MacAddress}}";
    let address = |name: &str| docker.ok(&["inspect", "-f", format, name]);
    let args = ["-d", "--network", "net", "--name"];
    let run = |name: &str, more: &[&str]| {
        docker.run(&[&["run"], &args[..], &[name], more, &["app", "sleep", "1000"]].concat())
    };
    let mac = "02:42:0a:0b:0c:0d";
    assert_eq!(run("ca", &["--mac-address", mac]).code, 0);
    assert_eq!(address("ca"), format!("{} {mac}", subnet_address(&subnet, 16)));
    assert!(docker.ok(&["exec", "ca", "ip", "link", "show", "eth0"]).contains(mac));
    assert_eq!(run("cb", &["--ip", &subnet_address(&subnet, 99)]).code, 0);
    assert!(address("cb").starts_with(&subnet_address(&subnet, 99)));
    for (name, octet) in [("cc", 18), ("cd", 19)] {
        assert_eq!(run(name, &[]).code, 0);
        assert!(address(name).starts_with(&subnet_address(&subnet, octet)), "{name}");
    }
    let full = run("ce", &[]);
    assert!(full.stderr.contains("no available IPv4 addresses"), "{}", full.stderr);
    // A static IP address survives a container restart.
    docker.ok(&["restart", "-t", "0", "cb"]);
    assert!(address("cb").starts_with(&subnet_address(&subnet, 99)));
    bench.finish();
}

#[test]
fn unused_networks_are_pruned() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    create_network(&bench, "used", 1, &[]);
    create_network(&bench, "kept", 2, &["--label", "keep=1"]);
    create_network(&bench, "gone", 3, &[]);
    run_idle_container(docker, "cc", &["--network", "used"]);
    let pruned = docker.ok(&["network", "prune", "-f", "--filter", "label!=keep"]);
    assert_eq!(pruned.lines().collect::<Vec<_>>(), ["Deleted Networks:", "gone"]);
    let listed = |filter: &str| docker.ok(&["network", "ls", "--filter", filter, "--format", "{{.Name}}"]);
    assert_eq!(listed("type=custom"), "kept\nused");
    assert_eq!(listed("type=builtin"), "bridge\nhost\nnone");
    if !bench
        .engine
        .skip_if_reference_differs("dockerd treats every user-defined network as dangling")
    {
        assert_eq!(listed("dangling=true"), "kept");
    }
    assert_eq!(listed("label=keep=1"), "kept");
    assert_eq!(listed("name=us"), "used");
    assert_eq!(
        docker.ok(&["ps", "--filter", "network=used", "--format", "{{.Names}}"]),
        "cc"
    );
    bench.finish();
}

#[test]
fn automatically_allocated_subnets_are_distinct() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    for name in ["one", "two"] {
        docker.ok(&["network", "create", name]);
        run_web_server(docker, &format!("web-{name}"), &["--network", name]);
        run_idle_container(docker, &format!("user-{name}"), &["--network", name]);
        wait_until_reachable(docker, &format!("user-{name}"), &format!("web-{name}"));
    }
    let subnets =
        ["one", "two"].map(|name| inspect_object(docker, "network", name)["IPAM"]["Config"][0]["Subnet"].clone());
    assert_ne!(subnets[0], subnets[1]);
    bench.finish();
}

#[test]
fn network_has_ipv6_only_when_enabled() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let subnet = unique_subnet(&bench, 1);
    let parts: Vec<&str> = subnet.split('.').collect();
    let ipv6_subnet = format!("fd00:be:{}:{}::/64", parts[1], parts[2]);
    let created = docker.run(&[
        "network",
        "create",
        "--ipv6",
        "--subnet",
        &subnet,
        "--subnet",
        &ipv6_subnet,
        "six",
    ]);
    if !std::path::Path::new("/proc/sys/net/ipv6").exists() {
        assert!(
            created.stderr.contains("the kernel of this host has no IPv6"),
            "{}",
            created.stderr
        );
        return bench.finish();
    }
    assert_eq!(created.code, 0, "{}", created.stderr);
    run_web_server(docker, "web", &["--network", "six"]);
    run_idle_container(docker, "user", &["--network", "six"]);
    let address = docker.ok(&[
        "inspect",
        "-f",
        "{{.NetworkSettings.Networks.six.GlobalIPv6Address}}",
        "web",
    ]);
    assert!(address.starts_with(ipv6_subnet.trim_end_matches("::/64")), "{address}");
    wait_until_reachable(docker, "user", &format!("[{address}]"));
    assert!(nslookup_from_container(docker, "user", "web").contains(&address));
    // Containers on a network without `--ipv6` get no IPv6 address.
    docker.ok(&[
        "run",
        "--rm",
        "--name",
        "plain",
        "app",
        "sh",
        "-c",
        "test -z \"$(cat /proc/net/if_inet6 | grep -v ' lo$')\"",
    ]);
    bench.finish();
}

#[test]
fn stopped_container_leaves_a_removed_network() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&["create", "--name", "box", "app", "true"]);
    create_network(&bench, "gone", 1, &[]);
    docker.ok(&["network", "connect", "gone", "box"]);
    docker.ok(&["network", "rm", "gone"]);
    docker.run(&["start", "box"]).assert_fails("not found");

    docker.ok(&["network", "disconnect", "gone", "box"]);
    docker.ok(&["start", "--attach", "box"]);
    docker.ok(&["rm", "box"]);
    bench.finish();
}
