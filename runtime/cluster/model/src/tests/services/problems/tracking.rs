//! The tracker agrees with the plain function, knows when time matters, and does little work.

use super::kinds::{all_scenes, create};
use super::*;
use crate::State;
use crate::problems::{Observations, Tracker, list};
use crate::services::{TaskReport, TaskState, keys as service_keys};

/// One step of a history.
fn disturb(web: &mut Web, mut roll: impl FnMut(u64) -> u64) {
    let host = HOSTS[usize::try_from(roll(3)).unwrap()];
    match roll(14) {
        0..=2 => web.exit(roll(4), &web.spec.image.clone(), i64::from(roll(4) > 0)),
        3 => web.set_image(["v1", "v2", "missing"][usize::try_from(roll(3)).unwrap()]),
        4 if web.spec.settings.replicas.is_some() => web.update(|spec| spec.settings.replicas = Some(roll(4))),
        5 if host != "c" => web.cluster.lose_hosts(&[host]),
        6 => web.start_berth(host),
        7 if host != "c" => web.stop_berth(host),
        8 => web.cluster.set_availability(
            host,
            [Availability::Drain, Availability::Active][usize::from(roll(3) > 0)],
        ),
        9 => web.release(roll(2) == 0, |_| {}),
        10 => {
            web.is_slow = if roll(2) == 0 {
                |_| false
            } else {
                |step| matches!(step, TaskStep::Start)
            }
        }
        _ => web.wait(roll(70_000)),
    }
    web.settle();
}

/// Time alone must not change the list before the tracker says so.
fn assert_steady_until_next_change(web: &mut Web) {
    let present = web.list();
    let watch = &web.cluster.problems;
    let last_steady = watch.tracker.next_change().map_or(i64::from(i32::MAX), |time| time - 1);
    assert_eq!(list(&web.cluster.state, &watch.observations, last_steady), present);
}

/// The cluster's watch compares the two after each key that is written. A second tracker skips states.
#[test]
fn tracker_equals_the_plain_function_over_generated_histories() {
    let specs: [fn(&mut ParsedSpec); 6] = [
        |_| {},
        single,
        scheduled,
        |spec| spec.settings.replicas = None,
        |spec| spec.settings.update.failure_action = FailureAction::Rollback,
        |spec| spec.settings.update.starts_first = true,
    ];
    let mut kinds = std::collections::BTreeSet::new();
    for (seed, spec) in (1..=24_u64).zip(specs.into_iter().cycle()) {
        let mut random = seed;
        let mut roll = |bound: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };

        let mut web = shop(spec);
        let mut skipping = Tracker::default();
        for _ in 0..40 {
            disturb(&mut web, &mut roll);
            assert_steady_until_next_change(&mut web);
            if roll(3) == 0 {
                let now = i64::try_from(web.cluster.now / 1_000).unwrap();
                skipping.update(&web.cluster.state, &web.cluster.problems.observations, now);
                assert_eq!(*skipping.list(), web.list(), "seed {seed}");
            }
        }
        kinds.extend(web.past_kinds());
    }
    assert!(kinds.len() >= 7, "the histories are too tame: {kinds:?}");
}

#[test]
fn tracker_knows_when_each_kind_changes_by_time() {
    for (_, scene) in all_scenes() {
        let mut web = create(scene.spec);
        for step in [scene.raise, scene.end] {
            step(&mut web);
            assert_steady_until_next_change(&mut web);
        }
    }
}

/// One service whose replicas all serve.
fn large_state(replicas: u64) -> State {
    let web = Web::create(single);
    let (mut service, template) = (web.service().clone(), Task::clone(web.active()[0].task));
    service.current.settings.replicas = Some(replicas);

    let mut state = web.cluster.state.clone();
    state.apply(
        &service_keys::service(&service.id),
        Some(&json!(service).to_string()),
        state.index + 1,
    );
    for slot in 2..=replicas {
        let task = Task {
            id: TaskId::new(&format!("{slot:064}")),
            slot,
            ..template.clone()
        };
        state.apply(
            &service_keys::task(&task.id),
            Some(&json!(task).to_string()),
            state.index + 1,
        );
        set_task_state(&mut state, slot, TaskState::Running);
    }
    state
}

fn set_task_state(state: &mut State, slot: u64, task_state: TaskState) {
    let error = if task_state == TaskState::Failed {
        "unhealthy container"
    } else {
        ""
    };
    let report = TaskReport {
        state: task_state,
        error: error.into(),
        ..TaskReport::default()
    };
    let key = service_keys::report(&TaskId::new(&format!("{slot:064}")));
    state.apply(&key, Some(&json!(report).to_string()), state.index + 1);
}

#[test]
fn one_change_takes_the_same_work_among_50_and_5000_replicas() {
    let observations = Observations::default();
    for replicas in [50, 5_000] {
        let mut state = large_state(replicas);
        let mut tracker = Tracker::default();
        tracker.update(&state, &observations, 100);
        let first = tracker.work();
        assert!(first > replicas && tracker.list().problems.is_empty());

        assert!(!tracker.update(&state, &observations, 101));
        assert_eq!(tracker.work(), first);

        set_task_state(&mut state, 7, TaskState::Failed);
        assert!(tracker.update(&state, &observations, 102));
        assert_eq!(tracker.work() - first, 2, "one service and one task");
        assert_eq!(tracker.list().problems[0].kind, ProblemKind::ServiceDegraded);
    }
}
