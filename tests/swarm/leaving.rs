//! `berth leave` and repeated joins: no record and no key is lost, and a refused command changes nothing.

use berth_harness::{Hosts, request_unix, until};

use crate::{
    PATIENCE, cluster, door, expect_key, expect_listed, expect_lost, expect_why, keys, listed, only_on, put,
    running_on, sleeper,
};

fn join(hosts: &Hosts, at: u8, cluster: u8) {
    let line = hosts.berth(cluster, &["up"]).ok().to_owned();
    let token = line.trim_start_matches("berth join ");
    hosts.berth(at, &["join", "--drop-keys", token]).ok();
}

#[test]
fn a_host_that_has_not_synced_does_not_take_itself_for_the_last_one() {
    let mut hosts = cluster(4);
    sleeper(&door(&hosts, 0), "web", "-e constraint:node==host1").ok();
    hosts.power_off(3);
    hosts.begin(3, "host3");
    hosts
        .berth(3, &["leave"])
        .refused("the host stays in its cluster");
    hosts.lan.heal();
    hosts.berth(3, &["leave"]).ok();
    assert!(hosts.process(0).stop().success());
    hosts.begin(0, "host0");
    until("the three other hosts", PATIENCE, || {
        (listed(&hosts, 0).len() == 3).then_some(())
    });
    expect_why(&hosts, 0, "web", "placed on host1");
}

#[test]
fn the_keys_of_a_last_host_survive_its_next_cluster() {
    let hosts = cluster(2);
    put(&hosts, 0, "precious", "1");
    door(&hosts, 0).ok(&["swarm", "leave"]);
    hosts.berth(1, &["leave"]).ok();
    expect_key(&hosts, 1, "precious", "1");
    join(&hosts, 1, 0);
    until("host1 to be a member", PATIENCE, || {
        let rows = listed(&hosts, 0);
        rows.iter()
            .all(|row| row["host"]["is_member"] == true)
            .then_some(())
    });
    put(&hosts, 1, "precious", "2");
    let left = hosts.berth(1, &["leave"]);
    left.ok();
    let (_, kept) = left.stderr.trim().rsplit_once("is kept in ").unwrap();
    assert!(std::path::Path::new(kept).join("member").exists(), "{left:?}");
    expect_key(&hosts, 1, "precious", "1");
}

#[test]
fn a_refused_leave_changes_nothing() {
    let mut hosts = cluster(3);
    hosts.berth(0, &["hosts", "label", "host1", "storage=ssd"]).ok();
    let flags = "--restart always -l berth.single=true -e constraint:node==host1";
    sleeper(&door(&hosts, 0), "one", flags).ok();
    let own = hosts.docker(1).remove(0);
    let process = || own.ok(&["inspect", "-f", "{{.State.Pid}}", "one"]);
    let before = process();
    hosts.process(2).kill();
    expect_lost(&hosts, 1, 2);
    // host0 would be left without a majority.
    let refused = hosts.berth(1, &["leave"]);
    refused.refused("the host stays in its cluster");
    refused.refused("silent members: host2");
    let row = listed(&hosts, 0).remove(1);
    assert_eq!(row["settings"]["labels"]["storage"], "ssd", "{row}");
    assert_eq!(row["has_vote"], true, "{row}");
    assert_eq!(process(), before);
}

#[test]
fn a_restarted_member_without_a_majority_leaves_by_force() {
    let mut hosts = cluster(3);
    (0..3).for_each(|at| hosts.process(at).kill());
    hosts.begin(1, "host1");
    hosts.berth(1, &["leave", "--force"]).ok();
    put(&hosts, 1, "alone", "yes");
}

/// docker-py sends `force=False`.
#[test]
fn a_live_host_is_removed_only_by_force() {
    let hosts = cluster(2);
    let remove = |query: &str| {
        let target = format!("/v1.44/nodes/host1{query}");
        let response = request_unix(&hosts.path(0, "berth.sock"), "DELETE", &target, &[], b"");
        response.unwrap().status
    };
    for query in ["", "?force=False", "?force=0", "?force=", "?reinforce=1"] {
        assert_eq!(remove(query), 400, "{query}");
    }
    hosts
        .berth(1, &["hosts", "rm", "--force", "host0"])
        .refused("it has the store's only vote");
    assert_eq!(remove("?force=True"), 200);
}

