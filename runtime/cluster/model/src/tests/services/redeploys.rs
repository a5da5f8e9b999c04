//! Updates of services that are degraded, or whose ports change.

use berth_wire::network::Transport;

use super::*;
use crate::report::docker::poll_delay;
use crate::services::Port;

#[test]
fn retry_of_a_failed_update_takes_no_further_slot() {
    let mut web = Web::create(|spec| spec.settings.restart.condition = RestartCondition::OnFailure);
    for exit_code in [1, 1, 0, 0, 0, 0, 0, 0] {
        web.set_image("v2");
        assert_eq!(web.images(), ["v2", "v1", "v1"]);
        web.exit(1, "v2", exit_code);
        assert_eq!(web.status().phase, Phase::Paused);
    }
}

#[test]
fn update_with_a_scale_up_tries_the_added_slots_first() {
    for (crashes, first) in [(false, "v2"), (true, "v1")] {
        let mut web = Web::create(|spec| spec.settings.replicas = Some(1));
        web.is_slow = |step| matches!(step, TaskStep::Start);
        web.update(|spec| (spec.image, spec.settings.replicas) = ("v2".to_owned(), Some(2)));
        web.is_slow = |_| false;
        web.settle();
        if crashes {
            web.exit(2, "v2", 1);
        }
        web.wait(MONITOR_MS);
        assert_eq!((web.images()[0], web.min_running), (first, 1));
    }
}

#[test]
fn added_slot_does_not_hold_up_the_update_that_makes_it_fit() {
    let mut web = Web::create(|spec| spec.task.reserved.memory = 3 * GIB);
    web.update(|spec| (spec.task.reserved.memory, spec.settings.replicas) = (2 * GIB, Some(6)));
    web.wait(MONITOR_MS);
    assert_eq!(web.hosts().len(), 6);
}

#[test]
fn scale_down_during_an_update_keeps_a_serving_task() {
    let mut web = Web::create(|_| {});
    web.is_slow = |step| matches!(step, TaskStep::Start);
    web.set_image("v2");
    web.update(|spec| spec.settings.replicas = Some(1));
    assert_eq!(web.images(), ["v1"]);
    web.finish_slow_steps();
    assert_eq!(web.images(), ["v2"]);
}

#[test]
fn published_port_leads_only_to_tasks_with_its_target() {
    let publish = |spec: &mut ParsedSpec, target| {
        let protocol = Transport::Tcp;
        spec.settings.ingress = vec![Port {
            protocol,
            published: 80,
            target,
        }];
        spec.task.ingress_targets = [(target, protocol)].into();
    };
    let mesh = |web: &Web| {
        let balancer = &web.cluster.state.network.balancers["web"];
        (
            balancer.ports[0].target,
            balancer.tasks.iter().filter(|task| task.is_endpoint).count(),
        )
    };
    let mut web = Web::create_in(Cluster::with_network(&["abc"]), |spec| publish(spec, 80));
    web.drain("d");
    web.spec.settings.update.starts_first = true;
    web.update(|spec| {
        publish(spec, 8080);
        spec.image = "v2".to_owned();
    });
    assert_eq!(mesh(&web), (8080, 1));
    web.exit(1, "v2", 1);
    assert_eq!(mesh(&web), (80, 3));
}

#[test]
fn exit_code_0_is_a_success_unless_the_task_replaced_a_running_one() {
    for (is_one_off, phase) in [(true, Phase::Completed), (false, Phase::Paused)] {
        let mut web = Web::create(|spec| {
            spec.settings.replicas = Some(1);
            spec.settings.restart.condition = RestartCondition::OnFailure;
        });
        web.update(|spec| spec.image = "v2".to_owned());
        web.wait(MONITOR_MS);
        if is_one_off {
            web.exit(1, "v2", 0);
        }
        web.set_image("v3");
        web.exit(1, "v3", 0);
        web.wait(MONITOR_MS);
        assert_eq!(web.status().phase, phase);
    }
}

