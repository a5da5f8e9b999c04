//! `berth leave` and repeated joins: no cluster record or key is lost, and a rejected command changes nothing.

use berth_harness::{Hosts, request_unix, until};

use crate::{
    TIMEOUT, cluster_docker_cli, containers_running_on, expect_berth_why_contains, expect_key, host_list, put_key,
    run_sleep_container, schedule_only_on, start_cluster, store_request, wait_until_host_is_lost,
    wait_until_ps_contains,
};

fn join_cluster(hosts: &Hosts, host_index: u8, cluster: u8) {
    let join_command = hosts.join_command(cluster).ok().to_owned();
    let token = join_command.trim_start_matches("berth join ");
    hosts.run_berth(host_index, &["join", "--drop-keys", token]).ok();
}

#[test]
fn unsynced_host_does_not_assume_it_is_the_last_host() {
    let mut hosts = start_cluster(4);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "web", "-e constraint:node==host1").ok();
    hosts.power_off(3);
    hosts.start_host(3, "host3");
    hosts
        .run_berth(3, &["leave"])
        .assert_fails("the host stays in its cluster");
    hosts.lan.heal();
    hosts.run_berth(3, &["leave"]).ok();
    assert!(hosts.process(0).stop().success());
    hosts.start_host(0, "host0");
    until("the three other hosts", TIMEOUT, || {
        (host_list(&hosts, 0).len() == 3).then_some(())
    });
    expect_berth_why_contains(&hosts, 0, "web", "placed on host1");
}

#[test]
fn last_host_keeps_its_keys_after_joining_and_leaving_another_cluster() {
    let hosts = start_cluster(2);
    put_key(&hosts, 0, "precious", "1");
    cluster_docker_cli(&hosts, 0).ok(&["swarm", "leave"]);
    hosts.run_berth(1, &["leave"]).ok();
    expect_key(&hosts, 1, "precious", "1");
    join_cluster(&hosts, 1, 0);
    until("host1 to be a member", TIMEOUT, || {
        let rows = host_list(&hosts, 0);
        rows.iter().all(|row| row["host"]["is_member"] == true).then_some(())
    });
    put_key(&hosts, 1, "precious", "2");
    let leave_output = hosts.run_berth(1, &["leave"]);
    leave_output.ok();
    let (_, saved_dir) = leave_output.stderr.trim().rsplit_once("is kept in ").unwrap();
    assert!(
        std::path::Path::new(saved_dir).join("member").exists(),
        "{leave_output:?}"
    );
    expect_key(&hosts, 1, "precious", "1");
}

#[test]
fn a_refused_leave_changes_nothing() {
    let mut hosts = start_cluster(3);
    hosts.run_berth(0, &["hosts", "label", "host1", "storage=ssd"]).ok();
    let flags = "--restart always -l berth.single=true -e constraint:node==host1";
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "one", flags).ok();
    let local_docker = hosts.docker(1).remove(0);
    let container_pid = || local_docker.ok(&["inspect", "-f", "{{.State.Pid}}", "one"]);
    let before = container_pid();
    hosts.process(2).kill();
    wait_until_host_is_lost(&hosts, 1, 2);
    // If host1 left, host0 would have no quorum.
    let refused = hosts.run_berth(1, &["leave"]);
    refused.assert_fails("the host stays in its cluster");
    refused.assert_fails("silent members: host2");
    let row = host_list(&hosts, 0).remove(1);
    assert_eq!(row["settings"]["labels"]["storage"], "ssd", "{row}");
    assert_eq!(row["has_vote"], true, "{row}");
    assert_eq!(container_pid(), before);
}

#[test]
fn a_restarted_member_without_a_majority_leaves_by_force() {
    let mut hosts = start_cluster(3);
    (0..3).for_each(|host_index| hosts.process(host_index).kill());
    hosts.start_host(1, "host1");
    hosts.run_berth(1, &["leave", "--force"]).ok();
    put_key(&hosts, 1, "alone", "yes");
}

/// Also covers the capitalized query value `force=False`, which docker-py sends.
#[test]
fn a_live_host_is_removed_only_by_force() {
    let hosts = start_cluster(2);
    let remove = |query: &str| {
        let target = format!("/v1.44/nodes/host1{query}");
        let response = request_unix(&hosts.path(0, "berth.sock"), "DELETE", &target, &[], b"");
        response.unwrap().status
    };
    for query in ["", "?force=False", "?force=0", "?force=", "?reinforce=1"] {
        assert_eq!(remove(query), 400, "{query}");
    }
    hosts
        .run_berth(1, &["hosts", "rm", "--force", "host0"])
        .assert_fails("it has the store's only vote");
    assert_eq!(remove("?force=True"), 200);
}

