//! Slots follow their volumes. These tests write the hosts' part of a move by hand.

use berth_wire::message::{Fragment as _, Remedy};

use super::*;
use crate::services::Job;
use crate::services::constraints::bound_replica_on;
use crate::tests::ErrorKind;
use crate::tests::host_id;
use crate::volumes::commands::drain_with_volumes;
use crate::volumes::orders::check_creation;
use crate::volumes::promotion::{Listings, PromoteOptions, plan_promotion};
use crate::volumes::users::future_tasks;
use crate::volumes::{MovePhase, VolumeMove};

/// Two replicas that share the volume `data` on `a`.
fn with_shared_volume() -> Web {
    let mut web = Web::create(|spec| {
        spec.settings.replicas = Some(2);
        spec.settings.restart.condition = RestartCondition::Never;
        spec.task.volumes = ["data".to_owned()].into();
        spec.settings.shared_volumes = ["data".to_owned()].into();
    });
    report_volume_on(&mut web, "a");
    web
}

/// Only `holder` reports the volume `data`; with an empty name, no host does. Otherwise `a` reports an old copy.
fn report_volume_on(web: &mut Web, holder: &str) {
    for host in HOSTS {
        let old_copy = (host == "a").then(|| crate::volumes::old_copy_name("data", "0123456789ab"));
        let volumes = (host == holder)
            .then(|| "data".to_owned())
            .or(old_copy)
            .into_iter()
            .collect();
        web.cluster
            .publish_status(host, |status| status.inventory.volumes = volumes);
    }
}

fn begin_move(web: &mut Web) {
    let drain = drain_with_volumes(&web.cluster.state, &host_id("a")).unwrap();
    assert!(web.cluster.write(&drain));
    web.settle();
}

fn advance(web: &mut Web, phase: MovePhase) {
    let mut moving = VolumeMove::clone(&web.cluster.state.volume_moves["a"]);
    moving.phase = phase;
    if phase == MovePhase::Arrived {
        report_volume_on(web, moving.target.as_str());
    }
    web.cluster.put_json(&keys::volume_move(&host_id("a")), &moving);
    web.settle();
}

#[test]
fn slots_stop_together_and_start_on_the_target_without_failing_an_update() {
    let mut web = with_shared_volume();
    begin_move(&mut web);
    assert_eq!(explain_slots(&web.cluster.state)[0].stays, "");
    assert!(bound_replica_on(&web.cluster.state, &host_id("b")).is_some());
    assert_eq!(web.hosts(), ["a", "a"]);
    advance(&mut web, MovePhase::Copied);
    assert!(web.hosts().is_empty());
    advance(&mut web, MovePhase::Committed);
    web.set_image("v2");
    web.wait(2 * DEADLINE_MS);
    assert_eq!(
        explain_slots(&web.cluster.state)[0].waits,
        "waits for its volume data, which moves to b"
    );
    advance(&mut web, MovePhase::Arrived);
    web.wait(MONITOR_MS);
    assert_eq!((web.hosts(), web.images()), (vec!["b"; 2], vec!["v2"; 2]));
    assert!(web.cluster.state.volume_moves.is_empty());
}

#[test]
fn stopped_slots_follow_their_volume_without_starting() {
    let mut web = with_shared_volume();
    web.set_stopped(true);
    assert!(bound_replica_on(&web.cluster.state, &host_id("a")).is_some());
    begin_move(&mut web);
    for phase in [MovePhase::Copied, MovePhase::Committed, MovePhase::Arrived] {
        advance(&mut web, phase);
    }
    assert!(web.hosts().is_empty() && web.cluster.state.volume_moves.is_empty());
    web.set_stopped(false);
    assert_eq!(web.hosts(), ["b"; 2]);
}

#[test]
fn slots_return_to_the_source_after_an_abort() {
    let mut web = with_shared_volume();
    begin_move(&mut web);
    advance(&mut web, MovePhase::Copied);
    web.cluster.set_availability("a", Availability::Active);
    web.settle();
    assert_eq!((web.hosts(), web.min_running), (vec!["a"; 2], 0));
}

