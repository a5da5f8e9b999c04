//! Tests of summaries and of the names of slots.

use berth_wire::ids::HostId;
use serde_json::{Value, json};

use super::{silent_host_warnings, summaries};
use crate::report::docker::tests::{add_task, set_status};
use crate::schema::State;
use crate::services::names::{find_slot_task, is_compose_stack};
use crate::services::parse::tests::{cluster, deploy, put, set, spec_with, task};
use crate::services::{Change, Phase, Task, TaskReport, TaskState, keys};

fn compose_spec() -> Value {
    let mut spec = spec_with("Labels", json!({ "com.docker.stack.namespace": "shop" }));
    let labels = json!({ "berth.alias": "shop-web-#", "com.docker.compose.project": "shop" });
    set(&mut spec, "TaskTemplate.ContainerSpec.Labels", labels);
    spec
}

fn health(state: &State) -> [Value; 2] {
    ["state", "message"].map(|field| serde_json::json!(summaries(state, None)[0])[field].clone())
}

fn replacement() -> Task {
    Task {
        sequence: 1,
        ..task('2', 1, "id-b")
    }
}

#[test]
fn a_crash_after_the_deploy_degrades_the_service_until_it_recovers() {
    let (mut state, first) = (cluster(), task('1', 1, "id-a"));
    deploy(&mut state, &compose_spec());
    add_task(&mut state, &first, TaskState::Running);
    set_status(&mut state, 1, Phase::Completed, "");
    assert_eq!(health(&state), ["deploying", ""]);
    set_status(&mut state, 2, Phase::Completed, "");
    assert_eq!(health(&state), ["running", ""]);
    let crash = TaskReport {
        state: TaskState::Failed,
        error: "crash".into(),
        ..TaskReport::default()
    };
    put(&mut state, &keys::report(&first.id), &json!(crash));
    add_task(&mut state, &replacement(), TaskState::Ready);
    assert_eq!(health(&state), ["degraded", "crash"]);
    add_task(&mut state, &replacement(), TaskState::Running);
    assert_eq!(health(&state), ["running", ""]);
}

#[test]
fn a_deploy_has_failed_once_its_rollback_is_over() {
    let mut state = cluster();
    let mut service = deploy(&mut state, &compose_spec());
    (service.change, service.rollback_cause) = (Change::Rollback, "crash".into());
    put(&mut state, &keys::service(&service.id), &json!(service));
    for (phase, expected) in [(Phase::Deploying, "deploying"), (Phase::Completed, "failed")] {
        set_status(&mut state, 2, phase, "");
        assert_eq!(health(&state), [expected, "update rolled back: crash"]);
    }
}

#[test]
fn a_slot_that_needs_no_restart_is_well() {
    for (condition, expected) in [("on-failure", "running"), ("any", "degraded")] {
        let mut state = cluster();
        deploy(
            &mut state,
            &spec_with("TaskTemplate.RestartPolicy.Condition", json!(condition)),
        );
        add_task(&mut state, &task('1', 1, "id-a"), TaskState::Complete);
        set_status(&mut state, 2, Phase::Completed, "");
        assert_eq!(health(&state), [expected, ""]);
    }
}

#[test]
fn a_service_is_down_if_it_wants_replicas_and_has_none() {
    for (replicas, first, phase, failure, expected) in [
        (1, TaskState::Failed, Phase::Completed, "", ("degraded", true)),
        (2, TaskState::Running, Phase::Completed, "", ("degraded", false)),
        (1, TaskState::Failed, Phase::Deploying, "crash", ("failed", true)),
        (1, TaskState::Starting, Phase::Deploying, "", ("deploying", false)),
        (0, TaskState::Shutdown, Phase::Completed, "", ("running", false)),
    ] {
        let mut state = cluster();
        deploy(&mut state, &spec_with("Mode.Replicated.Replicas", json!(replicas)));
        add_task(&mut state, &task('1', 1, "id-a"), first);
        set_status(&mut state, 2, phase, failure);
        let summary = serde_json::json!(summaries(&state, None)[0]);
        assert_eq!(json!([summary["state"], summary["is_down"]]), json!(expected));
    }
}