#[test]
fn a_forced_leave_during_a_move_still_notifies_the_others() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    // The container ignores its stop signal, so moving it off the drained host takes the full five-second stop timeout.
    let slow = "run -d --name slow --restart always --stop-timeout 5 app sleep 10000";
    schedule_only_on(&hosts, 1, || docker.ok(&slow.split(' ').collect::<Vec<_>>()));
    docker.ok(&["node", "update", "--availability", "drain", "host1"]);
    expect_berth_why_contains(&hosts, 0, "slow", "placed on host0");
    hosts.run_berth(1, &["leave", "--force"]).ok();
    until("one host with the container", TIMEOUT, || {
        (host_list(&hosts, 0).len() == 1 && containers_running_on(&hosts, 0) == ["slow"]).then_some(())
    });
    assert!(containers_running_on(&hosts, 1).is_empty());
}

#[test]
fn all_hosts_leave_at_once_and_the_last_one_keeps_the_keys() {
    let hosts = start_cluster(3);
    put_key(&hosts, 0, "kept", "yes");
    let leave_output = std::thread::scope(|scope| {
        let hosts = &hosts;
        let leaving = [0, 1, 2].map(|host_index| scope.spawn(move || hosts.run_berth(host_index, &["leave"])));
        leaving.map(|thread| thread.join().unwrap())
    });
    for (host_index, leave_output) in (0..).zip(leave_output) {
        assert!(
            !leave_output.stderr.contains("Internal Server Error"),
            "{leave_output:?}"
        );
        if leave_output.code != 0 {
            hosts.run_berth(host_index, &["leave"]).ok();
        }
    }
    assert!((0..3).any(|host_index| store_request(&hosts, host_index, "GET", "/v2/keys/kept", "").is_some()));
}

#[test]
fn new_host_reusing_a_lost_hosts_address_is_not_mistaken_for_it() {
    let mut hosts = start_cluster(4);
    assert!(hosts.process(3).stop().success());
    std::fs::remove_dir_all(hosts.path(3, "data/cluster")).unwrap();
    hosts.start_host(3, "host3");
    join_cluster(&hosts, 3, 0);
    run_sleep_container(&hosts.docker(3)[0], "own", "").ok();
    let names = wait_until_ps_contains(&cluster_docker_cli(&hosts, 0), &["--format", "{{.Names}}"], &["own"]);
    assert_eq!(names, "own");
}

#[test]
fn a_host_that_leaves_keeps_no_container_that_has_failed_over() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    // The container ignores SIGTERM, so it is still being removed when its host runs `berth leave`.
    let run = "run -d --name web --restart always --stop-timeout 8 app sleep 10000";
    schedule_only_on(&hosts, 1, || docker.ok(&run.split(' ').collect::<Vec<_>>()));
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    hosts.lan.isolate(1);
    until("the fail-over", TIMEOUT, || containers_running_on(&hosts, 0).pop());
    hosts.lan.heal();
    until("the leave", TIMEOUT, || {
        (hosts.run_berth(1, &["leave"]).code == 0).then_some(())
    });
    assert_eq!(hosts.docker(1)[0].ok(&["ps", "-aq"]), "");
}

#[test]
fn a_running_host_that_is_removed_keeps_the_containers_that_cannot_move() {
    let hosts = start_cluster(4);
    let docker = cluster_docker_cli(&hosts, 0);
    crate::schedule_only_on(&hosts, 3, || {
        run_sleep_container(&docker, "db", "--restart always -v data:/data").ok();
        run_sleep_container(&docker, "web", "--restart always").ok();
    });
    expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    hosts.run_berth(0, &["hosts", "rm", "--force", "host3"]).ok();
    until("the fail-over of web", TIMEOUT, || {
        (docker.ok(&["ps", "-a", "--format", "{{.Names}} {{.State}}"]) == "web running").then_some(())
    });
    hosts.run_berth(3, &["leave", "--force"]).ok();
    assert!(crate::containers_running_on(&hosts, 3).contains(&"db".to_owned()));
}

#[test]
fn keys_that_are_written_during_a_join_are_kept() {
    berth_harness::need_root();
    let hosts = berth_harness::Hosts::start(&crate::berth(), 2);
    let join_command = hosts.join_command(0).ok().to_owned();
    crate::put_key(&hosts, 1, "total", "7");
    let written = std::thread::scope(|scope| {
        let joining = scope.spawn(|| {
            hosts.run_berth(
                1,
                &["join", "--keep-keys", join_command.trim_start_matches("berth join ")],
            )
        });
        let numbers = (0..10_000).take_while(|_| !joining.is_finished());
        let put = |key: &String| {
            crate::store_request(&hosts, 1, "PUT", "/v2/keys/total?prevExist=false", "value=0");
            crate::store_request(&hosts, 1, "PUT", key, "value=1").is_some()
        };
        let keys = numbers.map(|number| format!("/v2/keys/key{number}"));
        let written: Vec<String> = keys.filter(put).collect();
        joining.join().unwrap().ok();
        written
    });
    assert!(!written.is_empty());
    crate::expect_key(&hosts, 0, "total", "7");
    for key in written {
        assert!(crate::store_request(&hosts, 0, "GET", &key, "").is_some(), "{key}");
    }
}

