//! Tests of host selection for new containers, and of the reasons given for excluded hosts.

use berth_wire::cluster::{Availability, Strategy};
use berth_wire::reasons::Pin;
use serde_json::json;

use super::cluster::{
    Cluster, GIB, named_request, parse_rule, request_in_network, request_preferring_host, request_with,
};
use crate::report::explain_rejection;
use crate::tests::{container_id, host_id};
use crate::{
    LEASE_DAEMON_STOPPED, LocalResource, Rejection, Request, ResourceLocation, RunState, keys, reservations_by_host,
    submit_create_request, withdraw_request,
};

fn web_replica_request(name: &str) -> Request {
    request_with(name, |request| {
        request.service = "web".to_owned();
        request.requirements.reserved.memory = GIB;
    })
}

fn request_with_port(name: &str) -> Request {
    request_with(name, |request| {
        request.requirements.reserved.ports = ["80/tcp".to_owned()].into()
    })
}

#[test]
fn spread_prefers_fewest_replicas_then_lowest_utilization() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    assert_eq!(
        cluster.run_container(&request_with("big", |big| big.requirements.reserved.memory = 3 * GIB)),
        "a"
    );
    assert_eq!(
        ["1", "2", "3"].map(|name| cluster.run_container(&web_replica_request(name))),
        ["b", "c", "a"]
    );
    assert_eq!(cluster.explain_placement("1").reasons, ["spread: b of a, b, c"]);
    assert_eq!(reservations_by_host(&cluster.state)[&host_id("a")], (4 * GIB, 0));
}

#[test]
fn binpack_fills_one_host_before_the_next() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    cluster.put_json(&keys::placement_strategy(), &Strategy::Binpack);
    let hosts = ["1", "2", "3", "4", "5"].map(|name| cluster.run_container(&web_replica_request(name)));
    assert_eq!(hosts, ["a", "a", "a", "a", "b"]);
    assert_eq!(cluster.explain_placement("5").reasons, ["1 GiB free: not a"]);
}

#[test]
fn tie_goes_to_the_host_that_received_the_request() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    assert_eq!(
        cluster.run_container(&request_with("web", |web| web.asked = Some(host_id("b")))),
        "b"
    );
}

#[test]
fn each_filter_excludes_a_host_with_a_reason() {
    type CaseSetup = fn(&mut Cluster, &mut Request);
    let cases: [(&str, CaseSetup); 10] = [
        ("answers", |cluster, _| cluster.lose_hosts(&["a"])),
        ("answers", |cluster, _| {
            cluster.put(&keys::document_key("leases", "a"), Some(LEASE_DAEMON_STOPPED))
        }),
        ("neither drained nor paused", |cluster, _| {
            cluster.set_availability("a", Availability::Pause)
        }),
        ("architecture amd64", |cluster, request| {
            cluster.set_host_document("a", |host| {
                host.facts = [("architecture".to_owned(), "arm64".to_owned())].into()
            });
            request.image.architecture = "amd64".to_owned();
        }),
        ("storage==ssd", |cluster, request| {
            cluster.set_host_label("b", "Storage", "ssd");
            request.constraints.push(parse_rule("storage==ssd"));
        }),
        ("node.hostname!=a", |_, request| {
            request.constraints.push(parse_rule("node.hostname!=a"))
        }),
        ("512 MiB free", |cluster, request| {
            cluster.publish_status("a", |status| status.inventory.reserved.memory = 4 * GIB);
            request.requirements.reserved.memory = GIB / 2;
        }),
        ("1.5 CPUs free", |cluster, request| {
            cluster.set_host_document("a", |host| host.cpus = 1);
            request.requirements.reserved.nano_cpus = 1_500_000_000;
        }),
        ("port 80/tcp free", |cluster, request| {
            *request = request_with_port("web");
            cluster.publish_status("a", |status| {
                status.inventory.reserved = request.requirements.reserved.clone()
            });
        }),
        ("a free container slot", |cluster, _| {
            cluster.set_host_label("a", "containerslots", "0")
        }),
    ];
    for (description, change) in cases {
        let (mut cluster, mut request) = (Cluster::with_hosts(&["a", "b"]), named_request("web"));
        change(&mut cluster, &mut request);
        assert_eq!(cluster.run_container(&request), "b", "{description}");
        assert_eq!(
            cluster.explain_placement("web").reasons,
            [format!("{description}: not a")]
        );
    }
}

