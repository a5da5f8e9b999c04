//! The containers of a lost host come up elsewhere, and nothing else does or ends.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{DockerCli, Hosts, need_root, rounds, run, until};

use crate::{
    PATIENCE, berth, door, expect_listed, expect_voters, expect_why, host_of, registered, running_on, sleeper,
};

/// Three hosts, of which `first` gets what is placed before [`open_all`].
fn cluster(first: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    for at in (0..3).filter(|at| *at != first) {
        door(&hosts, first).ok(&["node", "update", "--availability", "pause", &format!("host{at}")]);
    }
    hosts
}

fn open_all(hosts: &Hosts) {
    for at in 0..3 {
        hosts.berth(0, &["drain", "--undo", &format!("host{at}")]).ok();
    }
}

/// Waits until another host keeps the image of a container.
fn expect_standby(hosts: &Hosts, name: &str) {
    let docker = door(hosts, 0);
    let (image, home) = (
        docker.ok(&["inspect", "-f", "{{.Image}}", name]),
        host_of(&docker, name),
    );
    expect_why(hosts, 0, name, "keeps its image ready");
    until(&format!("the image of {name} on another host"), PATIENCE, || {
        (0..3).find(|at| *at != home && hosts.docker(*at)[0].run(&["image", "inspect", &image]).code == 0)
    });
}

fn started_at(docker: &DockerCli, name: &str) -> String {
    docker.ok(&["inspect", "-f", "{{.State.Running}} {{.State.StartedAt}}", name])
}

/// Waits until a container runs on another host than this one, which is not asked.
fn expect_elsewhere(hosts: &Hosts, lost: u8, name: &str) -> u8 {
    until(&format!("{name} on another host"), PATIENCE, || {
        (0..3).find(|at| *at != lost && running_on(hosts, *at).iter().any(|known| known == name))
    })
}

/// A group of three that moves, and four that do not.
fn run_others(docker: &DockerCli) {
    docker.ok(&["network", "create", "shop"]);
    sleeper(docker, "front", "--restart unless-stopped --network shop").ok();
    sleeper(
        docker,
        "side",
        "-e reschedule:on-node-failure --network container:front",
    )
    .ok();
    sleeper(docker, "back", "--restart on-failure").ok();
    docker.ok(&["network", "connect", "--alias", "api", "shop", "back"]);
    sleeper(docker, "db", "--restart always -v data:/data").ok();
    sleeper(docker, "pinned", "--restart always -e reschedule:no").ok();
    sleeper(docker, "job", "").ok();
    sleeper(docker, "unwanted", "--restart always -v data:/data").ok();
}

/// classicswarm#2569: the image was private. swarmkit#2373: the volume was empty. moby/moby#30327: "running", while nothing ran.
#[test]
fn what_a_restart_policy_would_start_moves_and_the_rest_waits() {
    let mut hosts = cluster(0);
    let docker = door(&hosts, 0);
    // No registry and no other host has this image.
    hosts.docker(0)[0].ok(&["create", "--name", "base", "app", "true"]);
    hosts.docker(0)[0].ok(&["commit", "base", "private"]);
    let words = "run -d --stop-signal KILL --name old -p 8080:80 -p 81 private sleep 10000";
    let id = docker.ok(&words.split(' ').collect::<Vec<_>>());
    docker.ok(&["rename", "old", "web"]);
    docker.ok(&["update", "--restart", "always", "--pids-limit", "77", "web"]);
    let chosen = |docker: &DockerCli| {
        docker
            .ok(&["port", "web", "81"])
            .lines()
            .next()
            .unwrap()
            .to_owned()
    };
    let port = chosen(&docker);
    run_others(&docker);
    open_all(&hosts);
    expect_standby(&hosts, "web");
    expect_standby(&hosts, "back");
    hosts.power_off(0);

    let docker = door(&hosts, 1);
    let at = expect_elsewhere(&hosts, 0, "web");
    let described = docker.ok(&[
        "inspect",
        "-f",
        "{{.Id}} {{.Config.Image}} {{.HostConfig.PidsLimit}}",
        "web",
    ]);
    assert_eq!(described, format!("{id} private 77"));
    assert_eq!(chosen(&docker), port, "the port that the engine chose");
    let address = format!("192.0.2.{}:8080", at + 1);
    until("web's new address", PATIENCE, || {
        let found = registered(&hosts, 1, "web");
        assert!(!found.contains(&"192.0.2.1:8080".to_owned()), "{found:?}");
        found.contains(&address).then_some(())
    });
    let group = ["front", "side", "back"].map(|name| expect_elsewhere(&hosts, 0, name));
    assert_eq!(group, [group[0]; 3]);
    docker.ok(&["exec", "side", "ping", "-c", "1", "api"]);
    expect_why(&hosts, 1, "db", "it waits for host host0: volume data");
    let words = [
        "; waits for host host0: volume data)",
        ": reschedule:no)",
        ": no restart policy)",
        "web Up ",
    ];
    let rows = expect_listed(&docker, &["--format", "{{.Names}} {{.Status}}"], &words);
    assert_eq!(rows.lines().count(), 8, "each once: {rows}");
    assert!(docker.run(&["rm", "unwanted"]).stderr.contains("rm -f"));
    docker.ok(&["rm", "-f", "unwanted"]);
    assert_eq!(
        sleeper(&docker, "lost", "-v data:/data").code,
        125,
        "no second volume of that name"
    );

    expect_return(&mut hosts, at);
}