#[test]
fn a_token_that_names_only_the_joining_host_is_refused() {
    berth_harness::need_root();
    let hosts = Hosts::start(&crate::berth(), 2);
    let join_command = hosts.join_command(0).ok().to_owned();
    // Enable `ip_nonlocal_bind`, as keepalived users do. The host can then bind any address, and must not
    // mistake the join token's address for its own.
    crate::run_shell_on_host(&hosts, 1, "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind");
    join_cluster(&hosts, 1, 0);
    hosts.run_berth(0, &["leave"]).ok();
    let refused = hosts.run_berth(0, &["join", join_command.trim_start_matches("berth join ")]);
    refused.assert_fails("the token names only this host");
}

#[test]
fn join_and_leave_fail_without_changes_on_a_full_disk() {
    berth_harness::need_root();
    let hosts = Hosts::start_with_disks(&crate::berth(), 2);
    let join_command = hosts.join_command(0).ok().to_owned();
    hosts.set_free_space(1, 0);
    let refused = hosts.run_berth(1, &["join", join_command.trim_start_matches("berth join ")]);
    refused.assert_fails("nothing was changed");
    assert_eq!(host_list(&hosts, 0).len(), 1);
    hosts.set_free_space(1, 4_096);
    join_cluster(&hosts, 1, 0);
    let members = || hosts.run_berth(0, &["member", "list"]).ok().lines().count();
    until("host1 to be a member", TIMEOUT, || {
        (host_list(&hosts, 1).iter().all(|row| row["host"]["is_member"] == true)).then_some(())
    });
    let before = members();
    hosts.set_free_space(1, 0);
    hosts.run_berth(1, &["leave"]).assert_fails("nothing was changed");
    assert_eq!(members(), before);
    hosts.set_free_space(1, 4_096);
}

#[test]
fn gateway_with_a_full_disk_stays_until_it_has_space() {
    berth_harness::need_root();
    let hosts = Hosts::start_with_disks(&crate::berth(), 4);
    hosts.join_all();

    hosts.set_free_space(3, 0);
    hosts.run_berth(3, &["leave"]).assert_fails("nothing was changed");
    assert_eq!(host_list(&hosts, 0).len(), 4);

    hosts.set_free_space(3, 4_096);
    hosts.run_berth(3, &["leave"]).ok();
}

#[test]
fn voter_with_a_full_disk_transfers_its_vote_on_forced_leave() {
    berth_harness::need_root();
    let hosts = Hosts::start_with_disks(&crate::berth(), 2);
    hosts.join_all();
    crate::expect_voters(&hosts, 1);
    put_key(&hosts, 0, "before", "1");
    expect_key(&hosts, 1, "before", "1");
    hosts.set_free_space(0, 0);
    let leave_output = hosts.run_berth(0, &["leave", "--force"]);
    // After leaving, the host starts its own standalone store. That may fail on the full disk, which
    // `berth leave` must then report.
    assert!(
        leave_output.code == 0 || leave_output.stderr.contains("does not work on its own yet"),
        "{leave_output:?}"
    );
    put_key(&hosts, 1, "after", "1");
    let has_hint = berth_harness::mentions(
        &(leave_output.stdout + &leave_output.stderr),
        "berth hosts rm --force host0",
    );
    // The list comes from a watch, which resumes only after the change of leader.
    berth_harness::eventually("host0 to be unlisted", crate::TIMEOUT, || {
        (has_hint || host_list(&hosts, 1).len() == 1).then_some(())
    });
    hosts.set_free_space(0, 4_096);
}

#[test]
fn directory_ttl_survives_a_join() {
    berth_harness::need_root();
    let hosts = Hosts::start(&crate::berth(), 2);
    let join_command = hosts.join_command(0).ok().to_owned();
    put_key(&hosts, 0, "both/first", "a");
    for directory in ["/session", "/session/inner", "/both"] {
        hosts.run_berth(1, &["mkdir", directory, "--ttl", "600"]).ok();
    }
    hosts.run_berth(1, &["mkdir", "/longest", "--ttl", "9223372036"]).ok();
    put_key(&hosts, 1, "session/inner/owner", "b");
    put_key(&hosts, 1, "both/second", "b");
    put_key(&hosts, 0, "taken", "a");
    put_key(&hosts, 1, "taken", "b");
    let joined = hosts.run_berth(
        1,
        &["join", "--keep-keys", join_command.trim_start_matches("berth join ")],
    );
    joined.ok();
    assert!(joined.stderr.contains("were not copied"), "{joined:?}");
    let session = store_request(&hosts, 0, "GET", "/v2/keys/session?recursive=true&quorum=true", "").unwrap();
    let inner = &session["node"]["nodes"][0];
    assert!(session["node"]["ttl"].is_u64() && inner["ttl"].is_u64(), "{session}");
    assert_eq!(inner["nodes"][0]["value"], "b");
    let second = store_request(&hosts, 0, "GET", "/v2/keys/both/second", "").unwrap();
    assert!(second["node"]["ttl"].is_u64(), "{second}");
}
