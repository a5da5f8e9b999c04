//! Tests the recovery procedures in `docs/operate/`, with three store members and one host that
//! only proxies to the store (a gateway).

use std::collections::BTreeSet;

use berth_harness::{Hosts, until};

use crate::{
    TIMEOUT, cluster_docker_cli, container_host_index, containers_running_on, expect_berth_why_contains, expect_key,
    host_list, put_key, registered_addresses, run_sleep_container, schedule_only_on, start_cluster, store_request,
};

/// Number of leading characters of the `berth join TOKEN` command to compare. They cover part of the token's
/// secret but none of its host addresses.
const JOIN_COMMAND_PREFIX_LEN: usize = 75;

/// Runs a container on a host, and returns its process id.
fn run_container_on_host(hosts: &Hosts, host_index: u8, name: &str) -> String {
    run_sleep_container(
        &cluster_docker_cli(hosts, host_index),
        name,
        &format!("-e constraint:node==host{host_index}"),
    )
    .ok();
    container_pid(hosts, host_index, name)
}

fn container_pid(hosts: &Hosts, host_index: u8, name: &str) -> String {
    hosts.docker(host_index)[0].inspect(name, "/State/Pid")
}

/// Waits until `berth hosts` on host3, which is not a store member, lists `count` hosts, all of them ready.
fn wait_for_ready_hosts(hosts: &Hosts, count: usize) {
    until(&format!("{count} ready hosts"), TIMEOUT, || {
        let rows = host_list(hosts, 3);
        (rows.len() == count && rows.iter().all(|row| row["silent"].is_null())).then_some(())
    });
}

/// Stops the three members, and restores a backup on each.
pub(crate) fn restore_backup_on_members(hosts: &mut Hosts, backup: &str) {
    let members = store_request(hosts, 0, "GET", "/v2/members", "").unwrap();
    let members = members["members"].as_array().unwrap().iter();
    let members: Vec<String> = members
        .map(|member| format!("{}={}", member["name"], member["peerURLs"][0]).replace('"', ""))
        .collect();
    for host_index in 0..3 {
        assert!(hosts.process(host_index).stop().success());
    }
    for host_index in 0..3 {
        let store = hosts.path(host_index, "data/store");
        std::fs::rename(&store, hosts.path(host_index, "data/store.old")).unwrap();
        let flags = [
            format!("--data-dir={}", store.display()),
            format!("--name=host{host_index}"),
            format!("--initial-cluster={}", members.join(",")),
        ];
        let restored = hosts.run_berth(host_index, &["restore", backup, &flags[0], &flags[1], &flags[2]]);
        assert!(restored.ok().ends_with("start berth on all of them"), "{restored:?}");
    }
}

#[test]
fn a_restored_backup_brings_the_keys_back_and_keeps_all_containers() {
    let mut hosts = start_cluster(4);
    let old = run_container_on_host(&hosts, 3, "old");
    // Run one container on a store member (host2) and one on the host that only proxies to the store (host3).
    for (host_index, name) in [(2, "gone"), (3, "also-gone")] {
        schedule_only_on(&hosts, host_index, || {
            run_sleep_container(&cluster_docker_cli(&hosts, host_index), name, "--restart always")
        })
        .ok();
        expect_berth_why_contains(&hosts, 0, name, "keeps its image ready");
    }
    for (name, port) in [("removed", 81), ("kept", 82)] {
        run_sleep_container(&hosts.docker(3)[0], name, &format!("-p {port}:80")).ok();
        until("the container's registration", TIMEOUT, || {
            registered_addresses(&hosts, 0, name).pop()
        });
    }
    put_key(&hosts, 0, "key", "before");
    let backup = hosts.path(0, "backup").display().to_string();
    let secret = |hosts: &Hosts| hosts.join_command(0).ok()[..JOIN_COMMAND_PREFIX_LEN].to_owned();
    let old_secret = secret(&hosts);
    hosts.run_berth(0, &["drain", "host1"]).ok();
    hosts.run_berth(0, &["backup", &backup]).ok();
    put_key(&hosts, 0, "key", "after");
    expect_key(&hosts, 3, "key", "after");
    let new = run_container_on_host(&hosts, 2, "new");
    cluster_docker_cli(&hosts, 0).ok(&["rm", "-f", "gone", "also-gone"]);
    hosts.docker(3)[0].ok(&["rm", "-f", "removed"]);

    restore_backup_on_members(&mut hosts, &backup);
    // After the restore, host2 (a store member) and host3 (a store proxy) come back later than the other hosts.
    hosts.lan.isolate(3);
    (0..2).for_each(|host_index| hosts.start_host(host_index, &format!("host{host_index}")));
    let waits = |host_index: u8| {
        format!("waits for host host{host_index}: it has not confirmed its containers since the store was restored")
    };
    expect_berth_why_contains(&hosts, 0, "gone", &waits(2));
    hosts.start_host(2, "host2");
    // The scheduler is running again and has not moved the container created after the backup.
    expect_berth_why_contains(&hosts, 0, "new", "placed on host2");
    let availability = cluster_docker_cli(&hosts, 0).ok(&["node", "inspect", "-f", "{{.Spec.Availability}}", "host1"]);
    assert_eq!(availability, "pause");
    hosts.run_berth(1, &["drain", "--undo", "host1"]).ok();
    run_container_on_host(&hosts, 1, "meanwhile");
    cluster_docker_cli(&hosts, 1).ok(&["rm", "-f", "meanwhile"]);
    expect_berth_why_contains(&hosts, 0, "also-gone", &waits(3));
    let unknown = cluster_docker_cli(&hosts, 0).run(&["volume", "create", "late"]);
    unknown.assert_fails("host3 may have a volume late");
    hosts
        .run_berth(0, &["drain", "host3"])
        .assert_fails("host3 has not confirmed its containers");
    hosts.lan.heal();

    (0..4).for_each(|host_index| expect_key(&hosts, host_index, "key", "before"));
    put_key(&hosts, 3, "later", "yes");
    wait_for_ready_hosts(&hosts, 4);
    assert_ne!(secret(&hosts), old_secret);
    expect_berth_why_contains(&hosts, 3, "new", "placed on host2");
    let names = cluster_docker_cli(&hosts, 3).ok(&["ps", "-a", "--format", "{{.Names}}"]);
    assert_eq!(BTreeSet::from_iter(names.lines()), ["kept", "new", "old"].into());
    until("accurate registrations", TIMEOUT, || {
        (registered_addresses(&hosts, 0, "removed").is_empty() && registered_addresses(&hosts, 0, "kept").len() == 1)
            .then_some(())
    });
    assert_eq!(
        (container_pid(&hosts, 3, "old"), container_pid(&hosts, 2, "new")),
        (old, new)
    );
    assert!(containers_running_on(&hosts, 0).is_empty() && containers_running_on(&hosts, 1).is_empty());
    run_container_on_host(&hosts, 0, "later");
}

