//! A stopped service keeps all that it has, and a start continues where the stop left off.

use serde_json::Value;

use super::*;
use crate::report::metrics::gauges_by_service;
use crate::report::stacks::summaries;
use crate::services::Job;
use crate::services::restore::{SavedServices, services_to_save, write_back};
use crate::services::stopping::set_stopped;
use crate::tests::{host_id, service_id};

const MINUTE_MS: u64 = 60_000;

impl Web {
    pub(super) fn set_stopped(&mut self, is_stopped: bool) {
        let command = set_stopped(&self.cluster.state, "web", is_stopped, self.wall_clock());
        assert!(self.cluster.write(&command.unwrap()));
        self.settle();
    }
}

fn summary(web: &Web) -> Value {
    let summary = serde_json::json!(summaries(&web.cluster.state, None)[0]);
    json!(["state", "is_stopped", "is_down", "running"].map(|field| &summary[field]))
}

fn job(replicas: u64, cron: Option<&str>) -> Web {
    let job = Job {
        max_concurrent: 0,
        cron: cron.map(str::to_owned),
        timeout_ms: None,
    };
    Web::create(|spec| (spec.settings.replicas, spec.settings.job) = (Some(replicas), Some(job)))
}

#[test]
fn stop_keeps_containers_and_raises_no_alarm() {
    for replicas in [Some(3), None] {
        let mut web = Web::create(|spec| spec.settings.replicas = replicas);
        web.set_stopped(false);
        web.is_slow = |step| matches!(step, TaskStep::Stop { .. });
        web.set_stopped(true);
        assert_eq!(summary(&web), json!(["degraded", true, false, 3]));
        web.is_slow = |step| matches!(step, TaskStep::Start);
        web.wait(2 * DEADLINE_MS);
        assert_eq!(summary(&web), json!(["degraded", true, false, 0]));
        let state = &web.cluster.state;
        assert!(explain_slots(state).is_empty());
        assert!(web.engines.values().all(|tasks| tasks.len() == 1));
        for (name, _, value) in &gauges_by_service(state, 0)[0].1 {
            assert_eq!(*value, u64::from(*name == "berth_service_stopped"), "{name}");
        }
        web.set_stopped(false);
        assert_eq!(summary(&web), json!(["deploying", false, false, 0]));
        web.finish_slow_steps();
        assert_eq!(summary(&web), json!(["running", false, false, 3]));
        assert_eq!((web.service().generation, &web.service().previous), (1, &None));
    }
}

#[test]
fn start_leaves_a_failed_update_paused() {
    let mut web = Web::create(|spec| spec.settings.update.starts_first = true);
    web.set_image("v2");
    web.exit(1, "v2", 1);
    web.set_stopped(true);
    web.set_stopped(false);
    web.wait(MONITOR_MS);
    assert_eq!((web.images(), web.status().phase), (vec!["v1"; 3], Phase::Paused));
}

#[test]
fn deploy_starts_all_slots_and_never_the_old_revision() {
    for image in ["v1", "v2"] {
        let mut web = Web::create(|_| {});
        web.set_stopped(true);
        web.set_image(image);
        assert_eq!((web.images(), web.task_count()), (vec![image; 3], 6));
        web.wait(MONITOR_MS);
        assert_eq!(web.status().phase, Phase::Completed);
    }
}

#[test]
fn start_retries_only_the_replica_that_has_failed() {
    let mut web = Web::create(|spec| spec.settings.restart.condition = RestartCondition::Never);
    web.exit(1, "v1", 1);
    web.exit(2, "v1", 0);
    web.set_stopped(false);
    assert_eq!(Vec::from_iter(web.serving().map(|task| task.slot)), [1, 3]);
}

#[test]
fn slot_waits_for_the_lost_host_of_its_data() {
    let mut web =
        Web::create(|spec| (spec.settings.replicas, spec.task.volumes) = (Some(1), ["data".to_owned()].into()));
    web.cluster.lose_hosts(&["a"]);
    web.set_stopped(true);
    assert_eq!(
        crate::report::unconfirmed_stops(&web.cluster.state, &service_id("web")).len(),
        1
    );
    web.set_stopped(false);
    assert_eq!(web.active()[0].task.home, Some(host_id("a")));
    assert_eq!(summary(&web), json!(["degraded", false, true, 0]));
}

#[test]
fn job_repeats_only_its_interrupted_slots() {
    let mut web = job(2, None);
    web.exit(1, "v1", 0);
    web.set_stopped(true);
    web.wait(2 * DEADLINE_MS);
    assert!(web.hosts().is_empty());
    web.set_stopped(false);
    assert_eq!(Vec::from_iter(web.serving().map(|task| task.slot)), [2]);
    web.exit(2, "v1", 0);
    for is_stopped in [true, false] {
        web.set_stopped(is_stopped);
        assert_eq!(summary(&web), json!(["completed", false, false, 0]));
    }
}

#[test]
fn schedule_makes_up_no_run() {
    let mut web = job(1, Some("* * * * *"));
    web.wait(MINUTE_MS);
    web.set_stopped(true);
    web.wait(10 * MINUTE_MS);
    web.set_stopped(false);
    assert_eq!((web.hosts().len(), web.task_count()), (0, 1));
    web.wait(MINUTE_MS);
    assert_eq!((web.hosts().len(), web.status().cron_missed), (1, None));
}

#[test]
fn stop_outlives_the_restore_of_an_earlier_backup() {
    let mut web = Web::create(|_| {});
    let mut restored = web.cluster.state.clone();
    restored.apply(&keys::document_key("restored", "a"), Some("true"), restored.index + 1);
    web.set_stopped(true);
    let saved = services_to_save(
        &web.cluster.state,
        &host_id("a"),
        &web.engines["a"],
        &SavedServices::new(),
    );
    let agent = Agent {
        host: &host_id("a"),
        lease: HOST_LEASE_VALUE,
    };
    let transaction = write_back(&restored, agent, &web.engines["a"], &saved).unwrap();
    restored.preview(&transaction);
    assert!(restored.services.all["web"].is_stopped);
}