/// The lost host comes back before it reaches the others: only what cannot have moved starts. `web` has moved to the host `at`.
fn expect_return(hosts: &mut Hosts, at: u8) {
    let docker = door(hosts, 1);
    hosts.begin(0, "host0");
    until("the containers that are bound", PATIENCE, || {
        (running_on(hosts, 0).len() >= 3).then_some(())
    });
    assert_eq!(running_on(hosts, 0), ["db", "pinned", "unwanted"]);
    hosts.lan.heal();
    until("the end of what was replaced", PATIENCE, || {
        let names = hosts.docker(0)[0].ok(&["ps", "-a", "--format", "{{.Names}}"]);
        let networks = hosts.docker(0)[0].ok(&["network", "ls", "-q", "--filter", "type=custom"]);
        (names.lines().count() == 4 && networks.is_empty()).then_some(())
    });
    assert_eq!(running_on(hosts, 0), ["db", "pinned"]);
    expect_listed(
        &docker,
        &["-a", "--format", "{{.Names}} {{.Status}}"],
        &["job Exited"],
    );
    assert_eq!(
        (host_of(&docker, "web"), registered(hosts, 1, "web").len()),
        (at, 2)
    );
}

/// coreos/fleet#1289: a new leader stopped everything. moby/moby#32416: a moment without a network ended a service for good.
/// moby/moby#39028: after a split, a task that was replaced ran on.
#[test]
fn a_cut_off_host_runs_on_and_then_stops_what_was_replaced() {
    let hosts = cluster(0);
    let (inside, outside) = (door(&hosts, 0), door(&hosts, 1));
    sleeper(&inside, "web", "--restart always -p 8080:80").ok();
    sleeper(
        &inside,
        "stuck",
        "--restart always -p 8081:80 -e constraint:node==host0",
    )
    .ok();
    open_all(&hosts);
    sleeper(&inside, "other", "--restart always -e constraint:node!=host0").ok();
    expect_standby(&hosts, "web");
    let before = ["stuck", "other"].map(|name| started_at(&inside, name));
    // This host leads the store, and schedules.
    hosts.lan.isolate(0);
    let refused = sleeper(&inside, "new", "");
    assert!(
        refused.stderr.contains("it needs host1 or host2 back"),
        "{refused:?}"
    );
    sleeper(&outside, "meanwhile", "").ok();
    let at = expect_elsewhere(&hosts, 0, "web");
    expect_why(
        &hosts,
        1,
        "stuck",
        "waits: no host fits: node==host0: not host1, host2; answers: not host0",
    );
    assert_eq!(running_on(&hosts, 0), ["stuck", "web"], "silence stops nothing");
    hosts.lan.heal();
    let address = [format!("192.0.2.{}:8080", at + 1)];
    until("the host that was cut off", PATIENCE, || {
        let found = registered(&hosts, 1, "web");
        assert!(
            found.is_empty() || found == address,
            "the old copy is registered: {found:?}"
        );
        (running_on(&hosts, 0) == ["stuck"] && found == address && !registered(&hosts, 1, "stuck").is_empty())
            .then_some(())
    });
    assert_eq!(["stuck", "other"].map(|name| started_at(&inside, name)), before);
}

