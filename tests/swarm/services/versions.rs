//! A cluster never has both services and a host that is too old for them.

use berth_harness::{Hosts, Project, Swarm, is_full_run, need_root, report_skip};

use super::*;
use crate::join::cluster_key_request;
use crate::rolling_upgrade::{RELEASE_COMMIT, SERVICES_V1_COMMIT, STACKS_COMMIT, build_commit};
use crate::{berth, fetch_json_list, start_cluster};

const CREATE_JOB: &str = "service create -q --no-resolve-image --name job --mode global-job app true";

fn host_config(hosts: &Hosts, index: u8) -> Value {
    serde_json::from_slice(&std::fs::read(hosts.path(index, "data/cluster/host.json")).unwrap()).unwrap()
}

/// A host's attributes, as the first host sees them.
fn host_attributes(hosts: &Hosts, index: u8) -> Value {
    fetch_json_list(hosts, 0, "/berth/hosts")[usize::from(index)]["host"]["facts"].clone()
}

/// Runs `check` while `host1` is stopped and has the record of a version without `attribute`.
fn with_older_host(cluster: &mut Fixture, attribute: &str, check: impl FnOnce(&Fixture)) {
    assert!(cluster.swarm.hosts().process(1).stop().success());
    let hosts = cluster.hosts();
    let key = format!("hosts/{}", host_config(hosts, 1)["id"].as_str().unwrap());
    let stored = cluster_key_request(hosts, "GET", &key, "").json();
    let mut record: Value = serde_json::from_str(stored["node"]["value"].as_str().unwrap()).unwrap();
    record["facts"].as_object_mut().unwrap().remove(attribute).unwrap();
    let form = format!("value={}", percent_encode(&record.to_string()));
    cluster_key_request(hosts, "PUT", &key, &form);
    expect_eq(|| host_attributes(hosts, 1), record["facts"].clone());
    check(cluster);
    cluster.swarm.hosts().start_host(1, "host1");
    expect_that(
        || host_attributes(cluster.hosts(), 1),
        |attributes| attributes[attribute].is_string(),
    );
}

/// The format of `host.json` on the first two hosts.
fn formats(cluster: &Fixture) -> [u64; 2] {
    [0, 1].map(|index| host_config(cluster.hosts(), index)["format"].as_u64().unwrap())
}

/// Restarts a host with the binary that [`Hosts::set_binary`] has chosen.
fn upgrade(hosts: &mut Hosts, index: u8) {
    assert!(hosts.process(index).stop().success());
    hosts.start_host(index, &format!("host{index}"));
}