#[test]
fn a_forced_leave_during_a_move_still_notifies_the_others() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    // It ignores its stop signal, so the move takes five seconds.
    let slow = "run -d --name slow --restart always --stop-timeout 5 app sleep 10000";
    only_on(&hosts, 1, || docker.ok(&slow.split(' ').collect::<Vec<_>>()));
    docker.ok(&["node", "update", "--availability", "drain", "host1"]);
    expect_why(&hosts, 0, "slow", "placed on host0");
    hosts.berth(1, &["leave", "--force"]).ok();
    until("one host with the container", PATIENCE, || {
        (listed(&hosts, 0).len() == 1 && running_on(&hosts, 0) == ["slow"]).then_some(())
    });
    assert!(running_on(&hosts, 1).is_empty());
}

#[test]
fn all_hosts_leave_at_once_and_the_last_one_keeps_the_keys() {
    let hosts = cluster(3);
    put(&hosts, 0, "kept", "yes");
    let left = std::thread::scope(|scope| {
        let hosts = &hosts;
        let leaving = [0, 1, 2].map(|at| scope.spawn(move || hosts.berth(at, &["leave"])));
        leaving.map(|thread| thread.join().unwrap())
    });
    for (at, left) in (0..).zip(left) {
        assert!(!left.stderr.contains("Internal Server Error"), "{left:?}");
        if left.code != 0 {
            hosts.berth(at, &["leave"]).ok();
        }
    }
    assert!((0..3).any(|at| keys(&hosts, at, "GET", "/v2/keys/kept", "").is_some()));
}

#[test]
fn a_new_host_at_the_address_of_a_silent_one_does_not_respond_for_it() {
    let mut hosts = cluster(4);
    assert!(hosts.process(3).stop().success());
    std::fs::remove_dir_all(hosts.path(3, "data/cluster")).unwrap();
    hosts.begin(3, "host3");
    join(&hosts, 3, 0);
    sleeper(&hosts.docker(3)[0], "own", "").ok();
    let names = expect_listed(&door(&hosts, 0), &["--format", "{{.Names}}"], &["own"]);
    assert_eq!(names, "own");
}

#[test]
fn a_host_that_leaves_keeps_no_container_that_has_failed_over() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    // It ignores SIGTERM, so its removal is under way during the leave.
    let run = "run -d --name web --restart always --stop-timeout 8 app sleep 10000";
    only_on(&hosts, 1, || docker.ok(&run.split(' ').collect::<Vec<_>>()));
    expect_why(&hosts, 0, "web", "keeps its image ready");
    hosts.lan.isolate(1);
    until("the fail-over", PATIENCE, || running_on(&hosts, 0).pop());
    hosts.lan.heal();
    until("the leave", PATIENCE, || {
        (hosts.berth(1, &["leave"]).code == 0).then_some(())
    });
    assert_eq!(hosts.docker(1)[0].ok(&["ps", "-aq"]), "");
}

#[test]
fn a_running_host_that_is_removed_keeps_the_containers_that_cannot_move() {
    let hosts = cluster(4);
    let docker = door(&hosts, 0);
    crate::only_on(&hosts, 3, || {
        sleeper(&docker, "db", "--restart always -v data:/data").ok();
        sleeper(&docker, "web", "--restart always").ok();
    });
    expect_why(&hosts, 0, "web", "keeps its image ready");
    hosts.berth(0, &["hosts", "rm", "--force", "host3"]).ok();
    until("the fail-over of web", PATIENCE, || {
        (docker.ok(&["ps", "-a", "--format", "{{.Names}} {{.State}}"]) == "web running").then_some(())
    });
    hosts.berth(3, &["leave", "--force"]).ok();
    assert!(crate::running_on(&hosts, 3).contains(&"db".to_owned()));
}

