//! The size of what a change writes to the store, and what hosts still know from it.

use super::*;
use crate::projects::upgrade::{Documents, expect_split_layout, read_documents};

/// Waits until `is_done` accepts the documents, and checks the size of those that differ from `before`.
#[track_caller]
fn expect_small_change(cluster: &Fixture, before: &Documents, is_done: impl Fn(&Documents) -> bool) -> Documents {
    let after = expect_that(|| read_documents(cluster.hosts()), |all| is_done(all));
    let mut changed = after.clone();
    changed.retain(|key, document| before.get(key) != Some(&*document));
    let bytes: usize = changed.values().map(|(_, value)| value.len()).sum();
    assert!(changed.len() <= 25 && bytes < 10_000, "{changed:#?}");
    after
}

fn count_parts(documents: &Documents, text: &str) -> usize {
    let parts = documents.iter().filter(|(key, _)| key.contains("/parts/"));
    parts.filter(|(_, (_, value))| value.contains(text)).count()
}

#[test]
fn changes_write_little_and_a_silent_host_keeps_its_details() {
    let mut cluster = Fixture::start_berth();
    cluster.docker("network create -d overlay red").ok();
    let label = format!("monitors={}", "{}".repeat(10_000));
    let flags = "--replicas 6 --network red --constraint node.hostname==host2 --container-label tier=front";
    let tasks = cluster.run_service("web", 6, &format!("{flags} --container-label {label} {IDLE}"));
    expect_split_layout(cluster.hosts());
    let is_settled = |all: &Documents| {
        count_parts(all, r#""State":"running""#) == 6 && count_parts(all, r#""is_endpoint":true"#) == 6
    };
    let mut stored = expect_that(|| read_documents(cluster.hosts()), |all| is_settled(all));
    assert_eq!(count_parts(&stored, "monitors"), 0);

    cluster.kill(&tasks[0]);
    stored = expect_small_change(&cluster, &stored, |all| {
        is_settled(all) && count_parts(all, r#""State":"exited""#) == 1
    });
    for (command, text, count) in [
        ("volume create first", "first", 1),
        ("network create second", "second", 1),
        ("tag app third", "third", 1),
        ("create --name fourth app true", "fourth", 1),
        ("rename fourth fifth", "fifth", 1),
        ("rm fifth", "fifth", 0),
        ("volume rm first", "first", 0),
    ] {
        cluster.docker_on(2, command).ok();
        stored = expect_small_change(&cluster, &stored, |all| count_parts(all, text) == count);
    }

    let docker = crate::cluster_docker_cli(cluster.hosts(), 0);
    fixture::run_line(&docker, "create --name near -e affinity:tier==front app true").ok();
    assert_eq!(crate::container_host_index(&docker, "near"), 2);
    docker.ok(&["rm", "near"]);
    assert!(cluster.swarm.hosts().process(2).stop().success());
    let list = "ps -q -f label=monitors -f label=com.docker.swarm.service.name=web -f network=red";
    expect_eq(|| fixture::run_line(&docker, list).stdout.lines().count(), 6);

    cluster.hosts().run_berth(0, &["hosts", "rm", "--force", "host2"]).ok();
    expect_eq(|| count_parts(&read_documents(cluster.hosts()), r#""State""#), 0);
}