#[test]
fn drain_keeps_the_remedies_of_failed_moves() {
    let remedy = Remedy::new("berth volume prune").on_host("b");
    let mut web = with_shared_volume();
    begin_move(&mut web);

    // The move fails for each of the two possible targets.
    for _ in 0..2 {
        let mut moving = VolumeMove::clone(&web.cluster.state.volume_moves["a"]);
        moving.error = format!("the disk is full: {}", remedy.to_message().text());
        moving.remedies = vec![remedy.clone()];
        web.cluster.put_json(&keys::volume_move(&host_id("a")), &moving);
        web.settle();
    }

    let drain = &web.cluster.state.volume_drains["a"];
    assert!(drain.stays["data"].contains("the disk is full"));
    assert!(drain.remedies.contains(&remedy));
}

#[test]
fn slot_that_gave_up_finds_its_volume_at_the_next_deploy() {
    let mut web = with_shared_volume();
    web.exit(2, "v1", 1);
    begin_move(&mut web);
    advance(&mut web, MovePhase::Copied);
    advance(&mut web, MovePhase::Arrived);
    assert_eq!(
        (web.hosts(), bound_replica_on(&web.cluster.state, &host_id("a"))),
        (vec!["b"], None)
    );
    web.cluster.lose_hosts(&["a"]);
    web.update(|_| {});
    assert_eq!(web.hosts(), ["b", "b"]);
}

#[test]
fn volumes_stay_usable_for_a_service_without_replicas() {
    for (templates, names, moved) in [
        (["d{{.Task.Slot}}", "e{{.Task.Slot}}"], ["d1", "e1"], Some(2)),
        (["d{{.Node.ID}}", "logs"], ["da", "logs"], None),
    ] {
        let mut web = Web::create(|spec| {
            spec.settings.replicas = Some(0);
            spec.task.volumes = templates.map(str::to_owned).into();
        });
        web.cluster
            .publish_status("a", |status| status.inventory.volumes = names.map(str::to_owned).into());
        begin_move(&mut web);
        let moving = web.cluster.state.volume_moves.get("a");
        assert_eq!(moving.map(|moving| moving.volumes.len()), moved);
    }
}

#[test]
fn volume_of_an_idle_global_slot_stays_on_its_host() {
    for job in [
        None,
        Some(Job {
            max_concurrent: 0,
            cron: None,
            timeout_ms: None,
        }),
    ] {
        // The service gets no task, since its only host is paused.
        let mut cluster = Cluster::with_hosts(&HOSTS);
        cluster.set_availability("a", Availability::Pause);
        let mut web = Web::create_in(cluster, |spec| {
            spec.settings.replicas = None;
            spec.settings.job = job;
            spec.settings
                .constraints
                .push(parse_constraint("node.id == a").unwrap());
            spec.task.volumes = ["data-{{.Task.Slot}}".to_owned()].into();
        });
        assert!(web.active().is_empty());
        web.cluster
            .publish_status("a", |status| status.inventory.volumes = ["data-a".to_owned()].into());

        begin_move(&mut web);

        let state = &web.cluster.state;
        assert!(state.volume_moves.is_empty());
        assert_eq!(
            state.volume_drains["a"].stays["data-a"],
            "service web names its volume after the host"
        );
    }
}

#[test]
fn third_host_does_not_create_a_volume_that_is_in_transit() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    cluster.publish_status("c", |status| status.inventory.volumes = ["own".to_owned()].into());
    let mut web = Web::create_in(cluster, |spec| {
        spec.settings.replicas = Some(1);
        spec.task.volumes = ["own".to_owned()].into();
    });
    assert_eq!(web.hosts(), ["c"]);
    let moving = VolumeMove {
        volumes: ["data".to_owned()].into(),
        phase: MovePhase::Released,
        ..VolumeMove::new(host_id("a"), host_id("b"))
    };
    web.cluster.put_json(&keys::volume_move(&host_id("a")), &moving);
    web.spec.task.volumes.insert("data".to_owned());
    web.set_image("v2");
    web.wait(MONITOR_MS);
    assert_eq!(web.images(), ["v1"]);
}

/// Two slots that have ended on `a`, which no longer has their volume.
fn with_forgotten_move() -> Web {
    let mut web = with_shared_volume();
    web.exit(1, "v1", 1);
    web.exit(2, "v1", 1);
    report_volume_on(&mut web, "");
    web
}

#[test]
fn slots_follow_a_move_that_a_restore_has_forgotten() {
    let mut web = with_forgotten_move();
    report_volume_on(&mut web, "b");
    web.update(|_| {});
    web.wait(MONITOR_MS);
    assert_eq!(web.hosts(), ["b", "b"]);
}

