//! Rewording the scheduler's causes changes no decision, also among documents that have only their sentences.

use std::cell::Cell;

use berth_wire::cluster::Availability;
use berth_wire::message::Message;
use berth_wire::reasons::{Pin, Reason};
use serde_json::Value;

use super::cluster::{Cluster, request_preferring_host};
use crate::{ReschedulePolicy, RunState};

thread_local! {
    static IS_REWORDED: Cell<bool> = const { Cell::new(false) };
}

/// The fields of containers' documents that hold a value beside a sentence.
const VALUE_FIELDS: [&str; 6] = [
    "pin",
    "left_data",
    "waits_reason",
    "waits_text",
    "stays_reason",
    "stays_text",
];

/// Every cause passes through this. While a test rewords them, each reads backwards.
pub(crate) fn reword(message: Message) -> Message {
    if !IS_REWORDED.get() {
        return message;
    }
    let text = message.text().chars().rev().collect();
    message.with_text(text)
}

fn remove_values(document: &mut Value) {
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|name, _| !VALUE_FIELDS.contains(&name.as_str()));
        fields.values_mut().for_each(remove_values);
    }
}

/// Leaves only the sentences in the store, without a write that would itself change a decision.
fn drop_values(cluster: &mut Cluster) {
    let newest = cluster.state.index;
    for (key, (value, index)) in &mut cluster.keys {
        let Ok(mut document) = serde_json::from_str::<Value>(value) else {
            continue;
        };
        if key.contains("/containers/") {
            remove_values(&mut document);
            *value = document.to_string();
            cluster.state.apply(key, Some(value.as_str()), *index);
        }
    }
    cluster.state.index = newest;
}

/// Runs the scenario in both wordings. Where it calls its second argument, the store keeps or loses the values.
fn in_every_form(scenario: impl Fn(&mut Cluster, &dyn Fn(&mut Cluster))) {
    for is_reworded in [false, true] {
        IS_REWORDED.set(is_reworded);
        scenario(&mut Cluster::with_hosts(&["a", "b"]), &|_| {});
        scenario(&mut Cluster::with_hosts(&["a", "b"]), &drop_values);
    }
    IS_REWORDED.set(false);
}

fn drain(cluster: &mut Cluster) {
    cluster.set_availability("a", Availability::Drain);
    cluster.wait(0);
}

#[test]
fn a_container_that_was_started_after_the_drain_stays() {
    in_every_form(|cluster, change_form| {
        cluster.run_container(&request_preferring_host("web", "a"));
        cluster.container_status_mut("a", "web").run_state = RunState::Ended;
        cluster.wait(0);
        drain(cluster);

        cluster.container_status_mut("a", "web").run_state = RunState::Running;
        for _ in 0..2 {
            change_form(cluster);
            cluster.wait(5_000);
        }

        assert_eq!(cluster.hosts_running("web"), ["a"]);
        assert_eq!(
            cluster.explain_placement("web").stays_reason,
            Some(Reason::StartedAfterDrain)
        );
    });
}

#[test]
fn a_container_that_did_not_fail_over_stays() {
    in_every_form(|cluster, change_form| {
        let mut job = request_preferring_host("job", "a");
        job.reschedule = ReschedulePolicy::ByPolicy;
        cluster.run_container(&job);
        cluster.container_status_mut("a", "job").restarts = false;
        cluster.wait(0);
        cluster.lose_hosts(&["a"]);
        drain(cluster);

        cluster.revive("a");
        for _ in 0..2 {
            change_form(cluster);
            cluster.wait(5_000);
        }

        assert_eq!(cluster.hosts_running("job"), ["a"]);
        assert_eq!(
            cluster.explain_placement("job").stays_reason,
            Some(Reason::HostWasSilent)
        );
    });
}

#[test]
fn a_pinned_container_is_left_alone() {
    in_every_form(|cluster, change_form| {
        let mut db = request_preferring_host("db", "a");
        db.requirements.bound = Some(Pin::volume("data"));
        cluster.run_container(&db);
        drain(cluster);
        cluster.wait(5_000);
        let (writes, steps) = (cluster.written.0, cluster.steps.len());

        change_form(cluster);
        cluster.wait(60_000);

        // Only a reworded text is lost with the values, and is written once more.
        assert!(cluster.written.0 - writes <= usize::from(IS_REWORDED.get()));
        assert_eq!(cluster.steps.len(), steps);
        let row = cluster.explain_placement("db");
        assert_eq!(row.stays_reason, Some(Reason::Volume { name: "data".into() }));
        assert_eq!((row.fails_over, row.volume.as_deref()), (false, Some("data")));
    });
}

#[test]
fn a_move_says_what_it_has_left_behind() {
    in_every_form(|cluster, change_form| {
        cluster.run_container(&request_preferring_host("web", "a"));
        cluster.container_status_mut("a", "web").anonymous_volumes = vec!["/cache".to_owned()];
        cluster.wait(0);
        drain(cluster);

        change_form(cluster);

        let row = cluster.explain_placement("web");
        let left = row.left_data.unwrap();
        assert_eq!((row.host.as_str(), row.moved_from.as_deref()), ("b", Some("a")));
        assert_eq!((left.paths.as_str(), left.host.as_str()), ("/cache", "a"));
    });
}
