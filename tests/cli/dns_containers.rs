//! Tests service name resolution inside containers, on each kind of network created with the Docker CLI.

use std::time::Duration;

use berth_harness::{DockerCli, Engine, Scratch, Store, installed_docker_clis, need_root, until, write_busybox_rootfs};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Each of these networks gets a web server container and a client container.
const NETWORK_NAMES: [&str; 3] = ["bridge", "front", "inner"];

fn start_web_container(docker: &DockerCli, name: &str, args: &[&str]) {
    let run = [&["run", "-d", "--name", name, "--expose", "80"], args].concat();
    let serve = ["app", "busybox", "httpd", "-f", "-p", "80", "-h", "/www"];
    docker.ok(&[&run[..], &serve].concat());
}

/// Fetches a service's index page from inside a container.
fn fetch_service_page(docker: &DockerCli, from: &str, service: &str) -> String {
    let url = format!("http://{service}.berth/index.html");
    let fetch = ["busybox", "timeout", "10", "wget", "-q", "-O", "-", &url];
    docker.run(&[&["exec", from], &fetch[..]].concat()).stdout
}

fn wait_until_reachable(docker: &DockerCli, from: &str, service: &str) {
    until(&format!("{service}.berth responds to {from}"), TIMEOUT, || {
        fetch_service_page(docker, from, service)
            .contains("hello")
            .then_some(())
    });
}

#[test]
fn containers_find_services_by_name() {
    need_root();
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let flags = ["--store", &store.url(), "--listen-dns", ""];
    let mut engine = Engine::start(&berth(), &scratch, &flags);
    let docker = installed_docker_clis(&engine.socket(), &scratch.join("docker")).remove(0);
    docker.ok(&["import", &write_busybox_rootfs(scratch.path()).to_string_lossy(), "app"]);
    let subnet = |number: u8| {
        let own = scratch.subnet();
        let second: u8 = own.split('.').nth(1).unwrap().parse().unwrap();
        own.replacen(&format!("10.{second}."), &format!("10.{}.", second + 8 * number), 1)
    };
    docker.ok(&["network", "create", "--subnet", &subnet(1), "front"]);
    docker.ok(&["network", "create", "--internal", "--subnet", &subnet(2), "inner"]);
    for network in NETWORK_NAMES {
        start_web_container(&docker, &format!("web-{network}"), &["--network", network]);
        start_web_container(&docker, &format!("user-{network}"), &["--network", network]);
    }
    start_web_container(&docker, "own", &["--dns", "192.0.2.53"]);
    let file = docker.ok(&["exec", "own", "cat", "/etc/resolv.conf"]);
    assert!(file.lines().any(|line| line == "nameserver 192.0.2.53"), "{file}");
    assert_eq!(file.matches("nameserver").count(), 1, "{file}");
    let assert_all_reachable = || {
        for network in NETWORK_NAMES {
            wait_until_reachable(&docker, &format!("user-{network}"), &format!("web-{network}"));
        }
    };
    assert_all_reachable();
    // Unknown names, and a service whose address is unreachable from the client, do not resolve.
    for (user, service) in [
        ("user-bridge", "nobody"),
        ("user-inner", "nobody"),
        ("user-front", "web-inner"),
    ] {
        assert_eq!(fetch_service_page(&docker, user, service), "");

        // No upstream server is reachable, so a forwarded query would end in SERVFAIL or a timeout.
        let name = format!("{service}.berth");
        let lookup = docker.run(&["exec", user, "busybox", "nslookup", "-type=a", "-timeout=30", &name]);
        let is_empty_answer = lookup.code == 0 && !lookup.stdout.contains("Name:");
        assert!(
            is_empty_answer || lookup.stdout.contains("NXDOMAIN"),
            "{user}: {lookup:?}"
        );
    }
    engine.kill();
    engine.restart();
    assert_all_reachable();
    // While the engine is stopped, containers use the host's name servers; restarting it must switch them
    // back to the engine's DNS server.
    let servers = || docker.ok(&["exec", "user-bridge", "cat", "/etc/resolv.conf"]);
    let with_engine = servers();
    engine.stop();
    engine.restart();
    assert_eq!(servers(), with_engine);
    wait_until_reachable(&docker, "user-bridge", "web-bridge");
    engine.teardown();
    drop(store);
    engine.leftovers().expect_none();
}
