//! Tests of what clients see of services and tasks.

use std::net::Ipv4Addr;

use berth_wire::ids::ServiceId;
use serde_json::{Value, json};

use super::{Filters, find_task, list_services, list_tasks, service_document, task_document};
use crate::schema::State;
use crate::services::parse::json::text;
use crate::services::parse::tests::{cluster, deploy, put, spec_with, task};
use crate::services::{Change, Desired, Phase, ServiceStatus, Task, TaskReport, TaskState, keys};

const POLL: &str = "service=s1 _up-to-date=true";

fn filters(pairs: &str) -> Filters {
    let mut filters = Filters::new();
    for (name, value) in pairs.split(' ').filter_map(|pair| pair.split_once('=')) {
        filters.entry(name.to_owned()).or_default().push(value.to_owned());
    }
    filters
}

pub(crate) fn add_task(state: &mut State, task: &Task, reported: TaskState) {
    let report = TaskReport {
        state: reported,
        addresses: [("n2".to_owned(), Ipv4Addr::new(10, 58, 2, 9))].into(),
        ..TaskReport::default()
    };
    put(state, &keys::task(&task.id), &json!(task));
    if reported > TaskState::Preparing {
        put(state, &keys::report(&task.id), &json!(report));
    }
}

pub(crate) fn set_status(state: &mut State, generation: u64, phase: Phase, failure: &str) {
    let status = ServiceStatus {
        generation,
        phase,
        failure: failure.into(),
        ..ServiceStatus::default()
    };
    put(state, &keys::status(&ServiceId::new("s1")), &json!(status));
}

/// The first digit of each task that Docker's client gets, or the error.
fn listed(state: &State, pairs: &str) -> String {
    match list_tasks(state, &filters(pairs), true) {
        Ok(tasks) => tasks.map(|task| text(&task["ID"])[..1].to_owned()).collect(),
        Err(error) => format!("{:?} {error}", error.kind()),
    }
}

#[test]
fn update_status_is_that_of_the_current_generation() {
    let mut state = cluster();
    let mut service = deploy(&mut state, &spec_with("Labels", Value::Null));
    for (change, generation, phase, expected) in [
        (Change::Create, 2, Phase::Completed, ""),
        (Change::Scale, 2, Phase::Deploying, ""),
        (Change::Unchanged, 1, Phase::Paused, "completed"),
        (Change::Update, 1, Phase::Completed, "updating"),
        (Change::Update, 2, Phase::Paused, "paused"),
        (Change::Rollback, 1, Phase::Paused, "rollback_started"),
        (Change::Rollback, 2, Phase::Completed, "rollback_completed"),
    ] {
        service.change = change;
        set_status(&mut state, generation, phase, "");
        let document = service_document(&state, &service, false);
        assert_eq!(text(&document["UpdateStatus"]["State"]), expected, "{change:?}");
    }
}