#[test]
fn no_volume_is_created_until_all_hosts_have_reported_after_a_restore() {
    let mut web = with_forgotten_move();
    let marker = keys::document_key("restored", "b");
    web.cluster.lose_hosts(&["b"]);
    web.cluster.put_json(&marker, &true);
    web.update(|_| {});
    web.wait(30_000);
    assert!(web.hosts().is_empty());
    assert!(
        web.active()[0]
            .task
            .pending_reason
            .contains("b may have got since the backup")
    );
    report_volume_on(&mut web, "b");
    web.cluster.revive("b");
    web.wait(MONITOR_MS);
    assert_eq!(web.hosts(), ["b", "b"]);
}

#[test]
fn the_target_checks_running_waiting_and_future_tasks() {
    let checked = |web: &Web| -> Vec<String> {
        let tasks = future_tasks(&web.cluster.state, &web.cluster.state.volume_moves["a"]);
        assert!(
            tasks
                .iter()
                .all(|task| task.body["Labels"]["com.docker.swarm.node.id"] == "b")
        );
        tasks.iter().map(|task| task.revision.image.id.clone()).collect()
    };
    let mut web = with_shared_volume();
    begin_move(&mut web);
    assert_eq!(checked(&web), ["v1"; 2]);
    advance(&mut web, MovePhase::Copied);
    assert_eq!(checked(&web), ["v1"; 2]);
    web.set_image("v2");
    assert!(checked(&web).contains(&"v2".to_owned()));
    web.update(|spec| spec.settings.replicas = Some(0));
    assert_eq!(checked(&web), ["v2"]);
}

const OLD_COPY: &str = "data.moved-0123456789ab";

/// Promotes the old copy on `b`, which is from time 5, while `a` is silent or has one volume. Returns the notes.
fn promote(web: &Web, on_a: Option<(&str, i64)>, force: bool, replace: bool) -> Result<String, String> {
    let volumes = [("a", on_a), ("b", Some((OLD_COPY, 5)))].into_iter();
    let listings: Listings = volumes
        .filter_map(|(host, one)| one.map(|(name, time)| (host_id(host), BTreeMap::from([(name.to_owned(), time)]))))
        .collect();
    let plan = plan_promotion(
        &web.cluster.state,
        &listings,
        OLD_COPY,
        PromoteOptions { force, replace },
    );
    let plan = plan.map_err(|error| error.to_string())?;
    assert_eq!(
        (plan.host.as_str(), plan.replaced_on.clone()),
        ("b", replace.then(|| host_id("a")))
    );
    Ok(berth_wire::message::Message::join(plan.notes, "\n").into_text())
}

#[test]
fn an_old_copy_is_not_promoted_while_a_newer_one_may_exist() {
    let mut web = with_shared_volume();
    let other = "data.moved-ffffffffffff";
    for (on_a, doubt) in [
        (None, "a does not respond"),
        (Some(("data", 1)), "exists on a"),
        (Some((other, 6)), "on a is a newer old copy"),
    ] {
        assert!(promote(&web, on_a, false, false).unwrap_err().contains(doubt));
        assert!(promote(&web, on_a, true, false).unwrap().contains(doubt));
    }
    assert_eq!(promote(&web, Some((other, 4)), false, false).unwrap(), "");
    assert_eq!(promote(&web, Some(("data", 9)), false, true).unwrap(), "");
    begin_move(&mut web);
    assert!(promote(&web, None, true, false).unwrap_err().contains("is moving"));
}

#[test]
fn no_empty_volume_is_created_for_a_waiting_replica() {
    let mut web = with_shared_volume();
    web.cluster
        .publish_status("b", |status| status.inventory.volumes = [OLD_COPY.to_owned()].into());
    assert!(check_creation(&web.cluster.state, &host_id("b"), "data", true).is_ok());
    web.cluster.lose_hosts(&["a"]);
    assert_eq!(
        check_creation(&web.cluster.state, &host_id("b"), "data", true)
            .unwrap_err()
            .kind(),
        ErrorKind::Conflict
    );
    web.update(|spec| spec.settings.replicas = Some(0));
    assert!(check_creation(&web.cluster.state, &host_id("b"), "data", true).is_ok());
}
