//! Which tasks restart in place without quorum.

use berth_wire::ids::TaskId;

use super::*;
use crate::State;
use crate::services::Job;
use crate::services::offline::tasks_to_restart;
use crate::services::restore::{SavedServices, services_to_save};
use crate::tests::host_id;

/// What host `a` restarts with this view, after all its containers have exited with 0.
fn restarts(web: &Web, view: &State, was_interrupted: bool) -> Vec<TaskId> {
    let mut local = web.engines["a"].clone();
    for task in local.values_mut() {
        task.was_interrupted = was_interrupted;
        task.container.as_mut().unwrap().run_state = RunState::Ended;
    }
    let saved = services_to_save(&web.cluster.state, &host_id("a"), &local, &SavedServices::new());
    tasks_to_restart(view, &local, &saved)
}

#[test]
fn exit_follows_the_policy_and_reboot_restarts_only_what_cannot_move() {
    let after_exit_and_reboot = |change: fn(&mut ParsedSpec)| {
        let web = Web::create(change);
        [
            restarts(&web, &web.cluster.state, false).len(),
            restarts(&web, &State::default(), true).len(),
        ]
    };
    assert_eq!(after_exit_and_reboot(|_| {}), [1, 0]);
    assert_eq!(after_exit_and_reboot(|spec| spec.settings.replicas = None), [1, 1]);
    assert_eq!(
        after_exit_and_reboot(|spec| spec.task.volumes = ["data".to_owned()].into()),
        [1, 1]
    );
    assert_eq!(
        after_exit_and_reboot(|spec| spec.settings.restart.condition = RestartCondition::OnFailure),
        [0, 0]
    );
    assert_eq!(
        after_exit_and_reboot(|spec| (spec.settings.replicas, spec.settings.job) = (None, Some(Job::default()))),
        [0, 0]
    );
}

#[test]
fn only_the_newest_task_of_a_slot_restarts_and_only_until_it_is_retired() {
    let mut web = Web::create(|spec| (spec.settings.replicas, spec.settings.update.starts_first) = (None, true));
    web.set_image("v2");
    assert_eq!(
        restarts(&web, &web.cluster.state, false),
        [web.active()[1].task.id.clone()]
    );
    web.cluster.set_availability("a", Availability::Drain);
    web.cluster.wait(0);
    assert!(restarts(&web, &web.cluster.state, false).is_empty());
}
