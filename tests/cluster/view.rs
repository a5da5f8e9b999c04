//! The cluster socket presents a single view of the containers on all hosts.

use berth_harness::{Hosts, is_full_run, need_root, short_or_full, until};

use crate::{TIMEOUT, berth, expect_key, put_key, store_request};

#[test]
fn containers_are_reached_from_every_host() {
    need_root();
    let berth = berth().with_env("BERTH_LOG", "info,berth_cluster::cluster=debug");
    let hosts = Hosts::start(&berth, 3);
    let script = "echo begun; trap 'echo asked; exit 3' TERM; while :; do sleep 0.1; done";
    for host_index in 0..3 {
        let name = format!("web{host_index}");
        let args = ["run", "-d", "--name", &name, "-p", "8080:80", "app", "sh", "-c", script];
        hosts.docker(host_index)[0].ok(&args);
    }
    let started_at = |host_index: u8| {
        hosts.docker(host_index)[0].ok(&["inspect", "-f", "{{.State.StartedAt}}", &format!("web{host_index}")])
    };
    let before: Vec<String> = (0..3).map(started_at).collect();
    hosts.join_all();
    // A join that waits out the store's startup timeout succeeds too, so only the log shows it.
    for host_index in 0..3 {
        let log = hosts.log(host_index);
        assert!(log.contains("waited for this host's lease is_ready=true"), "{log}");
    }

    assert_eq!(
        (0..3).map(started_at).collect::<Vec<_>>(),
        before,
        "containers keep running"
    );
    for host_index in 0..3 {
        // Each host tests a different Docker CLI version; a full run tests all versions on every host.
        let clients = hosts.cluster_docker_clis(host_index);
        let client_index = usize::from(host_index) % clients.len();
        for docker in short_or_full(&clients[client_index..=client_index], &clients[..]) {
            until("all containers", TIMEOUT, || {
                let names = docker.ok(&["ps", "--format", "{{.Names}} {{.Ports}}"]);
                (names.lines().count() == 3 && names.contains("192.0.2.2:8080->80/tcp")).then_some(())
            });
            for other in 0..3 {
                let name = format!("web{other}");
                assert!(docker.ok(&["logs", &name]).starts_with("begun"));
                assert_eq!(docker.ok(&["exec", &name, "echo", "here"]), "here");
                assert_eq!(docker.run(&["exec", &name, "sh", "-c", "exit 7"]).code, 7);
                let host = docker.ok(&["inspect", "-f", "{{.Node.Name}}", &name]);
                assert_eq!(host, format!("host{other}"));
                // `docker stats` takes seconds, so a short run checks only one container per host.
                if is_full_run() || other == (host_index + 1) % 3 {
                    assert!(docker.ok(&["stats", "--no-stream", &name]).contains(&name));
                }
                assert!(docker.ok(&["top", &name]).contains("sleep"));
            }
            let file = hosts.path(host_index, "copied");
            let file = file.to_string_lossy();
            docker.ok(&["cp", "web2:/etc/passwd", &file]);
            docker.ok(&["cp", &file, "web0:/tmp/there"]);
            assert!(docker.ok(&["exec", "web0", "cat", "/tmp/there"]).contains("root"));
        }
    }
    let remote = &hosts.cluster_docker_clis(0)[0];
    remote.ok(&["stop", "web2"]);
    assert!(
        remote.ok(&["logs", "web2"]).contains("asked"),
        "the container exited gracefully"
    );
    // Poll, because the Docker CLI rounds `--until` down to a whole second, which can exclude the newest events.
    until("the stop event", TIMEOUT, || {
        let args = ["events", "--since", "1m", "--until", "0s", "--filter", "container=web2"];
        let events = remote.ok(&args);
        (events.contains("container stop") && events.contains("node.name=host2")).then_some(())
    });
    remote.ok(&["rm", "web2"]);
    assert!(
        !hosts.docker(2)[0]
            .ok(&["ps", "-a", "--format", "{{.Names}}"])
            .contains("web2")
    );
    assert_eq!(remote.run(&["logs", "web2"]).code, 1);
    let info = remote.ok(&["info"]);
    assert!(info.contains("Nodes: 3") && info.contains("CPUs: 6"), "{info}");
}

