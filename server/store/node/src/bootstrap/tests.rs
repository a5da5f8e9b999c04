//! Tests for tick conversion and bootstrap flag handling.

use super::{new_member, replica_limits, validate_initial_cluster};
use crate::config::{InitialCluster, NodeConfig};
use std::time::Duration;

pub(super) fn config(heartbeat: u64, election: u64) -> NodeConfig {
    NodeConfig {
        peer_listen: vec![([127, 0, 0, 1], 0).into()],
        heartbeat: Duration::from_millis(heartbeat),
        election_timeout: Duration::from_millis(election),
        ..NodeConfig::new("b", std::path::Path::new("/nonexistent"))
    }
}

#[test]
fn converts_durations_to_ticks() {
    for (heartbeat, election, ticks) in [
        (100, 1_000, (100, 1, 10, 7_000)),
        (50, 1_000, (50, 1, 20, 7_000)),
        (250, 1_250, (83, 3, 16, 7_500)),
        (10_000, 50_000, (100, 100, 500, 105_000)),
        (1, 5, (1, 1, 5, 5_010)),
    ] {
        let limits = replica_limits(&config(heartbeat, election));
        let actual = (
            limits.tick_ms,
            limits.heartbeat_ticks,
            limits.election_ticks,
            limits.request_timeout_ms,
        );
        assert_eq!(actual, ticks, "{heartbeat} {election}");
    }
}

const THREE_MEMBER_CLUSTER: &str = "a=http://h1:2380,b=http://h2:2380,c=http://h3:2380,b=http://h2:7001";

#[test]
fn initial_members_derive_same_cluster_id() {
    let bootstrap = |name: &str, text: &str, token: &str| {
        let mut config = config(100, 1_000);
        config.name = name.to_owned();
        let members = InitialCluster::parse(text).expect("a list of members");
        config.initial_cluster = Some(InitialCluster {
            members,
            token: token.to_owned(),
            existing: false,
        });
        let initial = config.initial_cluster.as_ref().expect("a list of members");
        new_member(
            initial,
            validate_initial_cluster(&config, initial).expect("a cluster"),
            true,
        )
    };
    let (a, b) = (
        bootstrap("a", THREE_MEMBER_CLUSTER, "t"),
        bootstrap("b", THREE_MEMBER_CLUSTER, "t"),
    );
    assert_eq!(a.initial_members.len(), 3);
    let identity = |new_member: &crate::disk::NewMember| new_member.identity.expect("a derived identity");
    assert_eq!(identity(&a).cluster, identity(&b).cluster);
    assert_ne!(identity(&a).member, identity(&b).member);
    assert!(
        b.initial_members
            .iter()
            .any(|founder| founder.id == identity(&b).member)
    );
    let reordered = "c=http://h3:2380,b=http://h2:7001,b=http://h2:2380,a=http://h1:2380";
    assert_eq!(identity(&bootstrap("b", reordered, "t")), identity(&b));
    assert_ne!(
        identity(&bootstrap("b", THREE_MEMBER_CLUSTER, "u")).cluster,
        identity(&b).cluster
    );
    assert_eq!(bootstrap("b", "b=http://h2:2380", "t").identity, None);
}

#[test]
fn validation_errors_name_the_flag() {
    for (text, existing, advertised, listens, flag) in [
        ("a=http://h:1,c=http://h:2", false, "", true, "--initial-cluster"),
        ("a=http://h:1,b=http://h:1", false, "", true, "--initial-cluster"),
        ("a=ftp://h:1,b=http://h:2", false, "", true, "--initial-cluster"),
        (
            "a=http://h:1,b=http://h:2",
            false,
            "http://h:3",
            true,
            "--initial-advertise-peer-urls",
        ),
        ("b=http://h:2", true, "", true, "--initial-cluster-state"),
        ("a=http://h:1,b=http://h:2", false, "", false, "--listen-peer"),
    ] {
        let mut config = config(100, 1_000);
        let members = InitialCluster::parse(text).expect("a list of members");
        config.initial_cluster = Some(InitialCluster {
            members,
            token: "t".to_owned(),
            existing,
        });
        if !advertised.is_empty() {
            config.advertise_peer_urls = vec![advertised.to_owned()];
        }
        if !listens {
            config.peer_listen.clear();
        }
        let initial = config.initial_cluster.as_ref().expect("a list of members");
        let error = validate_initial_cluster(&config, initial).expect_err(text).to_string();
        assert!(error.starts_with(flag), "{text}: {error}");
    }
    for text in ["", "a", "=http://h:1", "a=", "a=http://h:1,,", "a=http://h:1,b"] {
        assert!(InitialCluster::parse(text).is_err(), "{text:?}");
    }
}
