//! Tests the answers of host 1 while the cluster network is on. It reaches host 2, but not host 3.

use berth_wire::network::{Cidr, OverlayAddress, Reach};

use super::*;
use berth_services::network::Network;
use berth_services::reachability::own_network_namespace_id;

/// Name, own address, and published address if any. Names that start with `near` are on host 1.
const CONTAINERS: [(&str, &str, &str); 9] = [
    ("near", "10.56.4.2:80", "192.0.2.1:8000"),
    ("nearold", "10.56.12.9:80", ""),
    ("web", "10.56.8.2:80", "192.0.2.2:8000"),
    ("db", "10.56.8.3:80", ""),
    ("both", "10.56.8.4:80", ""),
    ("api", "172.20.0.3:80", ""),
    ("old", "172.29.0.2:80", "192.0.2.2:8001"),
    ("cut", "10.56.12.2:80", "192.0.2.3:8000"),
    ("lost", "172.20.0.5:80", ""),
];

fn registered() -> SharedServiceCache {
    let (mut keys, mut documents) = (Vec::new(), Vec::new());
    for (name, own, published) in CONTAINERS {
        let (address, direct) = if published.is_empty() {
            (own, "")
        } else {
            (published, own)
        };
        let port = json!({"port": 80, "protocol": "tcp", "address": address, "direct": direct,
            "bridge": direct.is_empty()});
        let network = if name.starts_with("near") {
            own_network_namespace_id()
        } else {
            "far:1"
        };
        let document = json!({"name": name, "id": format!("{name:0<12}"), "network": network, "image": "app",
            "state": "healthy", "ports": [port]});
        keys.push(json!({"key": format!("/services/{name}/80-tcp"), "value": address, "ttl": 30}));
        documents.push(json!({"key": format!("/services/_instances/{name}/1"), "value": document.to_string()}));
    }
    keys.push(json!({"key": "/services/manual/80-tcp", "value": "172.20.0.3:81"}));
    let listed = |nodes| -> Node { serde_json::from_value(json!({"nodes": [{"nodes": nodes}]})).expect("a directory") };
    let cache = SharedServiceCache::new("/services");
    cache.replace_from_listing(Some(&listed(keys)));
    cache.replace_instances(Some(&listed(documents)));
    cache
}

fn cluster_network() -> Network {
    let subnet: Cidr = "172.20.0.0/24".parse().expect("a subnet");
    let members = [("member", 2, 1), ("api", 3, 2), ("both", 4, 2), ("lost", 5, 3)].map(|(name, offset, host)| {
        let address = subnet.nth(offset);
        (format!("{name:0<64}"), vec![OverlayAddress { address, subnet, host }])
    });
    Network::new(Arc::new(Reach {
        range: "10.56.0.0/13".parse().expect("a range"),
        number: 1,
        reachable: [1, 2].into(),
        addresses: members
            .iter()
            .map(|(_, all)| (all[0].address, all[0].clone()))
            .collect(),
        containers: members.into(),
        ..Reach::outside(subnet)
    }))
}

/// The answers for the host, the default network, an internal overlay, a bridge network and another machine.
fn answers(name: &str, kind: RecordType) -> [String; 5] {
    let cache = registered();
    Engine(|id, address| (!id.starts_with("member")).then_some(address)).attach_to(&cache);
    let zone = Zone::parse("berth").expect("a domain").expect("a domain");
    let containers = ["default00000", "member000000", "bridge000000"].map(|id| CallingContainer {
        id: id.to_owned(),
        ..CallingContainer::default()
    });
    let [default, member, bridge] = containers.each_ref().map(Who::Container);
    [Who::Host, default, member, bridge, Who::OtherMachine].map(|who| {
        let context = QueryContext {
            zone: &zone,
            is_tcp: false,
            rotation: None,
            caller: &cache.caller(who, Reader::Dns).in_network(cluster_network()),
            hosts: None,
        };
        let question = build_query(name, kind, None);
        let outcome = cache.with_cached_services(|services| answer_query(services, &question, &context));
        let QueryOutcome::Answer(bytes) = outcome else {
            return String::new();
        };
        format_record_data(&Message::from_vec(&bytes).expect("a message").answers).join(" ")
    })
}

#[tokio::test]
async fn each_client_gets_an_address_that_it_reaches() {
    for (name, wanted) in [
        ("near", ["10.56.4.2", "10.56.4.2", "", "192.0.2.1", "192.0.2.1"]),
        ("web", ["10.56.8.2", "10.56.8.2", "", "192.0.2.2", "192.0.2.2"]),
        ("db", ["10.56.8.3", "10.56.8.3", "", "", ""]),
        ("db.db", ["10.56.8.3", "10.56.8.3", "", "", ""]),
        ("both", ["10.56.8.4", "10.56.8.4", "172.20.0.4", "", ""]),
        ("api", ["172.20.0.3", "", "172.20.0.3", "", ""]),
        ("manual", ["172.20.0.3", "", "172.20.0.3", "", ""]),
        ("old", ["192.0.2.2", "192.0.2.2", "", "192.0.2.2", "192.0.2.2"]),
        ("cut", ["192.0.2.3", "192.0.2.3", "", "192.0.2.3", "192.0.2.3"]),
        ("lost", [""; 5]),
    ] {
        assert_eq!(answers(&format!("{name}.berth."), RecordType::A), wanted, "{name}");
    }
    assert_eq!(answers("nearold.berth.", RecordType::A)[0], "10.56.12.9");
}

#[tokio::test]
async fn own_addresses_come_with_own_ports_and_names() {
    let (own, published) = ("0 1 80 10-56-8-2.web.berth.", "0 1 8000 192-0-2-2.web.berth.");
    assert_eq!(
        answers("web.berth.", RecordType::SRV),
        [own, own, "", published, published]
    );
    assert_eq!(answers("10-56-8-2.web.berth.", RecordType::A)[1], "10.56.8.2");
    assert_eq!(answers("2.8.56.10.in-addr.arpa.", RecordType::PTR)[1], "web.berth.");
    assert_eq!(
        answers("manual.berth.", RecordType::SRV)[2],
        "0 1 81 172-20-0-3.manual.berth."
    );
}
