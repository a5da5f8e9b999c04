//! Finding a service's tasks by name, and reading their logs.

use berth_harness::Process;
use nix::sys::signal::Signal;

use super::*;
use crate::network::sockets::Namespace;

fn namespace_of(task: &Task) -> Namespace {
    Namespace::of_process(&task.id, task.pid).unwrap()
}

#[test]
fn names_and_registrations_have_only_healthy_tasks() {
    let cluster = Fixture::start_berth();
    cluster.swarm.build_app("web:1", "one");
    cluster.docker("network create -d overlay red").ok();
    let clients = cluster.run_service("client", 1, &format!("--network red --endpoint-mode dnsrr {IDLE}"));
    let client = namespace_of(&clients[0]);
    expect_eq(|| client.resolve("client"), [client.address]);

    let check = "--health-cmd 'cat /tmp/ready' --health-interval 300ms --health-retries 1000";
    cluster
        .create(
            "web",
            &format!("--replicas 2 --network name=red,alias=www {check} web:1"),
        )
        .ok();
    let tasks = cluster.expect_tasks("web", |tasks| {
        tasks.len() == 2 && tasks.iter().all(|task| task.state == "starting")
    });
    let mut healthy = Vec::new();
    for task in &tasks {
        cluster
            .docker_on(task.host.unwrap(), &format!("exec {} touch /tmp/ready", task.container))
            .ok();
        healthy.push(namespace_of(task).address);
        healthy.sort();
        for name in ["tasks.web", "web.berth"] {
            expect_eq(|| client.resolve(name), healthy.as_slice());
        }
        let addresses: BTreeSet<String> = healthy.iter().map(|address| format!("{address}:80")).collect();
        assert_eq!(cluster.expect_registered("web", healthy.len()), addresses);
    }
    assert!(registered_addresses(cluster.hosts(), 0, &format!("web.1.{}", tasks[0].id)).is_empty());
    assert_prints(&cluster.hosts().run_berth(0, &["lookup", "web"]), 0, &[":80"]);

    let service = cluster.inspect("web");
    let (address, _) = service["Endpoint"]["VirtualIPs"][0]["Addr"]
        .as_str()
        .unwrap()
        .split_once('/')
        .unwrap();
    let address: std::net::Ipv4Addr = address.parse().unwrap();
    for name in ["web", "www"] {
        expect_eq(|| client.resolve(name), [address]);
    }
    cluster.docker("service rm web").ok();
    cluster.expect_registered("web", 0);
    expect_that(|| client.resolve("web"), Vec::is_empty);
}

#[test]
fn logs_merge_all_tasks_follow_new_ones_and_name_a_silent_host() {
    let mut cluster = Fixture::start();
    let arguments =
        "-e SLOT={{.Task.Slot}} --stop-signal KILL app sh -c 'echo out$SLOT; echo err$SLOT >&2; sleep 10000'";
    let tasks = cluster.run_service("web", 3, &format!("--replicas 3 {arguments}"));
    assert_eq!(hosts_of(&tasks), [0, 1, 2]);
    cluster.expect_lines("service logs --raw web", &["out1", "out2", "out3"]);
    expect_eq(
        || sorted_lines(&cluster.docker("service logs --raw web").stderr),
        ["err1", "err2", "err3"],
    );
    cluster.expect_lines(&format!("service logs --raw {}", tasks[1].id), &["out2"]);
    let prefix = format!("web.1.{}@host{}", tasks[0].id, tasks[0].host.unwrap());
    assert_prints(
        &cluster.docker("service logs -t --no-trunc web"),
        0,
        &[&prefix, "| out1"],
    );

    let mut command = cluster.swarm.docker(1).command(&["service", "logs", "-f", "web"]);
    let mut follower = Process::start(&mut command, &cluster.swarm.path(1, "followed"));
    expect_eq(|| follower.output().matches("| out").count(), 3);
    cluster.docker("service scale -d web=4").ok();
    expect_that(|| follower.output(), |output| output.contains("| out4"));
    if cluster.is_berth() {
        // moby/moby#38640: the command hung while a host did not respond.
        cluster.swarm.hosts().process(2).signal(Signal::SIGSTOP);
        let logs = cluster.docker("service logs web");
        cluster.swarm.hosts().process(2).signal(Signal::SIGCONT);
        logs.assert_fails("host2");
        assert_prints(&logs, 1, &["@host0", "@host1"]);

        crate::put_key(cluster.hosts(), 0, "resumed", "yes");
        cluster.docker("service rm web").ok();
        follower.wait(TIMEOUT);
    }
}