#[test]
fn after_a_lost_majority_the_gateway_and_its_containers_stay_in_the_cluster() {
    let mut hosts = start_cluster(4);
    let kept = run_container_on_host(&hosts, 3, "kept");
    put_key(&hosts, 0, "key", "before");
    expect_key(&hosts, 2, "key", "before");
    // Partition the member that will survive, so that it misses the last writes. host3, a store proxy, has
    // then seen newer state than the recovered store holds.
    hosts.lan.isolate(2);
    for number in 0..30 {
        let label = format!("late={number}");
        until("a label", TIMEOUT, || {
            (hosts.run_berth(3, &["hosts", "label", "host3", &label]).code == 0).then_some(())
        });
    }
    hosts.power_off(0);
    hosts.power_off(1);

    assert!(hosts.process(2).stop().success());
    hosts.lan.heal();
    hosts.start_host_with(2, "host2", &["--force-new-cluster"]);
    assert!(hosts.process(2).stop().success());
    hosts.start_host(2, "host2");
    hosts.run_berth(2, &["hosts", "rm", "--force", "host0", "host1"]).ok();

    wait_for_ready_hosts(&hosts, 2);
    until("the gateway's new view", TIMEOUT, || {
        let listed = hosts.run_berth(3, &["hosts"]).stdout;
        (listed.contains("host2") && !listed.contains("host0") && !listed.contains("late=")).then_some(())
    });
    put_key(&hosts, 3, "later", "yes");
    expect_key(&hosts, 3, "key", "before");
    assert_eq!(container_host_index(&cluster_docker_cli(&hosts, 2), "kept"), 3);
    assert_eq!(container_pid(&hosts, 3, "kept"), kept);
    run_container_on_host(&hosts, 3, "later");
}

#[test]
fn member_that_lost_its_data_is_replaced_instead_of_serving_an_empty_store() {
    let mut hosts = start_cluster(3);
    put_key(&hosts, 0, "kept", "yes");
    for host_index in [2, 1] {
        assert!(hosts.process(host_index).stop().success());
    }
    std::fs::remove_dir_all(hosts.path(2, "data/store")).unwrap();
    hosts.start_host(2, "host2");
    assert_eq!(store_request(&hosts, 2, "PUT", "/v2/keys/lost", "value=1"), None);
    assert!(hosts.log(2).contains("the data of this host's member is missing"));
    hosts.start_host(1, "host1");
    until("host2 to become a member again", 2 * TIMEOUT, || {
        hosts.path(2, "data/store/member").exists().then_some(())
    });
    crate::expect_voters(&hosts, 3);
    expect_key(&hosts, 2, "kept", "yes");
}

