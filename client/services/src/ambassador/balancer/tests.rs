//! Tests for instance selection and connection draining.

use serde_json::json;

use super::*;

fn cache_with_endpoints(endpoints: &[(&str, &str)]) -> SharedServiceCache {
    let services = SharedServiceCache::new("/services");
    register(&services, endpoints);
    services
}

fn register(services: &SharedServiceCache, endpoints: &[(&str, &str)]) {
    let nodes: Vec<_> = endpoints
        .iter()
        .map(|(key, address)| json!({"key": format!("/services/db/{key}"), "value": address}))
        .collect();
    let directory = json!({"key": "/services", "dir": true, "nodes": [
        {"key": "/services/db", "dir": true, "nodes": nodes},
    ]});
    services.replace_from_listing(Some(&serde_json::from_value(directory).expect("a node")));
}

fn test_balancer(services: &SharedServiceCache, port: PortRule) -> Balancer {
    let target = TargetService {
        service: "DB".to_owned(),
        port,
        protocol: "tcp",
        container: None,
    };
    Balancer::new(services.clone(), target)
}

fn pick_instance(balancer: &Balancer) -> (String, ConnectionGuard) {
    let lease = balancer.pick(&BTreeSet::new()).expect("an instance");
    (lease.address().to_string(), lease)
}

const TWO_INSTANCES: [(&str, &str); 3] = [
    ("80-tcp", "10.0.0.1:80"),
    ("80-tcp.0123", "a.example:8000"),
    ("53-udp", "10.0.0.1:53"),
];

#[test]
fn picks_instance_with_fewest_connections() {
    let balancer = test_balancer(&cache_with_endpoints(&TWO_INSTANCES), PortRule::Exactly(80));
    let (first, one) = pick_instance(&balancer);
    let (second, other) = pick_instance(&balancer);
    assert_eq!((first.as_str(), second.as_str()), ("10.0.0.1:80", "a.example.:8000"));
    drop(other);
    for _ in 0..3 {
        assert_eq!(pick_instance(&balancer).0, second, "the first still has a connection");
    }
    drop(one);
    assert_eq!(pick_instance(&balancer).0, first, "it has waited longer");
    assert_eq!(pick_instance(&balancer).0, second);
    record_result(&balancer, &first, false);
    for _ in 0..3 {
        assert_eq!(pick_instance(&balancer).0, second, "the first has just failed");
    }
    record_result(&balancer, &first, true);
    assert_eq!(pick_instance(&balancer).0, first);
}

fn record_result(balancer: &Balancer, name: &str, succeeded: bool) {
    let mut registered = balancer.registered_backends().into_iter();
    let address = registered.find(|address| address.to_string() == name);
    balancer.record_result(&address.expect("it is registered"), succeeded);
}

#[test]
fn port_rule_matches_container_port() {
    let services = cache_with_endpoints(&[("80-tcp", "10.0.0.1:8000"), ("443-tcp", "10.0.0.1:8443")]);
    for (port, expected) in [
        (PortRule::Exactly(443), Some("10.0.0.1:8443")),
        (PortRule::Exactly(8443), None),
        (PortRule::Preferred(443), Some("10.0.0.1:8443")),
        (PortRule::Preferred(0), Some("10.0.0.1:8000")),
    ] {
        let found = test_balancer(&services, port).pick(&BTreeSet::new());
        assert_eq!(found.map(|lease| lease.address().to_string()).as_deref(), expected);
    }
}

#[test]
fn deregistered_instance_is_drained_only_if_another_exists() {
    let (at_once, later) = (Duration::ZERO, Duration::from_secs(1000));
    let services = cache_with_endpoints(&TWO_INSTANCES[..1]);
    let balancer = test_balancer(&services, PortRule::Exactly(80));
    let (_, lease) = pick_instance(&balancer);
    let is_cut = || *lease.0.cut.borrow();
    register(&services, &[]);
    assert!(
        balancer.close_drained(at_once).is_none() && !is_cut(),
        "there is no other"
    );
    register(&services, &[("80-tcp", "10.0.0.2:80")]);
    assert!(balancer.close_drained(later).is_some() && !is_cut(), "still draining");
    register(&services, &TWO_INSTANCES[..1]);
    assert!(balancer.close_drained(at_once).is_none() && !is_cut(), "it is back");
    register(&services, &[("80-tcp", "10.0.0.2:80")]);
    assert!(balancer.close_drained(at_once).is_none() && is_cut());
    drop(lease);
    assert_eq!(pick_instance(&balancer).0, "10.0.0.2:80");
}