#[test]
fn finished_task_stays_deployed_after_its_host_has_left() {
    let mut web = Web::create(|spec| spec.settings.restart.condition = RestartCondition::Never);
    web.exit(1, "v1", 0);
    web.cluster.lose_hosts(&["a"]);
    web.cluster.put(&keys::document_key("hosts", "a"), None);
    web.update(|_| {});
    assert_eq!(web.status().phase, Phase::Completed);
}

#[test]
fn clients_poll_is_delayed_only_right_after_a_start() {
    let mut web = Web::create(|_| {});
    web.set_image("v2");
    let filters = [("service", "web"), ("_up-to-date", "true")]
        .map(|(name, value)| (name.to_owned(), vec![value.to_owned()]))
        .into();
    for expected_ms in [500, 200, 0] {
        assert_eq!(
            poll_delay(&web.cluster.state, &filters, web.wall_clock()).as_millis(),
            expected_ms
        );
        web.wait(300);
    }
}

#[test]
fn tasks_avoid_a_full_disk_and_a_closed_port() {
    let mut cluster = Cluster::with_network(&["bc"]);
    cluster.put_json(
        &keys::document_key("status", "b"),
        &json!({ "monitoring": { "disk": { "free": 0, "total": GIB } } }),
    );
    let web = Web::create_in(cluster, |spec| {
        spec.task.ingress_targets = [(80, Transport::Tcp)].into()
    });
    assert_eq!(web.hosts(), ["c"; 3]);
}

#[test]
fn tasks_avoid_a_host_that_is_behind() {
    let mut cluster = Cluster::with_network(&["bc"]);
    cluster.put_json(&keys::document_key("faults", "b"), &json!({ "is_behind": true }));
    let web = Web::create_in(cluster, |spec| {
        spec.task.ingress_targets = [(80, Transport::Tcp)].into()
    });
    assert_eq!(web.hosts(), ["c"; 3]);
}

#[test]
fn failed_repeat_of_a_spec_keeps_that_spec_and_the_previous_one() {
    let mut web = Web::create(|spec| {
        spec.settings.restart.condition = RestartCondition::Never;
        spec.settings.update.failure_action = FailureAction::Rollback;
    });
    web.set_image("v2");
    (0..2).for_each(|_| web.wait(MONITOR_MS));
    let previous = web.service().previous.clone();
    web.exit(1, "v2", 1);
    web.set_image("v2");
    web.exit(1, "v2", 1);
    assert_eq!((web.status().phase, web.images()), (Phase::Paused, vec!["v2"; 2]));
    assert_eq!(web.service().previous, previous);
}

#[test]
fn update_that_continues_after_failures_fails_if_all_slots_do() {
    let mut web = Web::create(|spec| {
        spec.settings.restart.delay_ms = MONITOR_MS;
        spec.settings.update.failure_action = FailureAction::Continue;
    });
    web.set_image("v2");
    for slot in 1..=3 {
        web.exit(slot, "v2", 1);
        assert_eq!(web.status().failure.is_empty(), slot < 3);
    }
}

#[test]
fn tasks_keep_their_order_across_an_empty_slot() {
    let mut web = Web::create(|_| {});
    web.exit(1, "v1", 1);
    let before = web.active()[0].task.sequence;
    for replicas in [0, 1] {
        web.update(|spec| spec.settings.replicas = Some(replicas));
    }
    assert!(web.active()[0].task.sequence > before);
}

#[test]
fn old_tasks_keep_their_aliases_in_a_network_that_a_paused_update_leaves() {
    let mut web = Web::create_in(Cluster::with_network(&["abc"]), |spec| {
        spec.task.overlays = [("red".to_owned(), vec!["api".to_owned()])].into();
    });
    web.spec.task.overlays.clear();
    web.set_image("missing");
    assert_eq!(web.cluster.state.network.balancers["web"].aliases["red"], ["api"]);
}
