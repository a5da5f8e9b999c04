//! No prune takes what a service owns, and Berth removes its own old images.

use berth_harness::request_unix;

use super::*;

/// Prunes named volumes too, as this API version does. Returns the status of each prune.
fn prune(cluster: &Fixture, index: u8) -> [u16; 4] {
    let all_images = format!("?filters={}", percent_encode(r#"{"dangling":["false"]}"#));
    let socket = cluster.swarm.socket(index);
    [
        ("containers", ""),
        ("networks", ""),
        ("volumes", ""),
        ("images", all_images.as_str()),
    ]
    .map(|(kind, query)| {
        let target = format!("/v1.41/{kind}/prune{query}");
        request_unix(&socket, "POST", &target, &[], b"").map_or(0, |response| response.status)
    })
}

fn listed(cluster: &Fixture, index: u8, line: &str) -> String {
    sorted_lines(cluster.docker_on(index, line).ok()).join(" ")
}

fn tags(cluster: &Fixture, index: u8) -> String {
    listed(cluster, index, "images --format {{.Tag}} web")
}

#[test]
fn stopped_service_keeps_its_resources_with_and_without_a_cluster() {
    let mut cluster = Fixture::start_berth();
    for tag in ["web:1", "web:2", "web:unused"] {
        cluster.swarm.build_app(tag, tag);
    }
    for volume in ["old", "data-1", "data-7", "unused"] {
        cluster.docker(&format!("volume create {volume}")).ok();
    }
    cluster.docker("network create -d overlay back").ok();
    cluster
        .create("db", "--replicas 0 --network back --mount src=old,dst=/data web:1")
        .ok();
    let changes = "-d --image web:2 --network-rm back --mount-add src=data-{{.Task.Slot}},dst=/data";
    cluster.update("db", changes).ok();
    assert_eq!(listed(&cluster, 0, "volume ls -qf dangling=true"), "unused");
    expect_eq(|| prune(&cluster, 0), [200; 4]);
    cluster.docker("network inspect back").ok();
    for line in ["volume rm old", "volume rm data-7"] {
        cluster.docker(line).assert_fails("is in use by service db");
    }
    for line in ["tag web:1 web:alias", "rmi web:alias", "volume rm -f data-1"] {
        cluster.docker(line).ok();
    }
    let assert_kept = |cluster: &Fixture| {
        assert_eq!(listed(cluster, 0, "volume ls -q"), "data-7 old");
        assert_eq!(tags(cluster, 0), "1 2");
    };
    assert_kept(&cluster);

    // The isolated host does not learn of this service.
    expect_eq(|| listed(&cluster, 2, "service ls --format {{.Name}}"), "db");
    cluster.docker_on(2, "volume create late").ok();
    cluster.swarm.lan().isolate(2);
    crate::wait_until_host_is_lost(cluster.hosts(), 0, 2);
    cluster
        .create("late", "--replicas 0 --mount src=late,dst=/data web:2")
        .ok();
    cluster
        .docker_on(2, "volume rm late")
        .assert_fails("a service may need volume late");

    for index in 0..3 {
        cluster.swarm.power_off(index);
    }
    cluster.swarm.hosts().start_host(0, "host0");
    cluster
        .docker("image prune -af")
        .assert_fails("no image was pruned, since a service may need image");
    cluster
        .docker("volume rm old")
        .assert_fails("a service may need volume old");
    cluster.docker("volume create").ok();
    cluster.docker("volume prune -f").ok();
    assert_kept(&cluster);

    cluster.hosts().run_berth(0, &["leave", "--force"]).ok();
    cluster.docker("volume create unused").ok();
    expect_eq(|| prune(&cluster, 0), [200; 4]);
    assert_kept(&cluster);
    cluster.docker("volume rm old").ok();
}

#[test]
fn superseded_copies_are_removed_unless_a_user_has_tagged_them() {
    let cluster = Fixture::start_berth();
    for tag in ["web:1", "web:2", "web:3", "web:4"] {
        cluster.swarm.build_app(tag, tag);
    }
    let flags = "--constraint node.hostname==host1 --stop-signal KILL --no-healthcheck --entrypoint sh";
    cluster.run_service(
        "web",
        1,
        &format!("{flags} web:1 -c 'cat /www/index.html; echo; sleep 10000'"),
    );
    cluster.docker_on(1, "tag web:1 web:mine").ok();
    for version in 2..=4 {
        cluster.update("web", &format!("--image web:{version}")).ok();
        cluster.expect_update_state("web", "completed");
    }
    expect_eq(|| tags(&cluster, 1), "1 3 4 mine");
    assert_eq!(tags(&cluster, 0), "1 2 3 4");
    cluster.expect_lines("service logs --raw web", &["web:1", "web:2", "web:3", "web:4"]);
}

#[test]
fn cluster_without_services_prunes_after_a_restart_without_quorum() {
    let mut hosts = crate::start_cluster(3);
    expect_eq(|| hosts.path(2, "data/cluster/last-known.json").exists(), true);
    hosts.power_off(2);
    hosts.start_host(2, "host2");
    hosts.run_berth(2, &["volume", "create", "unused"]).ok();
    hosts.run_berth(2, &["volume", "prune", "-af"]).ok();
    assert_eq!(hosts.run_berth(2, &["volume", "ls", "-q"]).ok(), "");
}