#[test]
fn a_deploy_that_finds_no_host_is_down_unless_a_replica_runs() {
    let mut state = cluster();
    deploy(&mut state, &spec_with("Mode.Replicated.Replicas", json!(2)));
    let pending = Task {
        pending_reason: "no suitable node".to_owned(),
        ..task('1', 1, "")
    };
    put(&mut state, &keys::task(&pending.id), &json!(pending));
    set_status(&mut state, 2, Phase::Deploying, "");
    assert_eq!(health(&state), ["deploying", "no suitable node"]);
    assert_eq!(serde_json::json!(summaries(&state, None)[0])["is_down"], true);
    add_task(&mut state, &task('2', 2, "id-a"), TaskState::Running);
    assert_eq!(serde_json::json!(summaries(&state, None)[0])["is_down"], false);
}

#[test]
fn jobs_have_their_own_states() {
    for (labels, phase, failure, expected) in [
        (json!({}), Phase::Deploying, "", "deploying"),
        (json!({}), Phase::Deploying, "crash", "failed"),
        (json!({}), Phase::Completed, "", "completed"),
        (json!({ "berth.cron": "0 3 * * *" }), Phase::Completed, "", "scheduled"),
    ] {
        let (mut state, mut spec) = (cluster(), spec_with("Labels", labels));
        set(&mut spec, "Mode.ReplicatedJob", json!({}));
        deploy(&mut state, &spec);
        set_status(&mut state, 2, phase, failure);
        assert_eq!(health(&state), [expected, failure]);
    }
}

#[test]
fn a_stack_has_only_its_own_services() {
    let mut state = cluster();
    deploy(&mut state, &compose_spec());
    add_task(&mut state, &task('1', 1, "id-a"), TaskState::Running);
    assert_eq!(
        serde_json::json!(summaries(&state, Some("shop"))[0])["tasks"][0]["alias"],
        "shop-web-1"
    );
    assert!(summaries(&state, Some("blog")).is_empty());
    assert!(is_compose_stack(&state, "shop") && !is_compose_stack(&state, "blog"));
}

/// moby/moby#27552
#[test]
fn a_slots_name_means_its_serving_task_or_else_its_newest_container() {
    for (old, new, expected) in [
        (TaskState::Running, TaskState::Starting, "id-a"),
        (TaskState::Running, TaskState::Running, "id-b"),
        (TaskState::Failed, TaskState::Starting, "id-b"),
        (TaskState::Failed, TaskState::Preparing, "id-a"),
        (TaskState::Failed, TaskState::Rejected, "id-a"),
    ] {
        let mut state = cluster();
        deploy(&mut state, &compose_spec());
        add_task(&mut state, &task('1', 1, "id-a"), old);
        add_task(&mut state, &replacement(), new);
        let hosts = ["web.1", "shop-web-1", "web.2", "web"].map(|name| {
            find_slot_task(&state, name)
                .and_then(|task| task.host.as_ref())
                .map_or("", HostId::as_str)
        });
        assert_eq!(hosts, [expected, expected, "", ""], "{old:?}, {new:?}");
    }
}

#[test]
fn a_global_slot_is_named_after_its_host() {
    let (mut state, on_b) = (cluster(), task('1', 0, "id-b"));
    deploy(&mut state, &spec_with("Mode.Global", json!({})));
    add_task(&mut state, &on_b, TaskState::Running);
    assert_eq!(find_slot_task(&state, "web.b"), Some(&on_b));
    assert_eq!(find_slot_task(&state, "web.a"), None);
}

#[test]
fn a_report_from_a_backup_does_not_make_a_service_well() {
    let mut state = cluster();
    deploy(&mut state, &compose_spec());
    add_task(&mut state, &task('1', 1, "id-a"), TaskState::Running);
    set_status(&mut state, 2, Phase::Completed, "");
    put(
        &mut state,
        &crate::schema::keys::document_key("restored", "id-a"),
        &json!(true),
    );
    assert_eq!(health(&state)[0], "degraded");
}

#[test]
fn a_silent_host_is_named_if_it_has_a_task() {
    let mut state = cluster();
    let service = deploy(&mut state, &compose_spec());
    add_task(&mut state, &task('1', 1, "id-b"), TaskState::Running);
    let warnings = silent_host_warnings(&state, &service, &["a", "b"].map(str::to_owned));
    assert!(warnings.len() == 1 && warnings[0].contains("host b"), "{warnings:?}");
}
