//! What scripts and clean-up jobs take away from a running engine comes back: its nftables table, its bridges, its run directory.
//! Containers run on.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use berth_harness::{free_port, own_network, run, until};

use crate::ports::{PATIENCE, SERVER, get};
use crate::{Bench, skipped};

const OWN: &str = "Berth's own interfaces and files";

fn call(program: &str, words: &[&str]) {
    run(Command::new(program).args(words), PATIENCE).ok();
}

fn pid(bench: &Bench, name: &str) -> String {
    bench.docker.inspect(name, "/State/Pid")
}

/// The bridges of an engine: its own, and those of its other networks.
fn bridges(bench: &Bench) -> Vec<String> {
    let interfaces = std::fs::read_dir("/sys/class/net").unwrap();
    let names = interfaces.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names
        .filter(|name| name.starts_with(&bench.scratch.name()))
        .collect()
}

fn delete_bridges(bench: &Bench) {
    let bridges = bridges(bench);
    assert_eq!(bridges.len(), 2, "{bridges:?}");
    for bridge in bridges {
        call("ip", &["link", "delete", &bridge]);
    }
}

fn is_out_of_reach(address: &str) -> bool {
    let address = address.parse().unwrap();
    TcpStream::connect_timeout(&address, Duration::from_millis(300)).is_err()
}

#[test]
fn networks_that_somebody_deletes_come_back_with_their_containers() {
    if skipped(OWN) {
        return;
    }
    let mut bench = Bench::new();
    let docker = bench.docker.clone();
    docker.ok(&["network", "create", "lan"]);
    let [own, lan] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    for (name, network, address) in [("web", "bridge", &own), ("shop", "lan", &lan)] {
        let flags = ["run", "-d", "--name", name, "--network", network, "-p"];
        docker.ok(&[&flags[..], &[&format!("{address}:80")], &SERVER].concat());
        get(address);
    }
    let before = pid(&bench, "web");
    let table = ["delete", "table", "inet", &bench.scratch.name()];
    // Within seconds, by itself.
    call("nft", &table);
    delete_bridges(&bench);
    assert!(is_out_of_reach(&own) && is_out_of_reach(&lan));
    get(&own);
    get(&lan);
    // At once for what starts.
    call("nft", &table);
    delete_bridges(&bench);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| docker.ok(&["run", "--rm", "--network", "lan", "app", "true"]));
        }
        docker.ok(&["restart", "-t", "0", "shop"]);
    });
    get(&lan);
    get(&own);
    // While there is no engine.
    bench.engine.stop();
    call("nft", &table);
    delete_bridges(&bench);
    bench.engine.restart();
    get(&own);
    get(&lan);
    let ask = [
        "exec",
        "shop",
        "busybox",
        "wget",
        "-q",
        "-O",
        "-",
        "http://shop/index.html",
    ];
    assert!(docker.ok(&ask).contains("hello"), "names are resolved");
    assert_eq!(pid(&bench, "web"), before);
    docker.ok(&["rm", "-f", "web", "shop"]);
    docker.ok(&["network", "rm", "lan"]);
    bench.finish();
}

/// An engine with a container `db` whose run directory and socket were deleted, and are back; and the container's process.
fn without_a_run_directory(flags: &[&str]) -> (Bench, String) {
    let bench = Bench::start(flags, |clients| clients.into_iter().next().unwrap());
    let docker = bench.docker.clone();
    docker.ok(&["run", "-d", "--name", "db", "app", "sleep", "1000"]);
    let before = pid(&bench, "db");
    let run_dir = bench.scratch.join("run");
    std::fs::remove_dir_all(&run_dir).unwrap();
    std::fs::remove_file(bench.engine.socket()).unwrap();
    until("the socket to be back", PATIENCE, || {
        (docker.run(&["version"]).code == 0).then_some(())
    });
    assert_eq!(pid(&bench, "db"), before);
    assert_eq!(docker.ok(&["exec", "db", "echo", "works"]), "works");
    until("the run directory to be back", PATIENCE, || {
        run_dir.join("keeper").join("lock").exists().then_some(())
    });
    (bench, before)
}

#[test]
fn an_engine_without_its_run_directory_can_be_reached_again_and_keeps_its_containers() {
    if skipped(OWN) {
        return;
    }
    let (mut bench, before) = without_a_run_directory(&[]);
    bench.engine.stop();
    bench.engine.restart();
    assert_eq!(pid(&bench, "db"), before, "it runs on");
    // Also when there is nobody to make it again.
    bench.engine.kill();
    std::fs::remove_dir_all(bench.scratch.join("run")).unwrap();
    bench.engine.restart();
    assert_eq!(pid(&bench, "db"), before, "it runs on");
    bench.docker.ok(&["rm", "-f", "db"]);
    bench.finish();
}

#[test]
fn a_front_gets_the_new_socket() {
    if skipped(OWN) {
        return;
    }
    let (bench, _) = without_a_run_directory(&["--privilege-split"]);
    bench.docker.ok(&["rm", "-f", "db"]);
    bench.finish();
}

#[test]
fn a_host_without_its_rules_still_routes_nothing_of_others_after_the_next_start() {
    if skipped(OWN) {
        return;
    }
    // All rules of the host go. It has not forwarded anything before.
    own_network();
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    let mut bench = Bench::new();
    let rules = || {
        run(
            Command::new("nft").args(["list", "table", "inet", "berth_forwarding"]),
            PATIENCE,
        )
    };
    let before = rules();
    let before = before.ok();
    assert!(before.contains("drop"), "{before}");
    bench.engine.stop();
    call("nft", &["flush", "ruleset"]);
    assert_ne!(rules().code, 0);
    bench.engine.restart();
    assert_eq!(rules().ok(), before);
    bench.finish();
}
