//! Procedures of scheduled and global jobs, which write to the database.

use std::time::Duration;

use berth_harness::eventually;

use super::edits::encode_session;
use super::recovery::{back_up, restore, stop_all};
use super::*;

const EACH_MINUTE: &str = "mode: replicated-job, labels: {berth.cron: '* * * * *'}";
const LEAP_DAY: &str = "mode: replicated-job, labels: {berth.cron: '0 0 29 feb *'}";
/// Timeout for the next run of [`EACH_MINUTE`].
const RUN_TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn jobs_write_their_rows() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.query(0, "create table if not exists runs (label text)");
    site.perform(run_a_scheduled_job_by_hand);
    site.perform(run_a_global_job_again);
    site.perform(schedule_update_and_recreate_a_job);
    site.perform(remove_a_job_again_after_a_restore);
}

/// Deploys a job of which each run inserts a row with `label`.
fn deploy_job(site: &Site, settings: &str, label: &str) {
    let session = encode_session(&format!("insert into runs values ('{label}')"));
    fs::write(site.file("session"), session).unwrap();
    let job = format!(
        "configs:
  session: {{file: ./session}}
services:
  report:
    image: postgres
    command: [sh, -c, 'nc db 5432 < /session | grep -q INSERT']
    configs: [session]
    depends_on: [db]
    deploy: {{{settings}}}"
    );
    site.edit(&[("services:", job.as_str())]);
    site.ok(0, UP);
}

fn remove_job(site: &Site) {
    site.edit(&[]);
    site.ok(0, &format!("{UP} --remove-orphans"));
}

fn count_runs(site: &Site, label: &str) -> usize {
    site.query(0, &format!("select label from runs where label = '{label}'"))
        .len()
}

fn run_each_minute(site: &Site, label: &str) {
    deploy_job(site, EACH_MINUTE, label);
    eventually(label, RUN_TIMEOUT, || (count_runs(site, label) > 0).then_some(()));
}

fn run_a_scheduled_job_by_hand(site: &mut Site) {
    deploy_job(site, LEAP_DAY, "by hand");
    assert_eq!(count_runs(site, "by hand"), 0);
    site.ok(0, "berth -H cluster compose run --rm -T report");
    assert_eq!(count_runs(site, "by hand"), 1);
    remove_job(site);
}

fn run_a_global_job_again(site: &mut Site) {
    deploy_job(site, "mode: global-job", "global");
    assert_eq!(count_runs(site, "global"), 3);
    site.ok(0, "berth -H cluster compose restart report");
    assert_eq!(count_runs(site, "global"), 6);
    remove_job(site);
}

fn schedule_update_and_recreate_a_job(site: &mut Site) {
    run_each_minute(site, "first");
    run_each_minute(site, "updated");
    let runs = count_runs(site, "first");
    remove_job(site);
    run_each_minute(site, "recreated");
    assert_eq!(count_runs(site, "first"), runs);
    remove_job(site);
}

fn remove_a_job_again_after_a_restore(site: &mut Site) {
    deploy_job(site, LEAP_DAY, "removed");
    back_up(site);
    remove_job(site);
    stop_all(site);
    restore(site, &[0, 1, 2]);
    site.expect_ready();
    site.repeat(0, "docker service rm shop_report");
    assert_eq!(count_runs(site, "removed"), 0);
}
