//! A volume has one writer unless the user says otherwise.

use serde_json::Value;

use super::*;
use crate::services::commands::roll_back_service;
use crate::services::parse::parse_spec;
use crate::services::parse::tests::{cluster, spec_with};
use crate::services::writers::writer_warnings;
use crate::tests::service_id;

fn mount(kind: &str, source: &str, is_read_only: bool) -> Value {
    json!({ "Mounts": [{ "Type": kind, "Source": source, "Target": "/data", "ReadOnly": is_read_only }] })
}

/// One start-first replica on `a` with this container spec, which is slow to stop.
fn database(mut container: Value, replicas: Option<u64>) -> Web {
    container["Image"] = json!("app");
    let sent = spec_with("TaskTemplate.ContainerSpec", container);
    let mut web = Web::create_in(Cluster::with_hosts(&["a"]), |spec| {
        spec.task = parse_spec(&cluster(), &sent, &BTreeMap::new()).unwrap().task;
        spec.settings.replicas = replicas;
        (spec.settings.update.starts_first, spec.settings.rollback.starts_first) = (true, true);
    });
    web.is_slow = |step| matches!(step, TaskStep::Stop { .. });
    web
}

fn processes(web: &Web) -> Vec<TaskId> {
    let runs = |task: &&LocalTask| {
        task.container
            .as_ref()
            .is_some_and(|one| one.run_state == RunState::Running)
    };
    let running = web.engines.values().flat_map(BTreeMap::values).filter(runs);
    running.map(|task| task.record.id.clone()).collect()
}

/// Checks that `change` replaces the only task, and starts the new one only once the old one has stopped.
#[track_caller]
fn assert_stops_first(web: &mut Web, change: impl FnOnce(&mut Web)) {
    let old = processes(web);
    web.is_slow = |step| matches!(step, TaskStep::Stop { .. });
    change(web);
    web.wait(MONITOR_MS);
    assert_eq!(processes(web), old);
    web.finish_slow_steps();
    assert_eq!(processes(web).len(), 1);
    assert_ne!(processes(web), old);
}

#[test]
fn only_writable_data_prevents_start_first_and_the_deploy_says_so() {
    let binds = |bind: &str| json!({ "Labels": { "berth.options": json!({ "Binds": [bind] }).to_string() } });
    for (container, overlaps) in [
        (mount("volume", "data", false), false),
        (mount("volume", "data-{{.Task.Slot}}", false), false),
        (mount("bind", "/srv/data", false), false),
        (binds("/srv/data:/data:z"), false),
        (binds("/srv/data:/data:z,ro"), true),
        (mount("volume", "data", true), true),
        (mount("volume", "", false), true),
        (mount("volume", "data-{{.Task.ID}}", false), true),
        (mount("bind", "/var/run/docker.sock", false), true),
    ] {
        let mut web = database(container.clone(), Some(1));
        web.set_image("v2");
        assert_eq!(processes(&web).len() == 2, overlaps, "{container}");
        assert_eq!(
            writer_warnings(&web.cluster.state, &service_id("web")).is_empty(),
            overlaps,
            "{container}"
        );
    }
}

#[test]
fn label_allows_the_overlap() {
    let mut web = database(mount("volume", "data", false), Some(1));
    web.spec.spec = json!({ "Labels": { "berth.overlap": "true" } }).try_into().unwrap();
    web.set_image("v2");
    assert_eq!(web.images(), ["v1", "v2"]);
    assert!(writer_warnings(&web.cluster.state, &service_id("web")).is_empty());
    for (path, value) in [("Labels", "yes"), ("TaskTemplate.ContainerSpec.Labels", "true")] {
        let spec = spec_with(path, json!({ "berth.overlap": value }));
        assert!(matches!(
            parse_spec(&cluster(), &spec, &BTreeMap::new()),
            Err(CommandError::Invalid(_))
        ));
    }
}

#[test]
fn every_replacement_waits_for_the_last_writer() {
    for replicas in [Some(1), None] {
        let mut web = database(mount("volume", "data", false), replicas);
        assert_stops_first(&mut web, |web| web.set_image("v2"));
        assert_stops_first(&mut web, |web| {
            let rollback = roll_back_service(&web.cluster.state, &service_id("web"), 2, None, 0).unwrap();
            assert!(web.cluster.write(&rollback));
        });
        assert_stops_first(&mut web, |web| {
            for task in web.engines.values_mut().flat_map(BTreeMap::values_mut) {
                task.container.as_mut().unwrap().problem = "unhealthy container".to_owned();
            }
        });
        assert_stops_first(&mut web, |web| {
            let remove = remove_service(&web.cluster.state, &service_id("web"), 0).unwrap();
            assert!(web.cluster.write(&remove));
            let create = create_service(&web.cluster.state, &service_id("again"), &web.deploy()).unwrap();
            assert!(web.cluster.write(&create));
        });
    }
}

#[test]
fn scaling_and_draining_wait_for_the_last_writer_of_a_path() {
    let mut web = database(mount("bind", "/srv/data", false), Some(1));
    assert_stops_first(&mut web, |web| {
        web.update(|spec| spec.settings.replicas = Some(0));
        web.update(|spec| spec.settings.replicas = Some(1));
    });
    web.cluster.set_host_document("b", |_| {});
    web.cluster.revive("b");
    web.update(|spec| spec.settings.is_stateless = true);
    assert_stops_first(&mut web, |web| web.drain("a"));
    assert_stops_first(&mut web, |web| {
        web.update(|spec| spec.settings.replicas = Some(0));
        (web.spec.name, web.spec.settings.replicas) = ("next".to_owned(), Some(1));
        let create = create_service(&web.cluster.state, &service_id("next"), &web.deploy()).unwrap();
        assert!(web.cluster.write(&create));
    });
}

#[test]
fn host_stops_first_even_if_an_overlap_was_planned() {
    assert_stops_first(&mut database(mount("volume", "data", false), Some(1)), |web| {
        let slow_stop = std::mem::replace(&mut web.is_slow, |_| true);
        web.set_image("v2");
        let mut task = Task::clone(web.active()[1].task);
        task.starts_first = true;
        web.cluster.put_json(&crate::services::keys::task(&task.id), &task);
        web.is_slow = slow_stop;
    });
}