#[test]
fn a_drain_does_not_call_a_host_empty_that_is_cut_off() {
    let hosts = cluster(2);
    sleeper(&door(&hosts, 0), "web", "--restart always").ok();
    open_all(&hosts);
    expect_standby(&hosts, "web");
    hosts.lan.isolate(2);
    expect_elsewhere(&hosts, 2, "web");
    let drained = hosts.berth(0, &["drain", "host2"]);
    drained.refused("may still run containers");
    assert_eq!(running_on(&hosts, 2), ["web"]);
}

/// A backup knows nothing of younger containers, and knows of some that were removed since.
#[test]
fn a_restored_store_and_an_upgrade_stop_nothing() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let docker = door(&hosts, 0);
    let mut restart_with = |from: &str, to: &str| {
        assert!(hosts.process(0).stop().success());
        drop(std::fs::remove_dir_all(hosts.path(0, to)));
        run(
            Command::new("cp")
                .arg("-a")
                .arg(hosts.path(0, from))
                .arg(hosts.path(0, to)),
            PATIENCE,
        )
        .ok();
        hosts.begin(0, "host0");
    };
    sleeper(&docker, "old", "--restart always").ok();
    sleeper(&docker, "removed", "--restart always").ok();
    restart_with("data/store", "backup");
    docker.ok(&["rm", "-f", "removed"]);
    sleeper(&docker, "young", "--restart always -p 8080:80").ok();
    let before = ["old", "young"].map(|name| started_at(&docker, name));
    restart_with("backup", "data/store");
    expect_why(&hosts, 0, "young", "its host had it when the store did not");
    until("young's address", PATIENCE, || {
        (registered(&hosts, 0, "young") == ["192.0.2.1:8080"]).then_some(())
    });
    assert_eq!(running_on(&hosts, 0), ["old", "young"]);
    assert_eq!(["old", "young"].map(|name| started_at(&docker, name)), before);
    sleeper(&docker, "removed", "").ok();
}

/// The time from the loss of a host until its container runs and is registered elsewhere.
#[test]
fn containers_run_elsewhere_within_seconds() {
    let mut hosts = cluster(0);
    sleeper(&door(&hosts, 0), "web", "--restart always -p 8080:80").ok();
    open_all(&hosts);
    let (mut at, mut times) = (0, Vec::new());
    for _ in 0..rounds(1, 50) {
        expect_standby(&hosts, "web");
        let (lost, begun) = (at, Instant::now());
        hosts.power_off(lost);
        at = until("web's new address", PATIENCE, || {
            let found = registered(&hosts, (lost + 1) % 3, "web");
            (0..3).find(|at| *at != lost && found == [format!("192.0.2.{}:8080", at + 1)])
        });
        times.push(begun.elapsed());
        assert_eq!(running_on(&hosts, at), ["web"]);
        hosts.lan.heal();
        hosts.begin(lost, &format!("host{lost}"));
        until("the end of the old copy", PATIENCE, || {
            assert_eq!(running_on(&hosts, lost), [""; 0], "the old copy has started");
            hosts.docker(lost)[0].ok(&["ps", "-aq"]).is_empty().then_some(())
        });
    }
    times.sort();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{} losses: median {median:?}, worst {worst:?}", times.len());
    // One loss beside other tests says nothing of a median.
    let limits = rounds(
        (PATIENCE, PATIENCE),
        (Duration::from_secs(10), Duration::from_secs(15)),
    );
    assert!(median <= limits.0 && worst <= limits.1, "{times:?}");
}
