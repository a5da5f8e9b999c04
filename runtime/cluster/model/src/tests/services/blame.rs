//! Only the application's own exit counts, and a failure that is known in advance is a filter.

use berth_wire::network::Transport;

use super::*;

#[test]
fn update_avoids_a_host_that_cannot_fetch_the_image() {
    let mut web = Web::create(|_| {});
    let status = json!({ "monitoring": { "is_image_disk_full": true }, "inventory": { "images": { "v2": [] } } });
    web.cluster.put_json(&keys::document_key("status", "c"), &status);
    for (image, uses_host) in [("v2", true), ("v3", false)] {
        web.set_image(image);
        web.wait(MONITOR_MS);
        assert_eq!((web.images(), web.hosts().contains(&"c")), (vec![image; 3], uses_host));
    }
}

#[test]
fn drain_stops_no_task_for_a_host_that_the_mesh_cannot_enter() {
    let mut web = Web::create_in(Cluster::with_network(&["abcd"]), |spec| {
        (spec.settings.replicas, spec.task.network_mode) = (Some(1), "bridge".to_owned());
        spec.task.ingress_targets = [(80, Transport::Tcp)].into();
    });
    for number in 2..=4_u8 {
        let mut tunnel = json!(*web.cluster.state.network.tunnels[&number].value);
        tunnel["has_explicit_subnet"] = json!(true);
        web.cluster.put_json(&keys::tunnel(number), &tunnel);
    }
    web.drain("a");
    assert_eq!((web.hosts(), web.min_running), (vec!["a"], 1));
    assert!(explain_slots(&web.cluster.state)[0].stays.contains("--subnet"));
}

/// Lets the hosts fail to start the tasks that wait for it.
fn fail_starts(web: &mut Web) {
    for task in web.engines.values_mut().flat_map(BTreeMap::values_mut) {
        if task
            .container
            .as_ref()
            .is_some_and(|one| one.run_state == RunState::Created)
        {
            (task.failure, task.is_host_failure) = (Some("no space".into()), true);
        }
    }
    web.settle();
}

fn without_restarts() -> Web {
    Web::create(|spec| (spec.settings.replicas, spec.settings.restart.condition) = (Some(1), RestartCondition::Never))
}

#[test]
fn failures_of_hosts_use_no_attempt_and_only_the_third_fails_the_update() {
    for (failures, phase) in [(2, Phase::Completed), (3, Phase::Paused)] {
        let mut web = without_restarts();
        web.is_slow = |step| matches!(step, TaskStep::Start);
        web.set_image("v2");
        (0..failures).for_each(|_| fail_starts(&mut web));
        web.finish_slow_steps();
        assert_eq!((web.status().phase, web.images()), (phase, vec!["v2"]));
        assert_eq!(web.active()[0].task.attempts, 0);
    }
}

#[test]
fn create_that_all_hosts_reject_fails_and_only_a_job_gives_up() {
    for job in [None, Some(crate::services::Job::default())] {
        let web = Web::create(|spec| {
            (spec.image, spec.settings.job) = ("missing".to_owned(), job.clone());
            (spec.settings.replicas, spec.settings.restart.condition) = (Some(1), RestartCondition::Never);
        });
        assert!(web.status().failure.ends_with("no such image"));
        assert!(web.engines.values().all(|tasks| !tasks.is_empty()));
        assert_eq!(web.task_count() == 3, job.is_some());
    }
}

#[test]
fn stop_by_a_client_is_neither_a_success_nor_a_failure() {
    for exit_code in [0, 137] {
        let mut web = without_restarts();
        web.set_image("v2");
        for task in web.engines.values_mut().flat_map(BTreeMap::values_mut) {
            task.was_stopped = true;
        }
        web.exit(1, "v2", exit_code);
        web.wait(MONITOR_MS);
        assert_eq!((web.status().phase, web.images()), (Phase::Completed, vec!["v2"]));
    }
}

#[test]
fn drain_reports_an_obstacle_only_after_other_hosts_were_tried() {
    let mut web = without_restarts();
    web.update(|spec| spec.settings.update.starts_first = true);
    web.is_slow = |step| matches!(step, TaskStep::Start);
    web.drain("a");
    for is_stuck in [false, false, true] {
        fail_starts(&mut web);
        assert_eq!(
            explain_slots(&web.cluster.state)[0].waits.contains("no space"),
            is_stuck
        );
    }
}
