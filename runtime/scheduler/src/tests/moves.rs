//! Fail-over, return, drain and rebalance.

use berth_wire::cluster::{Availability, Strategy};

use super::cluster::{Cluster, GIB, in_network, named, on, rule, with};
use crate::{AWAY, Reschedule, RunState, bound_on, keys, order, rebalance};

/// Three hosts, and `web` on the first.
fn web_on_a() -> Cluster {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    assert_eq!(cluster.run(&named("web")), "a");
    cluster
}

#[test]
fn a_container_of_a_lost_host_starts_on_its_standby_and_the_old_copy_goes_when_that_host_is_back() {
    let mut cluster = web_on_a();
    assert_eq!(cluster.row("web").fail_over, "it moves; b keeps its image ready");
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").reasons[0], "moved from a, which was lost");
    cluster.revive("a");
    cluster.wait(0);
    assert_eq!(cluster.steps, ["b Create web", "b Start web", "a Remove web"]);
    assert!(cluster.row("web").is_settled && cluster.state.evictions.is_empty());
}

#[test]
fn registrations_of_a_lost_host_go_before_its_containers_move() {
    let mut cluster = web_on_a();
    cluster.put(&keys::of("registrations", "a"), Some("/_berth/leases/a"));
    cluster.lose(&["a"]);
    assert!(cluster.state.registrations.is_empty());
    assert_eq!(cluster.row("web").host, "b");
}

#[test]
fn a_replacement_that_no_host_has_taken_is_withdrawn_when_the_old_host_is_back() {
    let mut cluster = web_on_a();
    cluster.stalled.insert("b");
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").host, "b");
    let late = cluster.next_steps("b");
    cluster.revive("a");
    cluster.wait(0);
    let [(_, crate::Step::Write(take))] = &late[..] else {
        panic!("{late:?}");
    };
    assert!(!cluster.write(take));
    cluster.stalled.clear();
    cluster.wait(0);
    assert_eq!(
        cluster.row("web").reasons,
        ["a was back before another host had started it"]
    );
    assert_eq!((cluster.running("web"), cluster.steps.len()), (vec!["a"], 0));
}

#[test]
fn what_is_bound_waits_and_says_for_what_and_goes_with_its_host() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.run(&with("db", |db| {
        db.requirements.bound = Some("volume data".to_owned())
    }));
    assert_eq!(bound_on(&cluster.state, "a"), ["db"].into());
    assert_eq!(cluster.row("db").fail_over, "it waits for that host: volume data");
    cluster.lose(&["a"]);
    cluster.wait(3_600_000);
    assert_eq!(cluster.row("db").waits, "waits for host a: volume data");
    cluster.revive("a");
    cluster.wait(0);
    assert_eq!((cluster.row("db").waits.as_str(), cluster.steps.len()), ("", 0));
    cluster.lose(&["a"]);
    cluster.put(&keys::of("hosts", "a"), None);
    cluster.wait(0);
    assert!(cluster.state.containers.is_empty() && cluster.state.evictions.is_empty());
}

#[test]
fn the_restart_policy_says_what_moves_unless_the_request_does() {
    for (reschedule, restarts, run_state, waits) in [
        (
            Reschedule::ByPolicy,
            false,
            RunState::Running,
            "waits for host a: no restart policy",
        ),
        (
            Reschedule::ByPolicy,
            true,
            RunState::Ended,
            "waits for host a: it does not run",
        ),
        (
            Reschedule::Never,
            true,
            RunState::Running,
            "waits for host a: reschedule:no",
        ),
        (Reschedule::Always, false, RunState::Running, ""),
    ] {
        let mut cluster = Cluster::of(&["a", "b", "c"]);
        cluster.run(&with("web", |web| web.reschedule = reschedule));
        let observed = cluster.observed("a", "web");
        (observed.restarts, observed.run_state) = (restarts, run_state);
        cluster.wait(0);
        cluster.lose(&["a"]);
        assert_eq!(cluster.row("web").waits, waits);
        assert_eq!(cluster.running("web").contains(&"b"), waits.is_empty());
    }
}