#[test]
fn shows_ports_and_addresses() {
    let mut state = cluster();
    let ports = json!([{ "TargetPort": 81, "PublishMode": "host" }, { "Name": "http", "TargetPort": 80 }]);
    let mut service = deploy(&mut state, &spec_with("EndpointSpec.Ports", ports));
    service.current.settings.ingress[0].published = 30_000;
    let key = crate::schema::keys::claim(Ipv4Addr::new(10, 58, 2, 5));
    put(&mut state, &key, &json!({ "network": "n2", "service": "s1" }));
    let endpoint = &service_document(&state, &service, false)["Endpoint"];
    let expected = json!([
        { "Protocol": "tcp", "TargetPort": 81, "PublishMode": "host" },
        { "Name": "http", "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30_000, "PublishMode": "ingress" },
    ]);
    assert_eq!(endpoint["Ports"], expected);
    assert_eq!(
        endpoint["VirtualIPs"],
        json!([{ "NetworkID": "n2", "Addr": "10.58.2.5/24" }])
    );

    let running = task('1', 1, "id-a");
    add_task(&mut state, &running, TaskState::Running);
    let document = task_document(&state, find_task(&state, &running.name("web")).unwrap());
    assert_eq!(document["NetworksAttachments"][0]["Addresses"][0], "10.58.2.9/24");
}

#[test]
fn shows_task_states_as_swarm_does() {
    for (host, desired, reported, expected) in [
        ("", Desired::Ready, TaskState::Pending, ["running", "pending"]),
        ("id-a", Desired::Ready, TaskState::Preparing, ["ready", "preparing"]),
        ("id-a", Desired::Running, TaskState::Failed, ["shutdown", "failed"]),
        ("id-a", Desired::Shutdown, TaskState::Running, ["shutdown", "running"]),
        ("lost", Desired::Running, TaskState::Running, ["running", "pending"]),
        ("lost", Desired::Shutdown, TaskState::Running, ["shutdown", "shutdown"]),
    ] {
        let mut state = cluster();
        deploy(&mut state, &spec_with("Labels", Value::Null));
        let task = Task {
            desired,
            ..task('1', 1, host)
        };
        add_task(&mut state, &task, reported);
        let shown = task_document(&state, find_task(&state, "11").unwrap());
        assert_eq!([&shown["DesiredState"], &shown["Status"]["State"]].map(text), expected);
    }
}

#[test]
fn filters_lists() {
    let mut state = cluster();
    let mut service = deploy(&mut state, &spec_with("Labels.tier", json!("front")));
    add_task(&mut state, &task('1', 1, "id-a"), TaskState::Running);
    add_task(&mut state, &task('2', 2, "id-b"), TaskState::Failed);
    for (pairs, expected) in [
        ("service=web label=tier=front runtime=container", "12"),
        ("label=tier label=other", ""),
        ("node=b", "2"),
        ("name=web.1", "1"),
        ("id=22 id=33", "2"),
        ("desired-state=Running", "1"),
        (POLL, "1"),
        ("service=db", "NotFound service db not found"),
        ("node=c", "NotFound node c not found"),
        ("color=red", "Invalid invalid filter 'color'"),
    ] {
        assert_eq!(listed(&state, pairs), expected, "{pairs}");
    }
    let services = |pairs: &str| {
        list_services(&state, &filters(pairs), true)
            .unwrap()
            .collect::<Vec<_>>()
    };
    assert_eq!(services("name=w label=tier")[0]["ServiceStatus"]["RunningTasks"], 1);
    assert!(services("mode=global").is_empty());

    service.change = Change::Remove;
    put(&mut state, &keys::service(&ServiceId::new("s1")), &json!(service));
    assert_eq!(listed(&state, "label=tier"), "1");
}

/// docker/cli#6752
#[test]
fn only_the_clients_poll_fails_after_a_rollback() {
    let mut state = cluster();
    let mut service = deploy(&mut state, &spec_with("Labels", Value::Null));
    (service.change, service.rollback_cause) = (Change::Rollback, "crash".into());
    put(&mut state, &keys::service(&ServiceId::new("s1")), &json!(service));
    add_task(&mut state, &task('1', 1, "id-a"), TaskState::Starting);
    assert_eq!(listed(&state, POLL), "1");
    add_task(&mut state, &task('1', 1, "id-a"), TaskState::Running);
    assert_eq!(listed(&state, POLL), "Conflict update rolled back: crash");
    assert_eq!(listed(&state, "service=s1"), "1");
    assert_eq!(list_tasks(&state, &filters(POLL), false).unwrap().count(), 1);
}

/// docker/cli#663
#[test]
fn the_clients_poll_fails_if_tasks_do_not_come() {
    let mut state = cluster();
    let mut service = deploy(&mut state, &spec_with("Labels", Value::Null));
    set_status(&mut state, 2, Phase::Deploying, "no progress for 9s");
    assert_eq!(listed(&state, POLL), "Conflict no progress for 9s");

    service.change = Change::Rollback;
    put(&mut state, &keys::service(&ServiceId::new("s1")), &json!(service));
    let tolerated = ServiceStatus {
        generation: 2,
        phase: Phase::Completed,
        failed_slots: ["1".to_owned()].into(),
        ..ServiceStatus::default()
    };
    put(&mut state, &keys::status(&ServiceId::new("s1")), &json!(tolerated));
    assert_eq!(
        listed(&state, POLL),
        "Conflict only 0 of 1 tasks run. See why: `docker service ps web`"
    );
}

#[test]
fn the_client_waits_for_every_host_of_a_global_service() {
    let mut state = cluster();
    deploy(&mut state, &spec_with("Mode.Global", json!({})));
    add_task(&mut state, &task('1', 0, "id-a"), TaskState::Running);
    let tasks: Vec<_> = list_tasks(&state, &filters(POLL), true).unwrap().collect();
    let shown = tasks
        .iter()
        .map(|task| [&task["NodeID"], &task["Status"]["State"]].map(text));
    assert_eq!(shown.collect::<Vec<_>>(), [["id-a", "running"], ["id-b", "new"]]);
    state.leases.clear();
    assert!(listed(&state, POLL).starts_with("Conflict no suitable node"));
}

fn job_task(digit: char, slot: u64, host: &str, iteration: u64) -> Task {
    Task {
        iteration: Some(iteration),
        generation: iteration,
        ..task(digit, slot, host)
    }
}

/// One field of each task in the client's poll.
fn polled(state: &State, pointer: &str) -> Value {
    let tasks = list_tasks(state, &filters(POLL), true).unwrap();
    tasks.map(|task| json!(task.pointer(pointer))).collect()
}

/// docker/cli#2979
#[test]
fn the_client_follows_the_current_run_of_a_job() {
    let mut state = cluster();
    deploy(&mut state, &spec_with("Mode.ReplicatedJob.TotalCompletions", json!(2)));
    add_task(&mut state, &job_task('1', 1, "id-a", 2), TaskState::Complete);
    add_task(&mut state, &job_task('2', 2, "id-a", 1), TaskState::Complete);
    assert_eq!(polled(&state, "/Slot"), json!([0]));
    assert_eq!(polled(&state, "/DesiredState"), json!(["complete"]));
    assert_eq!(polled(&state, "/JobIteration/Index"), json!([2]));
    let job = &list_services(&state, &filters("mode=replicated-job"), true)
        .unwrap()
        .next()
        .unwrap();
    assert_eq!(job["JobStatus"]["JobIteration"]["Index"], 2);
    assert_eq!(job["ServiceStatus"]["CompletedTasks"], 1);
    set_status(&mut state, 2, Phase::Deploying, "task 3 failed");
    assert_eq!(listed(&state, POLL), "Conflict task 3 failed");
}

#[test]
fn the_client_waits_for_the_hosts_of_a_global_job_until_it_is_completed() {
    let mut state = cluster();
    deploy(&mut state, &spec_with("Mode.GlobalJob", json!({})));
    add_task(&mut state, &job_task('1', 0, "id-a", 2), TaskState::Complete);
    assert_eq!(polled(&state, "/Status/State"), json!(["complete", "new"]));
    add_task(&mut state, &job_task('2', 0, "id-b", 2), TaskState::Running);
    state.leases.remove("id-b");
    set_status(&mut state, 2, Phase::Completed, "");
    assert_eq!(polled(&state, "/Status/State"), json!(["complete", "complete"]));
}

#[test]
fn the_client_does_not_wait_for_a_schedule() {
    let (mut state, mut spec) = (cluster(), spec_with("Mode.ReplicatedJob", json!({})));
    spec["Labels"] = json!({ "berth.cron": "* * * * *" });
    deploy(&mut state, &spec);
    assert_eq!(polled(&state, "/Status/State"), json!(["complete"]));
    assert_eq!(listed(&state, "service=s1"), "");
    let first_run = ServiceStatus {
        cron_run: Some(7),
        ..ServiceStatus::default()
    };
    put(&mut state, &keys::status(&ServiceId::new("s1")), &json!(first_run));
    assert_eq!(polled(&state, "/JobIteration/Index"), json!([0, 7]));
}

#[test]
fn a_task_that_was_scaled_away_counts_until_it_has_stopped() {
    for (host, reported, count, health) in [
        ("id-b", TaskState::Running, 2, "deploying"),
        ("id-b", TaskState::Shutdown, 1, "running"),
        ("lost", TaskState::Running, 1, "running"),
    ] {
        let (mut state, mut surplus) = (cluster(), task('2', 2, host));
        deploy(&mut state, &spec_with("Labels", Value::Null));
        set_status(&mut state, 2, Phase::Completed, "");
        add_task(&mut state, &task('1', 1, "id-a"), TaskState::Running);
        surplus.desired = Desired::Remove;
        add_task(&mut state, &surplus, reported);
        assert_eq!(polled(&state, "/DesiredState"), json!(vec!["running"; count]));
        let service = list_services(&state, &filters(""), true).unwrap().next().unwrap();
        assert_eq!(service["ServiceStatus"]["RunningTasks"], count);
        assert_eq!(
            serde_json::json!(crate::report::stacks::summaries(&state, None)[0])["state"],
            health
        );
    }
}