#[test]
fn lost_records_of_containers_are_recovered_from_the_store() {
    let mut hosts = start_cluster(1);
    let before = run_container_on_host(&hosts, 0, "kept");
    expect_berth_why_contains(&hosts, 0, "kept", "placed on host0");
    assert!(hosts.process(0).stop().success());
    let records = hosts.path(0, "data/cluster/containers");
    std::fs::remove_dir_all(&records).unwrap();
    hosts.start_host(0, "host0");
    until("the record", TIMEOUT, || std::fs::read_dir(&records).ok()?.next()?.ok());
    expect_berth_why_contains(&hosts, 0, "kept", "placed on host0");
    assert_eq!(container_pid(&hosts, 0, "kept"), before);
}

#[test]
fn a_member_rejects_a_backup_that_lacks_its_hosts() {
    let hosts = start_cluster(1);
    let [backup, target, cluster_dir] =
        ["backup", "restored", "data/cluster"].map(|name| hosts.path(0, name).display().to_string());
    hosts.run_berth(0, &["leave"]).ok();
    hosts.run_berth(0, &["backup", &backup]).ok();
    hosts.run_berth(0, &["cluster", "init"]).ok();
    hosts
        .run_berth(
            0,
            &["restore", &backup, "--data-dir", &target, "--cluster-dir", &cluster_dir],
        )
        .assert_fails("a store without hosts");
    let backup = format!("{backup}2");
    hosts.run_berth(0, &["backup", &backup]).ok();
    let restore = ["restore", &backup, "--data-dir", &target, "--cluster-dir", &cluster_dir];
    let members = [
        "--name=a",
        "--initial-cluster=a=https://192.0.2.1:2380,late=https://192.0.2.2:2380",
    ];
    hosts
        .run_berth(0, &[&restore[..], &members].concat())
        .assert_fails("no host with the name or address of late");

    // A reinstalled host has its old name and address, but another ID.
    let [original, reinstalled] = ["data/cluster", "reinstalled/cluster"].map(|name| hosts.path(0, name));
    let mut config: serde_json::Value =
        serde_json::from_slice(&std::fs::read(original.join("host.json")).unwrap()).unwrap();
    config["id"] = "0".repeat(32).into();
    std::fs::create_dir_all(&reinstalled).unwrap();
    std::fs::write(reinstalled.join("host.json"), config.to_string()).unwrap();
    std::fs::copy(original.join("ca-key.pem"), reinstalled.join("ca-key.pem")).unwrap();
    let store = reinstalled.with_file_name("store").display().to_string();
    hosts
        .run_berth(0, &["restore", &backup, "--data-dir", &store])
        .assert_fails("this host joined after the backup");
    assert!(!hosts.path(0, "restored").exists());
}

#[test]
fn outdated_container_record_is_replaced_from_the_store() {
    let mut hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    schedule_only_on(&hosts, 1, || run_sleep_container(&docker, "web", "--restart always")).ok();
    let id = docker.inspect("web", "/Id");
    let record = hosts.path(1, &format!("data/cluster/containers/{id}.json"));
    let outdated = std::fs::read(&record).unwrap();
    for host in ["host1", "host0"] {
        hosts.run_berth(0, &["drain", host]).ok();
        docker.ok(&["node", "update", "--availability", "active", host]);
    }
    let before = container_pid(&hosts, 1, "web");
    assert!(hosts.process(1).stop().success());
    std::fs::write(&record, outdated).unwrap();
    hosts.start_host(1, "host1");
    until("the record of the third instance", TIMEOUT, || {
        let record: serde_json::Value = serde_json::from_slice(&std::fs::read(&record).ok()?).ok()?;
        (record["generation"] == 3).then_some(())
    });
    assert_eq!(container_pid(&hosts, 1, "web"), before);
}

#[test]
fn evicted_container_without_a_record_stays_local_after_a_restore() {
    let mut hosts = start_cluster(3);
    let docker = cluster_docker_cli(&hosts, 0);
    run_sleep_container(&docker, "web", "-p 81:80 -e constraint:node==host2").ok();
    let before = container_pid(&hosts, 2, "web");
    hosts.lan.isolate(2);
    until("the eviction", TIMEOUT, || {
        (docker.run(&["rm", "-f", "web"]).code == 0).then_some(())
    });
    let backup = hosts.path(0, "backup").display().to_string();
    hosts.run_berth(0, &["backup", &backup]).ok();
    restore_backup_on_members(&mut hosts, &backup);
    std::fs::remove_dir_all(hosts.path(2, "data/cluster/containers")).unwrap();
    hosts.lan.heal();
    (0..3).for_each(|host_index| hosts.start_host(host_index, &format!("host{host_index}")));
    // The cluster socket lists it again only once host2 has cleared the eviction.
    crate::wait_until_ps_contains(&docker, &["--format", "{{.Names}}"], &["web"]);
    assert_eq!(container_pid(&hosts, 2, "web"), before);
}
