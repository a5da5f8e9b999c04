//! Which instance is chosen, and when its connections are cut.

use serde_json::json;

use super::*;

fn services(endpoints: &[(&str, &str)]) -> SharedServices {
    let services = SharedServices::new("/services");
    register(&services, endpoints);
    services
}

fn register(services: &SharedServices, endpoints: &[(&str, &str)]) {
    let nodes: Vec<_> = endpoints
        .iter()
        .map(|(place, address)| json!({"key": format!("/services/db/{place}"), "value": address}))
        .collect();
    let directory = json!({"key": "/services", "dir": true, "nodes": [
        {"key": "/services/db", "dir": true, "nodes": nodes},
    ]});
    services.replace(Some(&serde_json::from_value(directory).expect("a node")));
}

fn balance(services: &SharedServices, port: PortRule) -> Balance {
    let target = Target {
        service: "DB".to_owned(),
        port,
        protocol: "tcp",
    };
    Balance::new(services.clone(), target)
}

fn picked(balance: &Balance) -> (String, Lease) {
    let lease = balance.pick(&BTreeSet::new()).expect("an instance");
    (lease.place().to_string(), lease)
}

const TWO: [(&str, &str); 3] = [
    ("80-tcp", "10.0.0.1:80"),
    ("80-tcp.0123", "a.example:8000"),
    ("53-udp", "10.0.0.1:53"),
];

#[test]
fn the_one_with_the_fewest_connections_is_next() {
    let balance = balance(&services(&TWO), PortRule::Exactly(80));
    let (first, one) = picked(&balance);
    let (second, other) = picked(&balance);
    assert_eq!(
        (first.as_str(), second.as_str()),
        ("10.0.0.1:80", "a.example.:8000")
    );
    drop(other);
    for _ in 0..3 {
        assert_eq!(picked(&balance).0, second, "the first has one still");
    }
    drop(one);
    assert_eq!(picked(&balance).0, first, "it has waited longer");
    assert_eq!(picked(&balance).0, second);
    note(&balance, &first, false);
    for _ in 0..3 {
        assert_eq!(picked(&balance).0, second, "the first has just failed");
    }
    note(&balance, &first, true);
    assert_eq!(picked(&balance).0, first);
}

fn note(balance: &Balance, name: &str, took: bool) {
    let mut registered = balance.registered().into_iter();
    let place = registered.find(|place| place.to_string() == name);
    balance.note(&place.expect("it is registered"), took);
}

#[test]
fn a_port_is_that_of_the_container() {
    let services = services(&[("80-tcp", "10.0.0.1:8000"), ("443-tcp", "10.0.0.1:8443")]);
    for (port, wanted) in [
        (PortRule::Exactly(443), Some("10.0.0.1:8443")),
        (PortRule::Exactly(8443), None),
        (PortRule::Rather(443), Some("10.0.0.1:8443")),
        (PortRule::Rather(0), Some("10.0.0.1:8000")),
    ] {
        let found = balance(&services, port).pick(&BTreeSet::new());
        assert_eq!(found.map(|lease| lease.place().to_string()).as_deref(), wanted);
    }
}

#[test]
fn what_goes_to_one_that_left_is_cut_late_and_only_if_there_is_another() {
    let (at_once, later) = (Duration::ZERO, Duration::from_secs(1000));
    let services = services(&TWO[..1]);
    let balance = balance(&services, PortRule::Exactly(80));
    let (_, lease) = picked(&balance);
    let is_cut = || *lease.0.cut.borrow();
    register(&services, &[]);
    assert!(balance.cut(at_once).is_none() && !is_cut(), "there is no other");
    register(&services, &[("80-tcp", "10.0.0.2:80")]);
    assert!(balance.cut(later).is_some() && !is_cut(), "it may end by itself");
    register(&services, &TWO[..1]);
    assert!(balance.cut(at_once).is_none() && !is_cut(), "it is back");
    register(&services, &[("80-tcp", "10.0.0.2:80")]);
    assert!(balance.cut(at_once).is_none() && is_cut());
    drop(lease);
    assert_eq!(picked(&balance).0, "10.0.0.2:80");
}