#[test]
fn unschedulable_request_is_rejected_with_all_reasons() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    cluster.set_host_label("c", "storage", "ssd");
    let description = "no host fits: storage==ssd: not a, b; 5 GiB free: not c";
    let db = request_with("db", |db| {
        db.constraints.push(parse_rule("storage==ssd"));
        db.requirements.reserved.memory = 5 * GIB;
    });
    assert_eq!(cluster.run_container(&db), description);
    assert_eq!(explain_rejection(&cluster.state, "db").unwrap().refusal, description);
    assert!(cluster.state.containers.is_empty());
    assert!(
        !cluster.write(&submit_create_request(&container_id("db"), &db)),
        "a duplicate request is handled only once"
    );
}

#[test]
fn soft_rule_applies_only_if_a_host_satisfies_it() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    assert_eq!(cluster.run_container(&request_preferring_host("1", "b")), "b");
    assert_eq!(cluster.run_container(&request_preferring_host("2", "b")), "b");
    assert_eq!(cluster.run_container(&request_preferring_host("3", "nowhere")), "a");
}

#[test]
fn affinities_match_names_labels_and_images() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    let mut db = request_preferring_host("db", "b");
    db.create = json!({"Labels": {"role": "db"}});
    cluster.run_container(&db);
    let redis = ("sha256:2".to_owned(), vec!["redis:7".to_owned()]);
    cluster.publish_status("c", |status| status.inventory.images.extend([redis]));
    for (name, text, outcome) in [
        ("1", "container==db", "b"),
        ("2", "role==d*", "b"),
        ("3", "image==redis", "c"),
        ("4", "container!=/^(db|3)$/", "a"),
        (
            "5",
            "container==none",
            "no host fits: affinity container==none: not a, b, c",
        ),
    ] {
        assert_eq!(
            cluster.run_container(&request_with(name, |request| request.affinities.push(parse_rule(text)))),
            outcome
        );
    }
}

#[test]
fn a_volume_with_data_pins_a_container_to_its_host() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    let pinned = |name| {
        request_with(name, |request| {
            request.pins.push(ResourceLocation {
                tie: LocalResource::Volume("data".to_owned()),
                subject: Pin::volume("data"),
                hosts: vec![host_id("b")],
                is_soft: false,
            });
        })
    };
    assert_eq!(cluster.run_container(&pinned("1")), "b");
    cluster.set_availability("b", Availability::Pause);
    assert_eq!(
        cluster.run_container(&pinned("2")),
        "no host fits: volume data: not a; neither drained nor paused: not b"
    );
}

#[test]
fn requests_in_one_round_are_colocated_with_the_first_user_of_their_network() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    for (name, host) in [("1", "b"), ("2", "a"), ("3", "c")] {
        cluster.write(&submit_create_request(
            &container_id(name),
            &request_in_network(name, host),
        ));
    }
    cluster.wait(0);
    assert_eq!(["1", "2", "3"].map(|id| cluster.explain_placement(id).host), ["b"; 3]);
}

#[test]
fn port_is_reusable_in_the_same_compose_slot_or_after_its_holder_exits() {
    let mut cluster = Cluster::with_hosts(&["a"]);
    let in_slot = |name| Request {
        slot: "shop/web/1".to_owned(),
        ..request_with_port(name)
    };
    assert_eq!(cluster.run_container(&in_slot("old")), "a");
    assert_eq!(
        cluster.run_container(&request_with_port("other")),
        "no host fits: port 80/tcp free: not a"
    );
    assert_eq!(cluster.run_container(&in_slot("new")), "a");
    for id in ["old", "new"] {
        cluster.container_status_mut("a", id).run_state = RunState::Ended;
    }
    assert_eq!(cluster.run_container(&request_with_port("later")), "a");
}