#[test]
fn container_names_are_unique_at_the_cluster_socket() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let (one, other) = (&hosts.cluster_docker_clis(0)[0], &hosts.cluster_docker_clis(1)[0]);
    crate::run_sleep_container(one, "web", "-e constraint:node==host0").ok();
    let sleeper = |docker: &berth_harness::DockerCli, name| crate::run_sleep_container(docker, name, "");
    let refused = sleeper(other, "web");
    assert!(
        refused.code == 125 && refused.stderr.contains("already in use"),
        "{refused:?}"
    );
    sleeper(other, "other").ok();
    for docker in [one, other] {
        let refused = docker.run(&["rename", "other", "web"]);
        assert!(refused.stderr.contains("already in use"), "{refused:?}");
    }
    one.ok(&["rename", "other", "free"]);
    other.ok(&["rm", "-f", "free"]);
    // A host's local socket still accepts a container name that is in use on another host. Other hosts see
    // that container as `NAME.HOST`.
    sleeper(&hosts.docker(1)[0], "web").ok();
    until("both names", TIMEOUT, || {
        let names = one.ok(&["ps", "--format", "{{.Names}}"]);
        (names.lines().count() == 2 && names.contains("web.host1")).then_some(())
    });
    let host = |docker: &berth_harness::DockerCli, name| docker.ok(&["inspect", "-f", "{{.Node.Name}}", name]);
    assert_eq!(
        (host(one, "web").as_str(), host(one, "web.host1").as_str()),
        ("host0", "host1")
    );
    assert_eq!(host(other, "web"), "host1");
    // Containers that share a network are placed on the same host, whichever host receives the request.
    hosts.docker(0)[0].ok(&["network", "create", "project"]);
    other.ok(&[
        "run",
        "-d",
        "--name",
        "db",
        "--network",
        "project",
        "app",
        "sleep",
        "1000",
    ]);
    assert_eq!(host(other, "db"), "host0");
    other.ok(&["run", "--rm", "--network", "container:db", "app", "true"]);
    let refused = other.run(&["container", "prune", "-f"]);
    assert!(refused.stderr.contains("--filter node=NAME"), "{refused:?}");
    hosts.docker(0)[0].ok(&["create", "--name", "idle", "app", "true"]);
    other.ok(&["container", "prune", "-f", "--filter", "node=host0"]);
    assert!(
        !hosts.docker(0)[0]
            .ok(&["ps", "-a", "--format", "{{.Names}}"])
            .contains("idle")
    );
}

#[test]
fn every_host_serves_the_cluster_keyspace() {
    need_root();
    let hosts = Hosts::start(&berth(), 4);
    put_key(&hosts, 0, "first", "kept");
    hosts.join_all();
    for host_index in 0..4 {
        expect_key(&hosts, host_index, "first", "kept");
        put_key(&hosts, host_index, &format!("of{host_index}"), "x");
        expect_key(&hosts, 3 - host_index, &format!("of{host_index}"), "x");
    }
    let members = store_request(&hosts, 3, "GET", "/v2/members", "").unwrap();
    assert_eq!(
        members["members"].as_array().unwrap().len(),
        3,
        "the fourth host is a gateway"
    );
    for (method, target) in [
        ("GET", "/v2/keys/_berth/cluster/hosts"),
        ("PUT", "/v2/keys/_berth/cluster/hosts/x"),
        ("DELETE", "/v2/keys/_berth?recursive=true"),
    ] {
        for host_index in [0, 3] {
            assert_eq!(
                store_request(&hosts, host_index, method, target, "value=x"),
                None,
                "{method} {target}"
            );
        }
    }
    // A service on another host is registered with that host's address and published port.
    hosts.docker(3)[0].ok(&["run", "-d", "--name", "web", "-p", "8000:80", "app", "sleep", "1000"]);
    expect_key(&hosts, 0, "services/web/80-tcp", "192.0.2.4:8000");
}

#[test]
fn active_cluster_socket_keeps_connections_to_other_hosts_open() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    // In `/proc/net/tcp`, `:0949 01` means remote port 2377, state ESTABLISHED.
    let is_connected = || {
        let lines = hosts
            .lan
            .on_host(0, || std::fs::read_to_string("/proc/thread-self/net/tcp"));
        lines.unwrap().contains(":0949 01 ")
    };
    assert!(!is_connected());
    // `docker version` is handled locally, without contacting the other host.
    hosts.cluster_docker_clis(0)[0].ok(&["version"]);
    until("a connection with the other host", TIMEOUT, || {
        is_connected().then_some(())
    });
}

#[test]
fn filters_of_a_list_work_across_hosts() {
    let hosts = crate::start_cluster(2);
    let docker = crate::cluster_docker_cli(&hosts, 0);
    for (name, host_index) in [("first", 0), ("second", 1), ("third", 0), ("fourth", 1)] {
        let constraint = format!("constraint:node==host{host_index}");
        docker.ok(&["create", "--name", name, "-e", &constraint, "app", "true"]);
    }
    let list = |flags: &str| {
        let arguments: Vec<&str> = ["ps", "-a", "--format={{.Names}}"]
            .into_iter()
            .chain(flags.split(' '))
            .collect();
        let mut names: Vec<String> = docker.ok(&arguments).lines().map(str::to_owned).collect();
        names.sort();
        names
    };
    assert_eq!(list("-f label=berth.host=host1"), ["fourth", "second"]);
    assert_eq!(list("-f since=first -f before=fourth"), ["second", "third"]);
    assert_eq!(list("-n 1 -f before=second"), ["first"]);
    assert!(docker.run(&["ps", "-f", "since=missing"]).stderr.contains("missing"));
}