/// Checks that each feature that needs the attribute `services-v2` is rejected because of `host1`.
fn assert_later_features_are_rejected(cluster: &Fixture) {
    let create = |flags: &str| cluster.create("later", &format!("{flags} {IDLE}"));
    let file = "services: {web: {image: app, command: sleep 10000, deploy: {replicas: 2}}}";
    for (feature, output) in [
        ("a job", cluster.docker(CREATE_JOB)),
        (
            "berth.options",
            create(r#"--container-label berth.options={"ShmSize":1048576}"#),
        ),
        (
            "berth.volumes",
            create("-l berth.volumes=data --mount src=data,dst=/data"),
        ),
        (
            "a placement preference",
            create("--placement-pref spread=node.labels.zone"),
        ),
        (
            "a Compose stack",
            Project::new(cluster.hosts(), "shop", file).compose("up -d"),
        ),
        ("moving volumes", crate::volumes::drain(cluster.hosts(), 0)),
    ] {
        output.assert_fails(&format!(
            "{feature} needs a newer berth on every host: upgrade or remove host1"
        ));
    }
}

#[test]
fn first_service_needs_support_on_every_host_and_then_prevents_a_downgrade() {
    let mut cluster = Fixture::new(Swarm::berth(start_cluster(2)));
    with_older_host(&mut cluster, "services", |cluster| {
        cluster.create("web", IDLE).assert_fails("host1");
        for kind in ["secret", "config"] {
            cluster.create_data(kind, "first", "data").assert_fails("host1");
        }
    });
    assert_eq!(formats(&cluster), [1, 1]);
    cluster.create_data("secret", "first", "data").ok();
    expect_eq(|| formats(&cluster), [2_u64, 2]);

    with_older_host(&mut cluster, "services-v2", assert_later_features_are_rejected);
    assert_eq!(formats(&cluster), [2, 2]);
    cluster.docker(CREATE_JOB).ok();
    // With the first service, the hosts also split their documents.
    expect_eq(|| formats(&cluster), [5_u64, 5]);
    assert_eq!(
        cluster_key_request(cluster.hosts(), "GET", "service-guard-v2", "").status,
        200
    );

    let mount = "--mount type=image,src=app,dst=/files";
    let docker = crate::cluster_docker_cli(cluster.hosts(), 0);
    with_older_host(&mut cluster, "projects", |cluster| {
        let message = "an image mount needs a newer berth on every host: upgrade or remove host1";
        cluster.create("web", &format!("{mount} {IDLE}")).assert_fails(message);
        crate::run_sleep_container(&docker, "placed", mount).assert_fails(message);
    });
    crate::run_sleep_container(&docker, "placed", mount).ok();
    expect_eq(|| formats(&cluster), [6_u64, 6]);
}

#[test]
fn version_without_jobs_runs_services_and_cannot_join_after_the_first_job() {
    if !is_full_run() {
        return report_skip("a host of the first version with services, without BERTH_TEST_FULL=1");
    }
    need_root();
    let mut hosts = Hosts::start(&build_commit(SERVICES_V1_COMMIT), 3);
    hosts.set_binary(&berth());
    upgrade(&mut hosts, 0);
    let token = hosts.run_berth(0, &["up"]);
    hosts.run_berth(1, &["join", token.ok()]).ok();
    crate::network::expect_published_paths(&hosts, 2);
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    let agents = cluster.run_service("agent", 2, &format!("--mode global {IDLE}"));
    assert_later_features_are_rejected(&cluster);

    upgrade(cluster.swarm.hosts(), 1);
    expect_that(
        || host_attributes(cluster.hosts(), 1),
        |attributes| attributes["services-v2"].is_string(),
    );
    cluster.docker(CREATE_JOB).ok();
    cluster.expect_kept("agent", &agents);
    cluster
        .hosts()
        .run_berth(2, &["join", token.ok()])
        .assert_fails("cannot run the cluster's services");
    upgrade(cluster.swarm.hosts(), 2);
    cluster.hosts().run_berth(2, &["join", token.ok()]).ok();
    cluster.expect_tasks("job", |tasks| {
        tasks.len() == 3 && tasks.iter().all(|task| task.state == "complete")
    });
}

#[test]
fn released_version_cannot_join_a_cluster_with_services() {
    if !is_full_run() {
        return report_skip("a host of the released version, without BERTH_TEST_FULL=1");
    }
    need_root();
    let mut hosts = Hosts::start(&build_commit(RELEASE_COMMIT), 2);
    hosts.set_binary(&berth());
    upgrade(&mut hosts, 0);
    let token = hosts.run_berth(0, &["up"]);
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    cluster.run_service("agent", 1, &format!("--mode global {IDLE}"));

    cluster
        .hosts()
        .run_berth(1, &["join", token.ok()])
        .assert_fails("services");
    upgrade(cluster.swarm.hosts(), 1);
    cluster.hosts().run_berth(1, &["join", token.ok()]).ok();
    cluster.expect_running("agent", 2);
}

#[test]
fn newer_host_protects_what_services_have_on_an_older_one() {
    if !is_full_run() {
        return report_skip("a host of the first version with stacks, without BERTH_TEST_FULL=1");
    }
    need_root();
    let mut hosts = Hosts::start(&build_commit(STACKS_COMMIT), 2);
    hosts.set_binary(&berth());
    upgrade(&mut hosts, 0);
    hosts.join_all();
    let cluster = Fixture::new(Swarm::berth(hosts));
    for name in ["data", "unused"] {
        cluster.hosts().run_berth(1, &["volume", "create", name]).ok();
    }
    cluster
        .create("db", &format!("--replicas 0 --mount src=data,dst=/data {IDLE}"))
        .ok();
    let docker = crate::cluster_docker_cli(cluster.hosts(), 0);
    let run = |line: &str| docker.run(&line.split(' ').collect::<Vec<_>>());
    expect_eq(|| run("volume ls -qf dangling=true").stdout, "unused\n");
    for kind in ["volume", "image"] {
        run(&format!("{kind} prune -f --filter node=host1")).assert_fails("host1 has an older berth");
    }
    run("volume rm data").assert_fails("is in use by service db");
    run("volume rm unused").ok();
    run("volume rm -f data").ok();
}