#[test]
fn container_names_are_unique() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    cluster.write(&submit_create_request(&container_id("first"), &named_request("web")));
    assert_eq!(
        cluster.run_container_with_id("second", &named_request("web")),
        Rejection::name_in_use("web", "first")
    );
    cluster.put(&keys::document_key("names", "db"), Some("first"));
    assert!(cluster.run_container(&named_request("db")).contains("is being renamed"));
}

#[test]
fn failing_host_is_skipped_unless_the_error_is_a_client_error() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    cluster.broken.insert("a", 500);
    assert_eq!(cluster.run_container(&named_request("1")), "b");
    assert_eq!(cluster.explain_placement("1").reasons, ["a is broken: not a"]);
    cluster.broken.insert("a", 400);
    assert_eq!(cluster.run_container(&named_request("2")), "a is broken");
    assert_eq!(cluster.state.rejections["2"].status, 400);
}

#[test]
fn host_that_does_not_claim_a_request_is_skipped() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    cluster.stalled.insert("a");
    cluster.write(&submit_create_request(&container_id("web"), &named_request("web")));
    cluster.wait(0);
    assert_eq!(cluster.explain_placement("web").host, "a");
    cluster.wait(2_000);
    assert_eq!(cluster.steps, ["b Create web"]);
    assert!(
        !cluster.write(&withdraw_request(&container_id("web"))),
        "a host has already claimed the request"
    );
}

#[test]
fn one_round_spreads_a_thousand_requests_evenly_over_a_hundred_hosts() {
    let names: Vec<String> = (0..100).map(|number| format!("h{number}")).collect();
    let mut cluster = Cluster::with_hosts(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for number in 0..1_000 {
        let request = request_with(&format!("c{number}"), |request| {
            request.requirements.reserved.memory = 1
        });
        cluster.write(&submit_create_request(&container_id(&request.name), &request));
    }
    for transaction in cluster.decide() {
        assert!(cluster.write(&transaction));
    }
    assert!(
        reservations_by_host(&cluster.state)
            .values()
            .all(|reserved| *reserved == (10, 0))
    );
    assert!(cluster.explain_placement("c0").reasons[0].ends_with("and 92 more"));
    assert_eq!(cluster.decide(), []);
}

#[test]
fn removed_container_is_ignored_in_a_stale_host_status() {
    let mut cluster = Cluster::with_hosts(&["a"]);
    cluster.run_container(&named_request("kept"));
    let listed = ["kept", "removed", "own"].map(|id| serde_json::json!({ "Id": id }));
    let status = serde_json::json!({ "containers": listed, "placed": ["kept", "removed"] });
    cluster.put_json(&crate::keys::document_key("status", "a"), &status);
    let ids: Vec<&str> = cluster
        .state
        .containers_listed_on(&host_id("a"))
        .map(|container| container.id.as_str())
        .collect();
    assert_eq!(ids, ["kept", "own"]);
}

fn fill_disk(cluster: &mut Cluster, host: &str) {
    let mut status = json!(cluster.state.status.get(host));
    status["monitoring"]["disk"] = json!({ "free": 0, "total": GIB });
    cluster.put_json(&keys::document_key("status", host), &status);
}

#[test]
fn a_full_disk_is_the_last_resort() {
    let mut cluster = Cluster::with_hosts(&["a", "b"]);
    fill_disk(&mut cluster, "a");
    assert_eq!(
        ["1", "2", "3"].map(|name| cluster.run_container(&named_request(name))),
        ["b"; 3]
    );
    assert!(crate::propose_rebalance(&cluster.state).is_empty());
    assert_eq!(cluster.explain_placement("1").reasons, ["has free disk space: not a"]);
    cluster.set_availability("b", Availability::Pause);
    assert_eq!(cluster.run_container(&named_request("4")), "a");
}

#[test]
fn a_failover_avoids_a_standby_whose_disk_has_filled() {
    let mut cluster = Cluster::with_hosts(&["a", "b", "c"]);
    assert_eq!(cluster.run_container(&named_request("web")), "a");
    assert_eq!(cluster.state.containers["web"].clone_plan().standby, Some(host_id("b")));
    fill_disk(&mut cluster, "b");
    cluster.lose_hosts(&["a"]);
    cluster.wait(60_000);
    assert_eq!(cluster.state.containers["web"].host(), Some(&host_id("c")));
}
