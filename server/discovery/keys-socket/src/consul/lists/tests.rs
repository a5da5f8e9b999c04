//! Tests which changes give a list a new index, and the lists that are not about one service.

use berth_services::announce::stored_nodes;
use berth_services::registrations::{SharedServiceCache, listing_of};
use berth_wire::registration::details::{CheckState, Description};
use berth_wire::registration::{RegisteredPort, Registration, SelfRegisteredPort};
use serde_json::{Value, json};

use super::*;
use crate::consul::Answers;

/// A container of the service `api`, with a health check. It registers itself if it has a check of its own.
fn container(number: u8, check: Option<CheckStatus>) -> Registration {
    let address = format!("192.0.2.{number}:80");
    let mut container = Registration {
        container_id: format!("{number:012}{:052}", 0),
        name: format!("c{number}"),
        labels: [("berth.service".to_owned(), "api".to_owned())].into(),
        endpoints: vec![RegisteredPort {
            port: 80,
            protocol: "tcp".to_owned(),
            address: Some(address.clone()),
            published: Vec::new(),
        }],
        ..Registration::default()
    };
    container.set_has_health_check();

    let Some(status) = check else { return container };
    container.set_taken_over(80, true);
    container.add_self_registered(&SelfRegisteredPort {
        service: "api".to_owned(),
        protocol: "tcp".to_owned(),
        address: address.parse().unwrap(),
    });
    let mut description = Description::default();
    description.details.checks.push(CheckState {
        id: "own".to_owned(),
        status,
        ..CheckState::default()
    });
    container.describe(80, &description);
    container
}

struct Host {
    cache: SharedServiceCache,
    answers: Answers,
}

impl Host {
    fn new(containers: &[Registration]) -> Self {
        let host = Self {
            cache: SharedServiceCache::new("/s"),
            answers: Answers::default(),
        };
        host.load(containers);
        host
    }

    fn load(&self, containers: &[Registration]) {
        let (mut keys, mut documents) = (Vec::new(), Vec::new());
        for nodes in containers.iter().map(|one| stored_nodes(one, "/s", "192.0.2.100")) {
            keys.extend(nodes.keys);
            documents.extend(nodes.documents);
        }
        self.cache.replace_from_listing(Some(&listing_of(keys)));
        self.cache.replace_instances(Some(&listing_of(documents)));
    }

    /// The index and the body of a list with `?passing`.
    fn read(&self, list: &List) -> (u64, Value) {
        let selection = Selection {
            only_passing: true,
            ..Selection::default()
        };
        let answer = self
            .answers
            .current(&self.cache, None, &(list.clone(), selection))
            .unwrap();
        (answer.stamp, serde_json::from_slice(&answer.body).unwrap())
    }
}

#[test]
fn an_index_changes_with_the_tables_that_consul_makes_its_list_from() {
    use CheckStatus::{Critical, Warning};
    let lists = [
        ("health", List::Health("api".to_owned())),
        ("other", List::Health("db".to_owned())),
        ("checks", List::Checks("api".to_owned())),
        ("state", List::State(StateFilter::Passing)),
        ("catalog", List::Catalog("api".to_owned())),
        ("services", List::Services),
        ("nodes", List::Nodes),
    ];
    let mut tagged = container(2, Some(Warning));
    tagged.labels.insert("SERVICE_ZONE".to_owned(), "a".to_owned());

    let host = Host::new(&[container(1, None)]);
    let indexes = || lists.each_ref().map(|(_, list)| host.read(list).0);
    for (second, expected) in [
        (None, ""),
        (
            Some(container(2, Some(Critical))),
            "health checks state catalog services nodes",
        ),
        (Some(container(2, Some(Warning))), "health checks state"),
        (Some(tagged), "health checks state catalog services"),
        (None, "health checks state catalog services nodes"),
    ] {
        let before = indexes();
        host.load(&Vec::from_iter([container(1, None)].into_iter().chain(second)));
        let after = indexes();

        let changed = (0..lists.len()).filter(|at| after[*at] > before[*at]);
        assert_eq!(Vec::from_iter(changed.map(|at| lists[at].0)).join(" "), expected);
        assert!(after.iter().all(|index| index.to_string().len() <= 14), "{after:?}");
    }
}

#[test]
fn a_containers_health_check_is_listed_unless_the_app_has_a_check() {
    let host = Host::new(&[container(1, None), container(2, Some(CheckStatus::Critical))]);
    for (state, expected) in [
        ("any", "serfHealth _container_health:80-tcp serfHealth own"),
        ("passing", "serfHealth _container_health:80-tcp serfHealth"),
        ("critical", "own"),
        ("warning", ""),
        ("unknown", ""),
    ] {
        let (_, checks) = host.read(&List::State(StateFilter::parse(state)));
        let ids = checks
            .as_array()
            .unwrap()
            .iter()
            .map(|check| check["CheckID"].as_str().unwrap());
        assert_eq!(Vec::from_iter(ids).join(" "), expected, "{state}");
    }
}

#[test]
fn nodes_have_no_address() {
    let (_, nodes) = Host::new(&[container(1, None)]).read(&List::Nodes);
    assert_eq!((&nodes[0]["Node"], &nodes[0]["Address"]), (&json!("c1."), &json!("")));
    assert!(nodes[1].is_null() && !nodes.to_string().contains("192.0.2"), "{nodes}");
}
