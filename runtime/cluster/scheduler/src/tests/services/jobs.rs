//! Each slot of a job runs to completion once per iteration.

use super::*;
use crate::services::Job;
use crate::services::jobs::{JobProgress, job_progress};

const MINUTE_MS: u64 = 60_000;

fn job(replicas: Option<u64>, max_concurrent: u64, cron: Option<&str>) -> Web {
    let cron = cron.map(str::to_owned);
    Web::create(|spec| (spec.settings.replicas, spec.settings.job) = (replicas, Some(Job { max_concurrent, cron })))
}

fn progress(web: &Web) -> JobProgress {
    job_progress(&web.cluster.state, web.service(), &web.active())
}

/// Running, completed and all slots.
fn counts(web: &Web) -> [usize; 3] {
    let progress = progress(web);
    [progress.running, progress.completed, progress.total]
}

#[test]
fn job_obeys_its_concurrency_and_runs_again_only_after_an_update() {
    let mut web = job(Some(3), 2, None);
    for (slot, exit_code, expected) in [
        (1, 1, [2, 0, 3]),
        (1, 0, [2, 1, 3]),
        (2, 0, [1, 2, 3]),
        (3, 0, [0, 3, 3]),
    ] {
        assert_eq!(web.status().phase, Phase::Deploying);
        web.exit(slot, "v1", exit_code);
        assert_eq!(counts(&web), expected);
    }
    web.cluster.lose_hosts(&["a"]);
    web.cluster.put(&keys::document_key("hosts", "a"), None);
    web.settle();
    assert_eq!((counts(&web), web.status().phase), ([0, 3, 3], Phase::Completed));
    web.update(|_| {});
    assert_eq!((counts(&web), progress(&web).iteration), ([2, 0, 3], Some(2)));
}

#[test]
fn job_fails_when_a_slot_gives_up() {
    let mut web = job(Some(1), 1, None);
    web.update(|spec| spec.settings.restart.condition = RestartCondition::Never);
    web.exit(1, "v1", 3);
    assert!(web.status().failure.ends_with("failed: task: non-zero exit (3)"));
}

#[test]
fn deadline_spares_only_a_first_attempt() {
    let mut web = job(Some(1), 1, None);
    web.wait(DEADLINE_MS);
    assert_eq!(web.status().failure, "");
    web.exit(1, "v1", 3);
    web.wait(DEADLINE_MS);
    assert!(web.status().failure.starts_with("no progress for 600s: task "));
}

#[test]
fn drain_neither_stops_nor_repeats_a_job() {
    for (replicas, slot, total) in [(Some(1), 1, 1), (None, 0, 3)] {
        let mut web = job(replicas, 0, None);
        web.drain("a");
        assert_eq!(explain_slots(&web.cluster.state)[0].stays, "its job runs");
        web.exit(slot, "v1", 0);
        web.cluster.set_availability("a", Availability::Active);
        web.settle();
        assert_eq!(counts(&web), [0, total, total]);
    }
}

#[test]
fn schedule_skips_runs_while_one_lasts_and_makes_up_missed_ones_once() {
    let mut web = job(Some(1), 1, Some("* * * * *"));
    assert_eq!((web.task_count(), web.status().phase), (0, Phase::Completed));
    assert_eq!(web.cluster.scheduler.next_wakeup(), Some(MINUTE_MS));
    web.wait(MINUTE_MS);
    web.set_image("v2");
    web.wait(MINUTE_MS);
    assert_eq!(web.images(), ["v1"]);
    web.exit(1, "v1", 0);
    assert_eq!((web.task_count(), progress(&web).iteration), (1, Some(1)));
    web.wait(10 * MINUTE_MS);
    assert_eq!((web.task_count(), progress(&web).iteration), (2, Some(12)));
    web.exit(1, "v2", 1);
    web.wait(MINUTE_MS);
    assert_eq!(progress(&web).iteration, Some(12), "a retry may finish");
    for _ in 0..3 {
        web.exit(1, "v2", 1);
        web.wait(1_000);
    }
    web.wait(MINUTE_MS);
    assert_eq!(progress(&web).iteration, Some(14), "a crash loop blocks no run");
}

#[test]
fn deploy_of_a_schedule_starts_nothing() {
    let mut web = job(Some(1), 0, Some("1 * * * *"));
    web.wait(MINUTE_MS);
    web.exit(1, "v1", 0);
    web.wait(10 * MINUTE_MS);
    web.update(|spec| {
        spec.settings.replicas = Some(2);
        spec.settings.job.as_mut().unwrap().cron = Some("* * * * *".to_owned());
    });
    assert_eq!(counts(&web), [0, 1, 1]);
    web.wait(MINUTE_MS);
    assert_eq!(counts(&web), [2, 0, 2]);
}

#[test]
fn late_host_runs_a_global_job_but_no_past_run_of_a_schedule() {
    for (cron, expected) in [(None, [1, 2, 3]), (Some("* * * * *"), [0, 2, 2])] {
        let mut web = job(None, 0, cron);
        web.drain("a");
        web.update(|_| {});
        web.wait(MINUTE_MS);
        web.exit(0, "v1", 0);
        web.cluster.set_availability("a", Availability::Active);
        web.settle();
        assert_eq!(counts(&web), expected);
    }
}