#[test]
fn nothing_moves_for_a_minute_when_most_hosts_vanish() {
    let mut cluster = web_on_a();
    cluster.lose(&["a", "b"]);
    cluster.wait(58_000);
    assert_eq!(
        cluster.row("web").waits,
        "waits a minute for host a: most hosts have vanished at once"
    );
    cluster.wait(1_000);
    assert_eq!(cluster.steps, ["c Create web", "c Start web"]);
}

#[test]
fn nothing_moves_from_a_host_that_is_away() {
    let mut cluster = web_on_a();
    cluster.put(&keys::of("leases", "a"), Some(AWAY));
    cluster.wait(0);
    cluster.wait(59_000);
    assert_eq!((cluster.row("web").host.as_str(), cluster.steps.len()), ("a", 0));
}

#[test]
fn a_container_that_fits_nowhere_waits_until_it_does() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.label("a", "storage", "ssd");
    cluster.run(&with("db", |db| db.constraints.push(rule("storage==ssd"))));
    assert_eq!(
        cluster.row("db").fail_over,
        "it moves when another host fits; none does now"
    );
    cluster.lose(&["a"]);
    assert_eq!(
        cluster.row("db").waits,
        "waits: no host fits: storage==ssd: not b, c; answers: not a"
    );
    cluster.label("c", "storage", "ssd");
    cluster.wait(0);
    assert_eq!(cluster.steps, ["c Create db", "c Start db"]);
}

#[test]
fn a_standby_is_found_soon_after_a_host_fits() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.make("b", Availability::Pause);
    cluster.run(&named("web"));
    cluster.make("b", Availability::Active);
    cluster.wait(0);
    assert_eq!(
        cluster.row("web").fail_over,
        "it moves only if b can get its image, which it lacks now"
    );
    cluster.wait(2_000);
    assert_eq!(cluster.row("web").fail_over, "it moves; b keeps its image ready");
}

#[test]
fn a_group_moves_whole_also_in_several_transactions() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let names: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    for name in &names {
        cluster.run(&in_network(name, "a"));
    }
    cluster.make("a", Availability::Drain);
    let transactions = cluster.decide();
    assert_eq!(transactions.len(), 3);
    assert!(cluster.write(&transactions[1]));
    cluster.wait(0);
    assert!(names.iter().all(|name| cluster.running(name) == ["b"]));
}

#[test]
fn one_bound_member_holds_its_group() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let mut db = in_network("db", "a");
    db.requirements.bound = Some("volume data".to_owned());
    cluster.run(&in_network("web", "a"));
    cluster.run(&db);
    assert_eq!(bound_on(&cluster.state, "a"), ["db", "web"].into());
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").waits, "waits for host a: volume data of db");
}

#[test]
fn a_member_that_had_ended_takes_nothing_of_its_next_host() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let mut job = in_network("job", "a");
    job.requirements.reserved.memory = 3 * GIB;
    cluster.run(&job);
    cluster.run(&in_network("web", "a"));
    cluster.observed("a", "job").run_state = RunState::Ended;
    cluster.wait(0);
    cluster.lose(&["a"]);
    assert_eq!(cluster.steps, ["b Create job", "b Create web", "b Start web"]);
    assert_eq!(crate::reserved_by_host(&cluster.state)["b"], (0, 0));
}

#[test]
fn a_new_host_that_fails_is_left_and_the_last_one_tries_again() {
    let mut cluster = web_on_a();
    cluster.broken = [("b", 500), ("c", 500)].into();
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").waits, "waits: c tries again: c is broken");
    cluster.broken.clear();
    cluster.wait(5_000);
    assert_eq!(
        cluster.steps,
        ["b Create web", "c Create web", "c Create web", "c Start web"]
    );
}

#[test]
fn beside_an_older_host_a_drain_removes_the_old_instance_first() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.describe("a", |host| host.facts.clear());
    for name in ["1", "2", "idle"] {
        cluster.run(&on(name, "a"));
    }
    cluster.observed("a", "idle").run_state = RunState::Ended;
    cluster.wait(0);
    cluster.make("a", Availability::Drain);
    cluster.wait(0);
    let of_engines = cluster.steps.iter().filter(|step| !step.contains("Start"));
    assert_eq!(
        of_engines.collect::<Vec<_>>(),
        ["a Remove 1", "b Create 1", "a Remove 2", "b Create 2"]
    );
    assert_eq!([cluster.running("1"), cluster.running("2")], [["b"]; 2]);
    assert_eq!(cluster.row("1").reasons[0], "moved from a, which was drained");
    assert_eq!(cluster.row("idle").stays, "it does not run");
}

