//! What agents do with a store that is late, silent or restored, and who schedules.

use super::cluster::{Cluster, LEASE, named, on};
use crate::{Agent, Placement, RunState, Scheduler, Step, is_superseded, keys, may_run, retire, submit};

#[test]
fn a_container_that_a_client_has_removed_is_forgotten() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.run(&named("web"));
    let instances = &mut cluster.locals.get_mut("a").unwrap().instances;
    instances.get_mut("web").unwrap().observed = None;
    cluster.wait(0);
    assert!(cluster.state.containers.is_empty() && cluster.locals["a"].instances.is_empty());
}

#[test]
fn a_report_that_arrives_twice_does_not_replace_a_later_one() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.run(&named("web"));
    cluster.observed("a", "web").run_state = RunState::Ended;
    let Some((_, Step::Write(report))) = cluster.next_steps("a").pop() else {
        panic!("no report");
    };
    assert!(cluster.write(&report));
    cluster.observed("a", "web").run_state = RunState::Running;
    cluster.wait(0);
    assert!(!cluster.write(&report));
}

#[test]
fn an_instance_may_run_after_a_reboot_only_if_a_current_state_allows_it() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.run(&named("web"));
    let agent = |lease| Agent { host: "a", lease };
    let instance = Placement {
        host: "a".to_owned(),
        generation: 1,
    };
    assert!(may_run(&cluster.state, agent(LEASE), "web", 1));
    assert!(!may_run(&cluster.state, agent("of a new process"), "web", 1));
    assert!(!is_superseded(&cluster.state, "web", &instance));
    cluster.lose(&["a"]);
    cluster.revive("a");
    assert!(!may_run(&cluster.state, agent(LEASE), "web", 1));
    assert!(is_superseded(&cluster.state, "web", &instance));
}

#[test]
fn a_host_removes_an_evicted_copy_before_it_makes_another_of_that_name() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.run_as("old", &named("web"));
    cluster.stalled.insert("a");
    assert!(cluster.write(&retire(&cluster.state, "old", false).unwrap()));
    cluster.write(&submit("new", &named("web")));
    cluster.wait(0);
    let Some((_, Step::Write(take))) = cluster.next_steps("a").into_iter().next() else {
        panic!("no take");
    };
    cluster.write(&take);
    assert_eq!(cluster.next_steps("a"), [("old".to_owned(), Step::Remove)]);
    cluster.stalled.clear();
    cluster.wait(0);
    assert_eq!(cluster.steps, ["a Remove old", "a Create new"]);
}

#[test]
fn a_host_claims_what_a_restored_backup_does_not_know() {
    let mut cluster = Cluster::of(&["a", "b"]);
    let restore = cluster.backup();
    cluster.run(&on("web", "b"));
    restore(&mut cluster);
    cluster.wait(0);
    assert_eq!(
        cluster.row("web").reasons,
        ["its host had it when the store did not"]
    );
    assert_eq!((cluster.running("web"), cluster.steps.len()), (vec!["b"], 0));
}

#[test]
fn a_running_copy_does_not_give_way_to_one_that_was_made_for_a_restored_request() {
    let mut cluster = Cluster::of(&["a", "b"]);
    cluster.write(&submit("web", &named("web")));
    let restore = cluster.backup();
    cluster.wait(0);
    cluster.observed("a", "web").run_state = RunState::Running;
    restore(&mut cluster);
    cluster.stalled.insert("a");
    cluster.wait(0);
    cluster.wait(2_000);
    assert_eq!(cluster.row("web").host, "b");
    cluster.stalled.clear();
    cluster.wait(0);
    assert_eq!(cluster.steps, ["a Create web", "b Create web", "b Remove web"]);
    assert_eq!(cluster.row("web").host, "a");
}

#[test]
fn a_running_instance_outlives_the_rejection_of_its_restored_request() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    cluster.stalled.insert("a");
    cluster.write(&submit("web", &on("web", "a")));
    cluster.wait(0);
    cluster.act("a");
    let restore = cluster.backup();
    cluster.act("a");
    cluster.observed("a", "web").run_state = RunState::Running;
    restore(&mut cluster);
    cluster.broken = [("b", 400)].into();
    cluster.lose(&["a"]);
    assert!(cluster.state.containers.is_empty() && cluster.state.eviction("a", "web").is_some());
    cluster.stalled.clear();
    cluster.revive("a");
    cluster.wait(0);
    assert_eq!(
        (cluster.row("web").host.as_str(), cluster.running("web")),
        ("a", vec!["a"])
    );
}

#[test]
fn a_scheduler_in_doubt_begins_a_term_in_which_its_last_writes_are_void() {
    let mut cluster = Cluster::of(&["a"]);
    cluster.write(&submit("web", &named("web")));
    let mut scheduler = Scheduler::new("a", LEASE);
    let doubtful = scheduler.decide(&cluster.state, 0);
    scheduler.doubt();
    assert!(cluster.write(&scheduler.decide(&cluster.state, 0)[0]));
    assert!(!cluster.write(&doubtful[0]));
    assert!(cluster.write(&scheduler.decide(&cluster.state, 0)[0]));
    assert_eq!(cluster.row("web").host, "a");
}

#[test]
fn hosts_take_turns_to_follow_a_lost_scheduler() {
    let mut cluster = Cluster::of(&["a", "b", "c"]);
    let (mut first, mut second) = (Scheduler::new("a", LEASE), Scheduler::new("b", LEASE));
    assert_eq!(first.decide(&cluster.state, 0), []);
    cluster.put(&keys::of("leases", "c"), None);
    assert_eq!(first.decide(&cluster.state, 0).len(), 1);
    assert_eq!(second.decide(&cluster.state, 0), []);
    assert_eq!(second.decide(&cluster.state, 499), []);
    assert_eq!(second.next_wakeup(), Some(500));
    assert!(cluster.write(&second.decide(&cluster.state, 500)[0]));
    assert_eq!(cluster.state.scheduler.unwrap().host, "b");
}

#[test]
fn a_claim_after_a_restored_backup_has_the_uploads() {
    let mut cluster = Cluster::of(&["a", "b"]);
    let restore = cluster.backup();
    cluster.run(&on("web", "a"));
    let uploads = std::sync::Arc::new(vec![crate::Upload {
        query: "path=/".to_owned(),
        archive: "eA==".to_owned(),
    }]);
    let instance = cluster.locals.get_mut("a").unwrap().instances.get_mut("web");
    instance.unwrap().uploads = std::sync::Arc::clone(&uploads);
    restore(&mut cluster);
    cluster.wait(0);
    assert_eq!(
        cluster.state.containers["web"].uploads.as_deref(),
        Some(&*uploads)
    );
}
