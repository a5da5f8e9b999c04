//! What counts as crashing, and that no problem hides another.

use berth_wire::problems::ProblemKind::{CrashLoop, DeployFailed, JobFailed, JobMissed, ServiceDown};
use berth_wire::problems::Severity::{Serious, Warning};

use super::*;

const WINDOW_MS: u64 = 15 * MINUTE_MS;

fn undelayed(spec: &mut ParsedSpec) {
    spec.settings.replicas = Some(1);
}

#[test]
fn crashing_is_two_failures_within_a_quarter_of_an_hour_and_half_a_minute_apart() {
    for (runs, is_crashing) in [
        (&[12][..], false),
        (&[2, 2], false),
        (&[2, 29], false),
        (&[2, 30], true),
        (&[2, 15, 15], true),
        (&[61, 61], true),
        (&[61, 900], true),
        (&[61, 901], false),
        (&[61, 901, 2], false),
    ] {
        let mut web = Web::create(undelayed);
        web.crash(1, runs);
        let expected = is_crashing.then_some((CrashLoop, Warning));
        assert_eq!(web.kinds(), expected.as_slice(), "{runs:?}");
        assert_eq!(web.past_kinds().contains(&CrashLoop), is_crashing, "{runs:?}");

        web.wait(WINDOW_MS - 1_000);
        assert_eq!(web.kinds(), expected.as_slice(), "{runs:?}");
        web.wait(1_000);
        assert_eq!(web.kinds(), [], "{runs:?}");
    }
}

#[test]
fn outage_begins_where_the_last_run_that_counts_has_ended() {
    // Each start comes 5 s after a crash.
    for (earlier_runs, last_run, is_new_outage) in [(&[20, 20], 20, true), (&[20, 2], 20, true), (&[20, 20], 2, false)]
    {
        let mut web = Web::create(single);
        web.crash(1, earlier_runs);
        let started = web.wall_clock() / 1_000_000_000;
        web.wait(last_run * 1_000);
        web.exit(1, "v1", 1);

        let outage = web.list().problems.remove(0);
        let now = web.wall_clock() / 1_000_000_000;
        let expected = if is_new_outage {
            now..=now
        } else {
            started - 6..=started - 5
        };
        assert_eq!(outage.kind, ServiceDown);
        assert!(expected.contains(&outage.since.unwrap()), "{earlier_runs:?} {last_run}");
    }
}

#[test]
fn worker_that_ends_on_purpose_is_not_crashing() {
    let mut web = Web::create(undelayed);
    for _ in 0..5 {
        web.wait(5 * MINUTE_MS);
        web.exit(1, "v1", 0);
    }
    assert!(!web.past_kinds().contains(&CrashLoop));
    assert_eq!(web.kinds(), []);
}

#[test]
fn new_version_or_a_stop_ends_a_crash_loop() {
    let remedies: [fn(&mut Web); 3] = [
        |web| web.deploy_well("v2"),
        |web| web.set_stopped(true),
        |web| {
            [true, false]
                .into_iter()
                .for_each(|is_stopped| web.set_stopped(is_stopped))
        },
    ];
    for (number, remedy) in remedies.into_iter().enumerate() {
        let mut web = Web::create(undelayed);
        web.crash(1, &[61, 61]);
        web.wait(1_000);
        assert_eq!(web.kinds(), [(CrashLoop, Warning)]);
        remedy(&mut web);
        assert_eq!(web.kinds(), [], "{number}");
    }
}

#[test]
fn bad_version_is_down_crashing_and_a_failed_deploy() {
    let mut web = Web::create(single);
    web.set_image("v2");
    web.crash(1, &[2, 2]);
    assert_eq!(web.kinds(), [(DeployFailed, Warning)]);

    web.crash(1, &[2; 4]);
    assert_eq!(
        web.kinds(),
        [(ServiceDown, Serious), (CrashLoop, Warning), (DeployFailed, Warning)]
    );
}

#[test]
fn failed_release_is_listed_beside_an_older_problem_of_its_service() {
    let mut web = shop(undelayed);
    web.release(false, |web| web.deploy_well("v2"));
    web.crash(1, &[61, 61]);
    assert_eq!(web.kinds(), [(CrashLoop, Warning), (DeployFailed, Warning)]);
}

#[test]
fn failed_job_does_not_hide_that_the_next_run_cannot_start() {
    let mut web = Web::create(scheduled);
    web.wait(MINUTE_MS);
    web.exit(1, "v1", 2);
    HOSTS.into_iter().for_each(|host| web.drain(host));
    web.wait(MINUTE_MS);
    assert_eq!(web.kinds(), [(JobFailed, Serious), (JobMissed, Serious)]);
}