#[test]
fn keys_that_are_written_during_a_join_are_kept() {
    berth_harness::need_root();
    let hosts = berth_harness::Hosts::start(&crate::berth(), 2);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    let written = std::thread::scope(|scope| {
        let joining = scope.spawn(|| {
            hosts.berth(
                1,
                &["join", "--keep-keys", line.trim_start_matches("berth join ")],
            )
        });
        let numbers = (0..10_000).take_while(|_| !joining.is_finished());
        let put = |key: &String| crate::keys(&hosts, 1, "PUT", key, "value=1").is_some();
        let keys = numbers.map(|number| format!("/v2/keys/key{number}"));
        let written: Vec<String> = keys.filter(put).collect();
        joining.join().unwrap().ok();
        written
    });
    assert!(!written.is_empty());
    for key in written {
        assert!(crate::keys(&hosts, 0, "GET", &key, "").is_some(), "{key}");
    }
}

#[test]
fn a_token_that_names_only_the_joining_host_is_refused() {
    berth_harness::need_root();
    let hosts = Hosts::start(&crate::berth(), 2);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    // As keepalived needs it: any address can be bound, and is still not this host's.
    crate::shell(&hosts, 1, "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind");
    join(&hosts, 1, 0);
    hosts.berth(0, &["leave"]).ok();
    let refused = hosts.berth(0, &["join", line.trim_start_matches("berth join ")]);
    refused.refused("the token names only this host");
}

#[test]
fn a_full_disk_refuses_a_join_and_a_leave_before_they_change_anything() {
    berth_harness::need_root();
    let hosts = Hosts::start_with_disks(&crate::berth(), 2);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    hosts.leave_free(1, 0);
    let refused = hosts.berth(1, &["join", line.trim_start_matches("berth join ")]);
    refused.refused("nothing was changed");
    assert_eq!(listed(&hosts, 0).len(), 1);
    hosts.leave_free(1, 4_096);
    join(&hosts, 1, 0);
    let members = || hosts.berth(0, &["member", "list"]).ok().lines().count();
    until("host1 to be a member", PATIENCE, || {
        (listed(&hosts, 1)
            .iter()
            .all(|row| row["host"]["is_member"] == true))
        .then_some(())
    });
    let before = members();
    hosts.leave_free(1, 0);
    hosts.berth(1, &["leave"]).refused("nothing was changed");
    assert_eq!(members(), before);
    hosts.leave_free(1, 4_096);
}

#[test]
fn a_voter_with_a_full_disk_hands_its_vote_over_when_it_is_forced_to_leave() {
    berth_harness::need_root();
    let hosts = Hosts::start_with_disks(&crate::berth(), 2);
    hosts.join_all();
    crate::expect_voters(&hosts, 1);
    put(&hosts, 0, "before", "1");
    expect_key(&hosts, 1, "before", "1");
    hosts.leave_free(0, 0);
    let left = hosts.berth(0, &["leave", "--force"]);
    // Its own store may find no room, and then the command says so.
    assert!(
        left.code == 0 || left.stderr.contains("does not work on its own yet"),
        "{left:?}"
    );
    put(&hosts, 1, "after", "1");
    let has_hint = (left.stdout + &left.stderr).contains("berth hosts rm host0");
    assert!(has_hint || listed(&hosts, 1).len() == 1);
    hosts.leave_free(0, 4_096);
}

#[test]
fn a_directory_keeps_its_time_to_live_in_a_join() {
    berth_harness::need_root();
    let hosts = Hosts::start(&crate::berth(), 2);
    let line = hosts.berth(0, &["up"]).ok().to_owned();
    put(&hosts, 0, "both/first", "a");
    for directory in ["/session", "/session/inner", "/both"] {
        hosts.berth(1, &["mkdir", directory, "--ttl", "600"]).ok();
    }
    hosts.berth(1, &["mkdir", "/longest", "--ttl", "9223372036"]).ok();
    put(&hosts, 1, "session/inner/owner", "b");
    put(&hosts, 1, "both/second", "b");
    hosts
        .berth(
            1,
            &["join", "--keep-keys", line.trim_start_matches("berth join ")],
        )
        .ok();
    let session = keys(
        &hosts,
        0,
        "GET",
        "/v2/keys/session?recursive=true&quorum=true",
        "",
    )
    .unwrap();
    let inner = &session["node"]["nodes"][0];
    assert!(
        session["node"]["ttl"].is_u64() && inner["ttl"].is_u64(),
        "{session}"
    );
    assert_eq!(inner["nodes"][0]["value"], "b");
    let second = keys(&hosts, 0, "GET", "/v2/keys/both/second", "").unwrap();
    assert!(second["node"]["ttl"].is_u64(), "{second}");
}
