//! The engine restores its nftables table, bridges and run directory if a script or cleanup job deletes them.
//! Containers keep running.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use berth_harness::{enter_new_netns, free_port, run, until};

use crate::networks::{create_network, subnet_address};
use crate::ports::{HTTP_SERVER_ARGS, TIMEOUT, wait_for_http};
use crate::removals::Bridge;
use crate::{TestBench, skip_on_reference};

const SKIP_REASON: &str = "Berth's own interfaces and files";

fn run_ok(program: &str, args: &[&str]) {
    run(Command::new(program).args(args), TIMEOUT).ok();
}

fn container_pid(bench: &TestBench, name: &str) -> String {
    bench.docker.inspect(name, "/State/Pid")
}

/// The engine's default bridge and the bridges of its other networks.
fn engine_bridge_names(bench: &TestBench) -> Vec<String> {
    let interfaces = std::fs::read_dir("/sys/class/net").unwrap();
    let names = interfaces.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with(&bench.scratch.name())).collect()
}

fn delete_bridges(bench: &TestBench) {
    let bridges = engine_bridge_names(bench);
    assert_eq!(bridges.len(), 2, "{bridges:?}");
    for bridge in bridges {
        run_ok("ip", &["link", "delete", &bridge]);
    }
}

fn is_unreachable(address: &str) -> bool {
    let address = address.parse().unwrap();
    TcpStream::connect_timeout(&address, Duration::from_millis(300)).is_err()
}

#[test]
fn deleted_bridges_and_rules_are_restored_for_running_containers() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    docker.ok(&["network", "create", "lan"]);
    let [own, lan] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    for (name, network, address) in [("web", "bridge", &own), ("shop", "lan", &lan)] {
        let flags = ["run", "-d", "--name", name, "--network", network, "-p"];
        docker.ok(&[&flags[..], &[&format!("{address}:80")], &HTTP_SERVER_ARGS].concat());
        wait_for_http(address);
    }
    let before = container_pid(&bench, "web");
    let table = ["delete", "table", "inet", &bench.scratch.name()];
    // The engine automatically recreates its deleted nftables table and bridges within seconds.
    run_ok("nft", &table);
    delete_bridges(&bench);
    assert!(is_unreachable(&own) && is_unreachable(&lan));
    wait_for_http(&own);
    wait_for_http(&lan);
    // Starting a container immediately recreates the deleted bridges and nftables table.
    run_ok("nft", &table);
    delete_bridges(&bench);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| docker.ok(&["run", "--rm", "--network", "lan", "app", "true"]));
        }
        docker.ok(&["restart", "-t", "0", "shop"]);
    });
    wait_for_http(&lan);
    wait_for_http(&own);
    // Delete the nftables table and the bridges while the engine is stopped; it must recreate them at startup.
    bench.engine.stop();
    run_ok("nft", &table);
    delete_bridges(&bench);
    bench.engine.restart();
    wait_for_http(&own);
    wait_for_http(&lan);
    let wget = [
        "exec",
        "shop",
        "busybox",
        "wget",
        "-q",
        "-O",
        "-",
        "http://shop/index.html",
    ];
    assert!(docker.ok(&wget).contains("hello"), "names are resolved");
    assert_eq!(container_pid(&bench, "web"), before);
    docker.ok(&["rm", "-f", "web", "shop"]);
    docker.ok(&["network", "rm", "lan"]);
    bench.finish();
}

#[test]
fn a_network_whose_subnet_was_taken_names_the_cause_and_returns_without_a_restart() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let mut bench = TestBench::new();
    let docker = bench.docker.clone();
    let subnet = create_network(&bench, "lan", 1, &[]);
    bench.engine.kill();
    delete_bridges(&bench);

    let rival = Bridge(format!("op{}", bench.scratch.name().trim_start_matches('b')));
    let address = format!("{}/24", subnet_address(&subnet, 9));
    run_ok("ip", &["link", "add", &rival.0, "type", "bridge"]);
    run_ok("ip", &["address", "add", &address, "dev", &rival.0]);
    bench.engine.restart();

    let run_in_lan = ["run", "--rm", "--network", "lan", "app", "true"];
    let cause = format!("overlaps with {address}");
    docker.run(&run_in_lan).assert_fails(&cause);

    drop(rival);
    docker.ok(&run_in_lan);
    docker.ok(&["network", "rm", "lan"]);
    bench.finish();
}

/// Starts an engine with a container `db`, deletes the run directory and socket, and waits until they are
/// recreated. Also returns the container's PID.
fn start_and_delete_run_dir(flags: &[&str]) -> (TestBench, String) {
    let bench = TestBench::start(flags, |clients| clients.into_iter().next().unwrap());
    let docker = bench.docker.clone();
    docker.ok(&["run", "-d", "--name", "db", "app", "sleep", "1000"]);
    let before = container_pid(&bench, "db");
    let run_dir = bench.scratch.join("run");
    std::fs::remove_dir_all(&run_dir).unwrap();
    std::fs::remove_file(bench.engine.socket()).unwrap();
    until("the socket to be back", TIMEOUT, || {
        (docker.run(&["version"]).code == 0).then_some(())
    });
    assert_eq!(container_pid(&bench, "db"), before);
    assert_eq!(docker.ok(&["exec", "db", "echo", "works"]), "works");
    until("the run directory to be back", TIMEOUT, || {
        run_dir.join("keeper").join("lock").exists().then_some(())
    });
    (bench, before)
}

#[test]
fn engine_recreates_deleted_run_directory_and_keeps_containers() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let (mut bench, before) = start_and_delete_run_dir(&[]);
    bench.engine.stop();
    bench.engine.restart();
    assert_eq!(container_pid(&bench, "db"), before, "the container keeps running");
    // Containers also survive if the run directory is deleted while the engine is down.
    bench.engine.kill();
    std::fs::remove_dir_all(bench.scratch.join("run")).unwrap();
    bench.engine.restart();
    assert_eq!(container_pid(&bench, "db"), before, "the container keeps running");
    bench.docker.ok(&["rm", "-f", "db"]);
    bench.finish();
}

#[test]
fn front_process_gets_the_recreated_socket() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let (bench, _) = start_and_delete_run_dir(&["--privilege-split"]);
    bench.docker.ok(&["rm", "-f", "db"]);
    bench.finish();
}

#[test]
fn restart_restores_forwarding_drop_rules_after_ruleset_flush() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    // The test flushes the whole ruleset, so it needs its own network namespace. IP forwarding starts out disabled.
    enter_new_netns();
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    let mut bench = TestBench::new();
    let rules = || {
        run(
            Command::new("nft").args(["list", "table", "inet", "berth_forwarding"]),
            TIMEOUT,
        )
    };
    let before = rules();
    let before = before.ok();
    assert!(before.contains("drop"), "{before}");
    bench.engine.stop();
    run_ok("nft", &["flush", "ruleset"]);
    assert_ne!(rules().code, 0);
    bench.engine.restart();
    assert_eq!(rules().ok(), before);
    bench.finish();
}
