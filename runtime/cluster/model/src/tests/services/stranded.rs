//! Replicas whose host has a lease, but is isolated or hangs.

use berth_wire::docker::{ContainerSummary, MountPoint};
use berth_wire::network::Transport;

use super::*;
use crate::tests::host_id;

/// One replica on `a`, behind the routing mesh.
fn published(change: fn(&mut ParsedSpec)) -> Web {
    let web = Web::create_in(Cluster::with_network(&["abcd"]), |spec| {
        spec.settings.replicas = Some(1);
        spec.task.ingress_targets = [(80, Transport::Tcp)].into();
        change(spec);
    });
    assert_eq!(web.hosts(), ["a"]);
    web
}

fn add_volume(spec: &mut ParsedSpec) {
    spec.task.volumes = ["data".to_owned()].into();
}

#[test]
fn replica_leaves_a_host_that_stays_isolated() {
    let mut web = published(|_| {});
    for (links, host) in [("bcd", "a"), ("abcd", "a"), ("bcd", "a"), ("bcd", "b")] {
        web.cluster.link(&[links]);
        web.wait(10_000);
        assert_eq!(web.hosts(), [host]);
    }
}

#[test]
fn replica_stays_if_it_has_data_or_no_host_is_better() {
    let pin: fn(&mut ParsedSpec) =
        |spec| spec.settings.constraints = vec![parse_constraint("node.hostname==a").unwrap()];
    for (mut web, links, is_explained) in [
        (published(add_volume), "bcd", true),
        (published(pin), "bcd", true),
        (published(|_| {}), "", true),
        (published(|_| {}), "ab", false),
        (published(|spec| spec.task.ingress_targets.clear()), "bcd", false),
    ] {
        let before = web.cluster.state.services.tasks.clone();
        web.cluster.link(&[links]);
        web.wait(DEADLINE_MS);
        assert_eq!(web.cluster.state.services.tasks, before);
        let reasons = explain_service(&web.cluster.state, "web").unwrap().reasons.concat();
        assert_eq!(reasons.contains("no other host reaches the tasks on a"), is_explained);
    }
}

#[test]
fn failed_replica_that_does_not_stop_is_replaced_elsewhere_unless_it_has_data() {
    for (mut web, host) in [(published(|_| {}), "b"), (published(add_volume), "a")] {
        let old = web.active()[0];
        let key = crate::services::keys::report(&old.task.id);
        let mut report = json!(*old.report.unwrap().value);
        report["error"] = json!("unhealthy container");
        web.cluster.put_json(&key, &report);
        // Only the scheduler acts.
        for (duration_ms, expected) in [(0, "a"), (39_000, "a"), (2_000, host)] {
            web.cluster.wait(duration_ms);
            assert_eq!(web.active()[0].task.host, Some(host_id(expected)));
        }
        assert_eq!(web.active()[0].task.desired, Desired::Running);
    }
}

#[test]
fn replica_stays_with_its_anonymous_volume_unless_it_is_stateless() {
    for (mut web, host) in [
        (published(|_| {}), "a"),
        (published(|spec| spec.settings.is_stateless = true), "b"),
    ] {
        let mount = MountPoint {
            name: "a".repeat(64),
            rw: true,
            ..MountPoint::default()
        };
        let container = ContainerSummary {
            id: web.active()[0].task.id.to_string(),
            mounts: vec![mount],
            ..ContainerSummary::default()
        };
        web.cluster
            .publish_status("a", |status| status.containers = vec![container]);
        web.cluster.link(&["bcd"]);
        web.wait(DEADLINE_MS);
        assert_eq!(web.hosts(), [host]);
    }
}
