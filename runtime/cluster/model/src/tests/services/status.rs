//! Explanations, gauges and restores say what is so.

use super::*;
use crate::causes::text_of;
use crate::report::metrics::gauges_by_service;
use crate::report::skipped_by_rebalance;
use crate::services::Job;
use crate::services::restore::{SavedServices, services_to_save, write_back};
use crate::tests::host_id;

const MINUTE_MS: u64 = 60_000;

fn gauge(web: &Web, name: &str) -> u64 {
    let (_, gauges) = gauges_by_service(&web.cluster.state, web.wall_clock()).remove(0);
    gauges.iter().find(|gauge| gauge.0.ends_with(name)).unwrap().2
}

fn hourly_job() -> Web {
    Web::create(|spec| {
        let cron = Some("10 * * * *".to_owned());
        spec.settings.job = Some(Job {
            max_concurrent: 1,
            cron,
            timeout_ms: None,
        });
        spec.settings.replicas = Some(1);
        spec.settings.restart.condition = RestartCondition::Never;
    })
}

/// Restores a backup, and lets the hosts write back their tasks.
fn restore(web: &mut Web, backup: impl FnOnce(&mut Cluster)) {
    let before = web.cluster.state.clone();
    web.cluster.restore(backup);
    for host in HOSTS {
        let (lease, local) = (HOST_LEASE_VALUE, &web.engines[host]);
        let saved = services_to_save(&before, &host_id(host), local, &SavedServices::new());
        web.cluster.put(&keys::document_key("leases", host), Some(lease));
        while let Some(transaction) = write_back(
            &web.cluster.state,
            Agent {
                host: &host_id(host),
                lease,
            },
            local,
            &saved,
        ) {
            assert!(web.cluster.write(&transaction));
        }
        web.cluster.put(&keys::document_key("restored", host), None);
    }
    web.wait(MINUTE_MS);
}

#[test]
fn restore_neither_repeats_nor_stops_a_scheduled_run() {
    let running = |web: &Web| web.serving().map(|task| task.id.clone()).collect::<Vec<_>>();
    for has_ended in [true, false] {
        let mut web = hourly_job();
        let backup = web.cluster.backup();
        web.wait(10 * MINUTE_MS);
        if has_ended {
            web.exit(1, "v1", 0);
        }
        web.wait(MINUTE_MS);
        let before = running(&web);
        assert_eq!(before.is_empty(), has_ended);
        restore(&mut web, backup);
        assert_eq!(running(&web), before);
        web.exit(1, "v1", 0);
        web.wait(58 * MINUTE_MS);
        assert_eq!((running(&web).len(), web.status().cron_run), (1, Some(70)));
    }
}

#[test]
fn gauges_show_missed_failed_and_waiting_runs() {
    let mut web = hourly_job();
    let gauges = |web: &Web| ["last_missed_seconds", "job_failed", "tasks_waiting"].map(|name| gauge(web, name));
    web.wait(10 * MINUTE_MS);
    assert_eq!(gauges(&web), [0, 0, 0]);
    web.wait(60 * MINUTE_MS);
    web.exit(1, "v1", 1);
    assert_eq!(gauges(&web), [70 * 60, 1, 0]);
    web.update(|spec| spec.settings.constraints = vec![parse_constraint("node.hostname==z").unwrap()]);
    assert_eq!(gauges(&web)[0], 70 * 60);
    web.wait(120 * MINUTE_MS);
    assert_eq!(gauges(&web), [190 * 60, 0, 1]);
}

#[test]
fn gauges_show_a_crash_loop_and_a_failed_deploy() {
    let mut web = Web::create(|_| {});
    for slot in [1, 1, 1, 2] {
        web.exit(slot, "v1", 1);
    }
    assert_eq!(gauge(&web, "recent_failures"), 3);
    web.wait(10 * MINUTE_MS);
    assert_eq!((gauge(&web, "recent_failures"), gauge(&web, "deploy_failed")), (0, 0));
    web.set_image("v2");
    web.exit(1, "v2", 1);
    assert_eq!(gauge(&web, "deploy_failed"), 1);
}

#[test]
fn replica_that_has_finished_is_not_missing() {
    let mut web = Web::create(|spec| spec.settings.restart.condition = RestartCondition::Never);
    web.exit(1, "v1", 0);
    web.exit(2, "v1", 1);
    assert_eq!((gauge(&web, "running"), gauge(&web, "missing")), (1, 1));
}

#[test]
fn task_that_outlives_its_constraint_is_explained() {
    let mut web = Web::create(|spec| spec.settings.replicas = Some(1));
    web.update(|spec| spec.settings.constraints = vec![parse_constraint("node.hostname==z").unwrap()]);
    let reasons = explain_service(&web.cluster.state, "web").unwrap().reasons;
    assert!(
        reasons[0].ends_with("still runs on a, which no longer meets the constraints"),
        "{reasons:?}"
    );
}

#[test]
fn rebalance_names_what_it_skips() {
    assert!(skipped_by_rebalance(&Web::create(|_| {}).cluster.state).is_empty());
    let mut web = Web::create(|spec| spec.task.volumes = ["data".to_owned()].into());
    web.cluster.lose_hosts(&["c"]);
    assert_eq!(
        Vec::from_iter(skipped_by_rebalance(&web.cluster.state).into_iter().map(text_of)),
        [
            "host c: it does not respond",
            "web.1, web.2, web.3: it has a local volume"
        ]
    );
}

#[test]
fn restore_does_not_start_a_stopped_service_on_its_former_volume() {
    let mut web =
        Web::create(|spec| (spec.settings.replicas, spec.task.volumes) = (Some(1), ["old".to_owned()].into()));
    let backup = web.cluster.backup();
    web.update(|spec| spec.task.volumes = ["new".to_owned()].into());
    for host in HOSTS {
        web.cluster.publish_status(host, |status| {
            status.inventory.volumes = ["old", "new"].map(str::to_owned).into()
        });
    }
    web.wait(MINUTE_MS);
    web.update(|spec| spec.settings.replicas = Some(0));
    web.wait(MINUTE_MS);
    let stopped = web.cluster.state.services.all["web"].value.clone();
    restore(&mut web, backup);
    assert_eq!(web.cluster.state.services.all["web"].value, stopped);
    assert!(web.active().is_empty());
}
