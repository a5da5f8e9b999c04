//! Each slot of a job runs to completion once per iteration.

use berth_wire::jobs::{RunState as Run, ScheduleStatus};

use super::*;
use crate::Scheduler;
use crate::report::stacks::summaries;
use crate::services::Job;
use crate::services::jobs::runs::run_now;
use crate::services::jobs::{JobProgress, job_progress};
use crate::services::stopping::set_stopped;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// Midnight UTC before Berlin's clocks were set forward on March 31, 2024.
const SPRING_MS: u64 = 19_813 * DAY_MS;
/// The same before they were set back on October 27.
const AUTUMN_MS: u64 = 20_023 * DAY_MS;
const NIGHTLY: &str = "CRON_TZ=Europe/Berlin 30 2 * * *";

fn job(replicas: Option<u64>, max_concurrent: u64, cron: Option<&str>) -> Web {
    let cron = cron.map(str::to_owned);
    let job = Job {
        max_concurrent,
        cron,
        timeout_ms: None,
    };
    Web::create(|spec| (spec.settings.replicas, spec.settings.job) = (replicas, Some(job)))
}

/// A job with one slot, deployed at `now`.
fn timed_job(now: u64, cron: Option<&str>, timeout_ms: Option<u64>) -> Web {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    cluster.now = cluster.now.max(now);

    let job = Job {
        max_concurrent: 1,
        cron: cron.map(str::to_owned),
        timeout_ms,
    };
    Web::create_in(cluster, |spec| {
        (spec.settings.replicas, spec.settings.job) = (Some(1), Some(job))
    })
}

fn schedule(web: &Web) -> ScheduleStatus {
    summaries(&web.cluster.state, None).remove(0).schedule.unwrap()
}

fn last_run(web: &Web) -> Run {
    schedule(web).last_runs[0].state
}

fn run_by_hand(web: &mut Web) -> Result<(), String> {
    let (_, transaction) = run_now(&web.cluster.state, "web", web.wall_clock()).map_err(|error| error.to_string())?;
    assert!(web.cluster.write(&transaction));
    web.settle();
    Ok(())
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
    assert_eq!(web.status().failure.text, "");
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
fn nightly_job_runs_once_when_the_clocks_change() {
    for (night, summary) in [
        (
            SPRING_MS,
            "last run 2024-03-31 03:00 CEST succeeded after 0s; next run 2024-04-01 02:30 CEST",
        ),
        (
            AUTUMN_MS,
            "last run 2024-10-27 02:30 CEST succeeded after 0s; next run 2024-10-28 02:30 CET",
        ),
    ] {
        let mut web = timed_job(night, Some(NIGHTLY), None);
        for _ in 0..3 * 60 {
            web.wait(MINUTE_MS);
            web.exit(1, "v1", 0);
        }
        assert_eq!((web.task_count(), web.status().cron_missed), (1, None));
        assert_eq!(schedule(&web).summary, summary);
    }
}

#[test]
fn failover_at_the_scheduled_minute_neither_drops_nor_repeats_the_run() {
    let due = AUTUMN_MS + 30 * MINUTE_MS;
    // The old scheduler gets this far, and its next writes arrive late. The new one's clock may be behind.
    for (rounds, lag_ms) in (0..6).flat_map(|rounds| [(rounds, 0), (rounds, 20_000)]) {
        let mut web = timed_job(AUTUMN_MS, Some(NIGHTLY), None);
        web.cluster.now = due;
        web.cluster.scheduler.set_wall_clock(web.wall_clock());
        for _ in 0..rounds {
            web.step();
        }
        let late = web.cluster.decide();

        web.cluster.now -= lag_ms;
        web.cluster.put(&keys::document_key("leases", "c"), None);
        web.cluster.scheduler = Scheduler::new(&host_id("a"), HOST_LEASE_VALUE);
        web.wait(30_000);
        assert!(late.iter().all(|transaction| !web.cluster.write(transaction)));
        assert_eq!(counts(&web), [1, 0, 1], "{rounds} rounds, {lag_ms} ms");

        web.exit(1, "v1", 0);
        web.wait(2 * 60 * MINUTE_MS);
        assert_eq!((web.task_count(), last_run(&web)), (1, Run::Succeeded));
    }
}

#[test]
fn run_by_hand_neither_overlaps_nor_replaces_a_scheduled_one() {
    let mut web = timed_job(0, Some("* * * * *"), None);
    assert_eq!(schedule(&web).summary, "no run yet; next run 1970-01-01 00:01 UTC");
    for _ in 0..3 {
        run_by_hand(&mut web).unwrap();
        assert_eq!(last_run(&web), Run::Running);
        assert!(run_by_hand(&mut web).unwrap_err().contains("under way"));
        web.exit(1, "v1", 0);
        assert_eq!(last_run(&web), Run::Succeeded);
    }

    web.wait(MINUTE_MS);
    assert_eq!(
        (last_run(&web), web.status().last_run_minute()),
        (Run::Running, Some(1))
    );
    web.exit(1, "v1", 3);
    assert_eq!(last_run(&web), Run::Retrying);
    assert!(
        run_by_hand(&mut web).unwrap_err().contains("under way"),
        "a retry may finish"
    );

    let stop = set_stopped(&web.cluster.state, "web", true, web.wall_clock()).unwrap();
    assert!(web.cluster.write(&stop));
    web.settle();
    assert_eq!((last_run(&web), schedule(&web).next_run), (Run::Failed, None));
    assert!(run_by_hand(&mut web).unwrap_err().contains("is stopped"));
}

#[test]
fn time_limit_fails_a_run_without_a_retry() {
    let mut web = timed_job(0, Some("@hourly"), Some(90_000));
    web.wait(60 * MINUTE_MS);
    web.wait(89_999);
    assert_eq!(last_run(&web), Run::Running);
    web.wait(1);
    web.wait(MINUTE_MS);
    assert_eq!((last_run(&web), web.task_count()), (Run::Failed, 1));
    assert_eq!(schedule(&web).last_runs[0].error, "timed out after 1m30s");
    web.wait(60 * MINUTE_MS);
    assert_eq!(last_run(&web), Run::Running);

    let mut once = timed_job(0, None, Some(90_000));
    once.wait(90_000);
    assert!(once.status().failure.ends_with("failed: timed out after 1m30s"));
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