#[test]
fn a_drain_stops_nothing_that_has_nowhere_to_go() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.run(&named("web"));
    cluster.make("b", Availability::Pause);
    cluster.make("a", Availability::Drain);
    cluster.wait(0);
    assert_eq!(
        cluster.row("web").stays,
        "no host fits: another host: not a; neither drained nor paused: not b"
    );
    assert_eq!(cluster.running("web"), ["a"]);
}

#[test]
fn rebalance_shows_moves_and_only_an_order_carries_one_out() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    for name in ["1", "2", "3"] {
        cluster.run(&on(name, "a"));
    }
    let moves = rebalance(&cluster.state);
    let description: Vec<String> = moves
        .iter()
        .map(|row| format!("{} {}>{}", row.id, row.from, row.to))
        .collect();
    assert_eq!(description, ["3 a>b", "2 a>c"]);
    assert_eq!(cluster.decide(), []);
    for row in moves {
        assert!(cluster.write(&order(&row.id, &cluster.state.containers[&row.id], &row.to)));
        assert!(!cluster.row(&row.id).is_settled);
        cluster.wait(0);
        assert_eq!(cluster.running(&row.id), [row.to.as_str()]);
        assert!(cluster.row(&row.id).is_settled);
    }
    assert_eq!(rebalance(&cluster.state), []);
}

#[test]
fn binpack_wants_no_rebalance() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.set(&keys::strategy(), &Strategy::Binpack);
    assert_eq!(["1", "2"].map(|name| cluster.run(&named(name))), ["a"; 2]);
    assert_eq!(rebalance(&cluster.state), []);
}

#[test]
fn after_a_restore_containers_wait_until_their_host_has_confirmed_them_or_is_removed() {
    let restored = || {
        let mut cluster = web_on_a();
        cluster.put(&keys::of("restored", "a"), Some(""));
        cluster.lose(&["a"]);
        cluster.wait(3_600_000);
        cluster
    };
    let mut cluster = restored();
    let row = cluster.row("web");
    assert_eq!(
        row.waits,
        "waits for host a: it has not confirmed its containers since the store was restored"
    );
    assert!(
        row.host == "a" && row.fail_over.starts_with("it waits"),
        "{row:?}"
    );
    // A lease alone confirms nothing.
    cluster.stalled.insert("a");
    cluster.revive("a");
    cluster.wait(0);
    cluster.wait(60_000);
    assert!(cluster.row("web").fail_over.starts_with("it waits"));
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").host, "a");
    cluster.stalled.clear();
    cluster.revive("a");
    cluster.wait(0);
    cluster.lose(&["a"]);
    assert_eq!(cluster.row("web").host, "b");

    // An older host only gets time.
    let mut cluster = restored();
    cluster.describe("a", |host| host.facts.clear());
    cluster.stalled.insert("a");
    cluster.revive("a");
    for (time, marks) in [(0, 1), (9_000, 1), (9_000, 0)] {
        cluster.wait(time);
        assert_eq!(cluster.state.restored.len(), marks);
    }

    let mut cluster = restored();
    cluster.put(&keys::of("hosts", "a"), None);
    cluster.wait(0);
    assert_eq!(cluster.row("web").host, "b");
    assert!(cluster.state.restored.is_empty());
}

#[test]
fn a_container_that_has_failed_over_does_not_count_for_its_lost_host() {
    let mut cluster = web_on_a();
    let listed = ["web", "own"].map(|id| serde_json::json!({ "Id": id }));
    cluster.set(
        &keys::of("status", "a"),
        &serde_json::json!({ "containers": listed }),
    );
    assert_eq!(cluster.state.remaining_on("a").count(), 2);
    cluster.lose(&["a"]);
    let ids: Vec<&str> = cluster
        .state
        .remaining_on("a")
        .map(|one| one.id.as_str())
        .collect();
    assert_eq!(ids, ["own"]);
}
