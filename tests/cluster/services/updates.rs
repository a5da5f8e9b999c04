//! Rolling updates, rollbacks and drains that succeed.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::*;
use crate::join::cluster_key_request;

/// Sends requests to port 8080 of every host while `work` runs. They must get exactly these pages, in sorted
/// order, and no error.
#[track_caller]
pub(crate) fn assert_no_lost_request(cluster: &Fixture, pages: &[&str], work: impl FnOnce() + Send) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut send_requests = || {
        for index in 0..3 {
            *counts.entry(cluster.fetch(index, 8080)).or_default() += 1;
        }
    };
    send_requests();
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        until("the end of the change", 4 * TIMEOUT, || {
            send_requests();
            worker.is_finished().then_some(())
        });
    });
    assert!(
        counts.keys().map(String::as_str).eq(pages.iter().copied()),
        "{counts:?}"
    );
}

#[test]
fn updates_scaling_and_a_drain_lose_no_request() {
    let cluster = Fixture::start_berth();
    cluster.swarm.build_app("web:1", "one");
    cluster.swarm.build_app("web:2", "two");
    cluster.run_service(
        "web",
        2,
        &format!("--detach=false --replicas 2 -p 8080:80 {HEALTH_CHECK} web:1"),
    );
    cluster.expect_page(8080, "one");

    // moby/moby#30321: tasks got requests while they were stopping.
    for (order, image, page) in [("stop-first", "web:2", "two"), ("start-first", "web:1", "one")] {
        assert_no_lost_request(&cluster, &["one", "two"], || {
            cluster
                .update("web", &format!("--update-order {order} --image {image}"))
                .ok();
            cluster.expect_update_state("web", "completed");
        });
        cluster.expect_page(8080, page);
    }
    assert_no_lost_request(&cluster, &["one"], || {
        cluster.docker("service scale web=1").ok();
        let old = cluster.expect_running("web", 1);
        // moby/moby#34139: a drain stopped the only task before it started the next.
        let drain = cluster
            .hosts()
            .run_berth(0, &["drain", &format!("host{}", old[0].host.unwrap())]);
        assert_prints(&drain, 0, &["web.1 moved to"]);
        assert_ne!(cluster.expect_replaced("web", &old)[0].host, old[0].host);
        assert!(!old[0].is_alive());
    });
}

#[test]
fn replaced_task_is_deregistered_and_stops_after_its_last_connection() {
    let cluster = Fixture::start_berth();
    cluster.swarm.build_app("web", "one");
    let arguments = format!("-l berth.drain=5m --update-order start-first -p 8080:80 {HEALTH_CHECK} web");
    let old = cluster.run_service("web", 1, &arguments);
    let old_addresses = cluster.expect_registered("web", 1);
    cluster.expect_page(8080, "one");
    cluster.swarm.build_app("web", "two");
    let address = (cluster.swarm.address(1), 8080_u16);
    let mut connection = cluster
        .swarm
        .lan()
        .run_in_bridge_netns(|| TcpStream::connect(address))
        .unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n").unwrap();

    // moby/moby#31357: a rebuilt tag was not deployed.
    cluster.update("web", "-d --image web").ok();
    cluster.expect_replaced("web", &old);
    cluster.expect_page(8080, "two");
    expect_that(
        || cluster.expect_registered("web", 1),
        |addresses| *addresses != old_addresses,
    );
    keep_asserting(|| assert!(old[0].is_alive()));

    connection.write_all(b"\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("\r\n\r\none"), "{response}");
    drop(connection);
    expect_eq(|| old[0].is_alive(), false);
}

#[test]
fn deploy_takes_the_last_build_before_its_host_has_reported_it() {
    let cluster = Fixture::start_berth();
    let request = |method: &str, key: &str, form: &str| cluster_key_request(cluster.hosts(), method, key, form);
    let reports = expect_that(
        || request("GET", "parts/status", "").json()["node"]["nodes"].take(),
        |reports| reports[2].is_object(),
    );

    // A whole status counts in place of its parts. This one has no images.
    for report in reports.as_array().unwrap() {
        let host = report["key"].as_str().unwrap().rsplit('/').next().unwrap();
        assert_eq!(request("PUT", &format!("status/{host}"), "value={}").status, 201);
    }

    let task = cluster.run_service("web", 1, IDLE).remove(0);
    let running = cluster.docker_on(
        task.host.unwrap(),
        &format!("inspect -f {{{{.Image}}}} {}", task.container),
    );
    // The last host has imported its image last.
    assert_eq!(running.ok(), cluster.docker_on(2, "image inspect -f {{.Id}} app").ok());
}

#[test]
fn update_and_rollback_replace_tasks_only_if_the_template_changes() {
    let cluster = Fixture::start();
    let flags = "--replicas 3 --replicas-max-per-node 1 --rollback-parallelism 0 --hostname one";
    let first = cluster.run_service("web", 3, &format!("{flags} {IDLE}"));
    let assert_hostname = |tasks: &[Task], expected: &str| {
        for task in tasks {
            assert_eq!(task.read("/etc/hostname").trim(), expected);
        }
    };
    cluster
        .update(
            "web",
            "-d --label-add team=shop --constraint-add node.platform.os==linux",
        )
        .ok();
    cluster.expect_kept("web", &first);

    cluster.update("web", "-d --hostname two").ok();
    let version = cluster.inspect("web")["Version"].clone();
    let second = cluster.expect_replaced("web", &first);
    assert_hostname(&second, "two");
    cluster.expect_update_state("web", "completed");
    // moby/swarmkit#1379: progress changed the version, so the next update was out of sequence.
    assert_eq!(cluster.inspect("web")["Version"] == version, cluster.is_berth());

    cluster.docker("service rollback -d web").ok();
    let third = cluster.expect_replaced("web", &second);
    assert_hostname(&third, "one");
    cluster.expect_update_state("web", "rollback_completed");

    cluster.update("web", "-d --force --update-order start-first").ok();
    // moby/moby#40797: the new task waited for ever for its predecessor's host.
    if cluster.is_berth() {
        assert_eq!(hosts_of(&cluster.expect_replaced("web", &third)), [0, 1, 2]);
    } else {
        cluster.expect_tasks("web", |tasks| {
            tasks.iter().any(|task| task.error.contains("max replicas per node"))
        });
    }
}
