//! A change costs as much as its size. The test cluster compares each round with a full one.

use super::*;
use crate::services::ownership::{Owned, image_owner};
use crate::services::standby::{StandbyImages, missing_images};
use crate::tests::{host_id, service_id};
use crate::{Changes, State};

/// One replica of `web` on `a`, and further services on `b` with two images.
fn web_among(others: usize) -> Web {
    let on = |host: &str| vec![parse_constraint(&format!("node.id=={host}")).unwrap()];
    let mut web = Web::create(|spec| (spec.settings.replicas, spec.settings.constraints) = (Some(1), on("a")));
    for number in 0..others {
        let mut deploy = web.deploy();
        (deploy.parsed.name, deploy.parsed.settings.constraints) = (format!("s{number}"), on("b"));
        deploy.image.as_mut().unwrap().0.id = format!("v{}", number % 2);
        let create = create_service(&web.cluster.state, &service_id(&deploy.parsed.name), &deploy).unwrap();
        assert!(web.cluster.write(&create));
    }
    web.wait(MONITOR_MS);
    web
}

#[test]
fn an_update_makes_the_scheduler_visit_no_other_service() {
    let [few, many] = [1, 40].map(|others| {
        let mut web = web_among(others);
        let before = web.cluster.scheduler.service_visits();
        web.set_image("v2");
        web.wait(MONITOR_MS);
        assert_eq!(web.status().phase, Phase::Completed);
        web.cluster.scheduler.service_visits() - before
    });
    assert!(few > 0);
    assert_eq!(many, few);
}

#[test]
fn an_update_concerns_only_the_task_agent_of_its_host() {
    let mut web = web_among(3);
    let before = web.cluster.state.clone();
    web.set_image("v2");
    let changes = Changes::between(&before, &web.cluster.state);
    assert_eq!(
        HOSTS.map(|host| changes.concern_tasks_on(&host_id(host), &web.engines[host])),
        [true, false, false]
    );
    assert_eq!(
        HOSTS.map(|host| changes.concern_containers_on(&host_id(host), |_| false)),
        [false; 3]
    );
    assert_eq!(changes.deploys(), [&service_id("web")].into());
}

#[test]
fn standby_images_and_their_owners_equal_the_full_computation() {
    let (mut web, mut last) = (web_among(3), State::default());
    let mut standbys = HOSTS.map(|host| (host, StandbyImages::default()));
    let (mut seed, mut fetches) = (1_u64, 0);
    let mut random = |count: u64| {
        seed = seed * 48_271 % 0x7fff_ffff;
        usize::try_from(seed % count).unwrap()
    };
    for _ in 0..300 {
        let (host, image) = (HOSTS[random(3)], format!("v{}", random(5)));
        match random(8) {
            0 | 1 => web.set_image(&image),
            2 => web
                .cluster
                .set_availability(host, [Availability::Active, Availability::Pause][random(2)]),
            3 => web.cluster.put(
                &keys::document_key("leases", "b"),
                [None, Some(HOST_LEASE_VALUE)][random(2)],
            ),
            4 => web.wait(MONITOR_MS),
            _ => web.cluster.publish_status(host, |status| {
                if status.inventory.images.remove(&image).is_none() {
                    status.inventory.images.insert(image.clone(), Vec::new());
                }
            }),
        }
        let state = &web.cluster.state;
        for (host, standby) in &mut standbys {
            standby.update(Changes::between(&last, state), &host_id(host));
            assert!(standby.missing().eq(missing_images(state, &host_id(host))));
            fetches += standby.missing().count();
        }
        let owned = Owned::on_host(state, &host_id(host));
        assert_eq!(image_owner(state, &image).is_some(), owned.owner(&image).is_some());
        last = state.clone();
    }
    assert!(fetches > 0);
}

#[test]
fn a_record_of_volumes_that_was_written_whole_returns_to_parts() {
    let mut web =
        Web::create(|spec| (spec.settings.replicas, spec.task.volumes) = (Some(1), ["data".to_owned()].into()));
    let record = web.cluster.state.slot_volumes["a"].value.clone();
    web.cluster.put_json(&keys::document_key("slot-volumes", "a"), &*record);
    assert!(web.cluster.state.layout.slot_volumes.is_whole(&host_id("a")));
    web.settle();
    assert!(!web.cluster.state.layout.slot_volumes.is_whole(&host_id("a")));
    assert_eq!(web.cluster.state.slot_volumes["a"].value, record);
}

#[test]
fn services_that_wait_for_a_matching_host_cost_an_update_nothing() {
    let [few, many] = [1, 10].map(|others| {
        let mut web = web_among(others);
        web.cluster.lose_hosts(&["b"]);
        // That has advanced only the monotonic clock, so the next round is a full one.
        web.set_image("v2");
        web.wait(MONITOR_MS);
        let pending = |web: &Web| web.active().iter().filter(|one| one.task.host.is_none()).count();
        assert_eq!(pending(&web), others);
        let before = web.cluster.scheduler.service_visits();
        web.set_image("v3");
        let visits = web.cluster.scheduler.service_visits() - before;
        web.cluster.revive("b");
        web.settle();
        assert_eq!(pending(&web), 0);
        visits
    });
    assert_eq!(many, few);
}

#[test]
fn a_restore_mark_concerns_only_the_task_agent_of_its_host() {
    let mut web = web_among(1);
    web.cluster.put(&keys::document_key("restored", "c"), Some("1"));
    let changes = Changes::between(&web.cluster.state, &web.cluster.state);
    assert_eq!(
        HOSTS.map(|host| changes.concern_tasks_on(&host_id(host), &web.engines[host])),
        [false, false, true]
    );
}
