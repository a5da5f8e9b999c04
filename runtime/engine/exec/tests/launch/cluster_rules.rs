//! Tests the launcher's part in the cluster network, in a network namespace of its own.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;

use berth_exec::{ClusterRules, Launcher, NetworkRepairState};
use nix::sched::{CloneFlags, unshare};

use crate::fixture::LaunchFixture;

const NETWORK: &str = r#"{
    "mode": "encrypted", "range": "10.56.0.0/13", "number": 1, "endpoint": "192.0.2.1:2377", "mtu": 1390,
    "mesh": [{"port": {"protocol": "tcp", "published": 8080, "target": 80}, "endpoints": ["10.56.4.2"], "served": []}],
    "peers": {}, "host_addresses": [], "overlays": {}, "routes": {}, "local_addresses": [],
    "virtual_addresses": {}, "names": {}, "reverse_names": {}, "conflicts": []
}"#;

fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Whether the host has the block's gateway, the cluster's rules and the ingress port.
fn host_state() -> [bool; 3] {
    let text = shell("ip address; nft list ruleset");
    ["inet 10.56.4.1/22", "cluster_", "tcp . 8080"].map(|part| text.contains(part))
}

pub(crate) fn are_repaired_and_removed(world: &LaunchFixture) {
    world.simulate_daemon_crash();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            run_in_namespace(world);
        });
    });
}

fn run_in_namespace(world: &LaunchFixture) {
    let rules = ClusterRules {
        active: Some(("bx".to_owned(), Arc::new(serde_json::from_str(NETWORK).unwrap()))),
        blocks: vec!["10.56.4.0/22".parse().unwrap()],
    };
    let bind = || TcpListener::bind("0.0.0.0:8080");
    let (program, mut config) = (bind().unwrap(), world.config());
    config.cluster = rules.clone();
    let (launcher, _) = Launcher::open(config, None, drop).unwrap();
    assert_eq!(host_state(), [true, true, false], "the port is taken");
    drop(program);
    launcher.reconcile_networks(&mut NetworkRepairState::default());
    assert_eq!(host_state(), [true; 3]);
    bind().unwrap_err();
    assert_eq!([(); 2].map(|()| launcher.take_mesh_ipv6_sockets().len()), [1, 0]);

    shell(&format!("nft flush ruleset; ip link delete {}", world.tag));
    assert_eq!([(); 2].map(|()| launcher.repair_networks()), [true, false]);
    assert_eq!(host_state(), [true; 3]);

    let left = ClusterRules {
        active: None,
        ..rules.clone()
    };
    launcher.set_cluster_rules(left).unwrap();
    assert_eq!(host_state(), [true, false, false]);
    bind().unwrap();
    launcher.set_cluster_rules(ClusterRules::default()).unwrap();
    assert_eq!(host_state(), [false; 3]);

    shell("nft flush ruleset");
    launcher.set_cluster_rules(rules).unwrap();
    assert_eq!(host_state(), [true; 3]);
    drop(launcher);
    Launcher::open(world.config(), None, drop).unwrap();
    assert_eq!(host_state(), [false; 3], "a new engine removes leftovers");
}
