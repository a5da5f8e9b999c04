//! Updated tables and indexes equal those that are computed from scratch.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::labels::{ALIAS_LABEL, COMPOSE_PROJECT_LABEL};
use berth_wire::network::{LocalAttachment, Overlay, Transport};
use serde_json::{Value, json};

use super::tunnel_of;
use crate::keys::{self, document_key};
use crate::network::{AddressTables, Attachments, affects_claims, reconcile_claims};
use crate::schema::State;
use crate::services::{Desired, Revision, Service, Task, TaskReport, TaskState};
use crate::tests::cluster::Cluster;
use crate::tests::{container_id, host_id, service_id, task_id};

struct Random(u32);

impl Random {
    fn below(&mut self, limit: u32) -> u32 {
        self.0 = self.0.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (self.0 >> 16) % limit
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len().try_into().unwrap()) as usize]
    }
}

/// Random documents that often refer to each other, and sometimes contradict each other.
struct Documents {
    first: State,
    random: Random,
    /// The number of addresses and containers. Container N usually has address N and the service N modulo 3.
    size: u32,
}

impl Documents {
    fn usually(&mut self, number: u32) -> u32 {
        if self.random.below(6) > 0 {
            number
        } else {
            self.random.below(self.size)
        }
    }

    fn address(&mut self, number: u32) -> Ipv4Addr {
        let offset = self.usually(number);
        self.first.network.overlays["red"].subnet.nth(offset)
    }

    fn host(&mut self) -> &'static str {
        self.random.pick(&["a", "b", "c", "b", "c", "removed"])
    }

    fn of_hosts(&mut self) -> (String, Value) {
        let ((host, number), flag) = (
            self.random.pick(&[("a", 1), ("b", 2), ("c", 3)]),
            self.random.below(2) == 0,
        );
        match self.random.below(6) {
            0 => {
                let mut document = (*self.first.hosts[host]).clone();
                document.name = format!("{host}{}", self.random.below(2));
                (document_key("hosts", host), json!(document))
            }
            1 => {
                let mut tunnel = tunnel_of(host);
                (tunnel.is_shutting_down, tunnel.mtu) = (flag, self.random.below(9));
                (keys::tunnel(number), json!(tunnel))
            }
            2 => {
                let mut overlay = Overlay::clone(&self.first.network.overlays["red"]);
                overlay.internal = flag;
                let project = self.random.pick(&["", "shop"]);
                overlay
                    .labels
                    .insert(COMPOSE_PROJECT_LABEL.to_owned(), project.to_owned());
                (keys::overlay("red"), json!(overlay))
            }
            3 => (document_key("restored", host), json!(1)),
            _ => (document_key("leases", self.host()), json!(1)),
        }
    }

    fn of_services(&mut self, number: u32) -> (String, Value) {
        let (id, revision) = (
            service_id(&format!("s{}", self.usually(number) % 3)),
            format!("r{}", self.random.below(2)),
        );
        match self.random.below(9) {
            0 => {
                let mut service = Service {
                    name: id.to_string(),
                    ..Service::new(id.clone())
                };
                let labels = json!({ALIAS_LABEL: self.random.pick(&["web-#", "db"])});
                service.current.spec = json!({"TaskTemplate": {"ContainerSpec": {"Labels": labels}}})
                    .try_into()
                    .unwrap();
                (service.current.revision, service.current.settings.replicas) = (revision, Some(2));
                (document_key("services", &id), json!(service))
            }
            1 => {
                let mut document = Revision::default();
                let aliases = vec![self.random.pick(&["web", "web-1"]).to_owned()];
                document.spec.overlays.insert("red".to_owned(), aliases);
                document.spec.network_mode = self.random.pick(&["bridge", "red"]).to_owned();
                document.spec.ingress_targets.insert((80, Transport::Tcp));
                (document_key("service-revisions", &revision), json!(document))
            }
            2 => (
                keys::claim(self.address(number)),
                json!({"network": "red", "service": id}),
            ),
            3 | 4 => {
                let tasks = [0, 3, 6].map(|offset| {
                    let address = self.address((number + offset) % self.size);
                    json!({"host": self.host(), "addresses": {"red": address}, "mesh_address": address,
                        "is_endpoint": self.random.below(4) > 0})
                });
                let ports = json!([{"protocol": "tcp", "published": self.random.below(4), "target": 80}]);
                (
                    document_key("balancers", &id),
                    json!({"name": "web", "ports": ports, "tasks": tasks}),
                )
            }
            5 | 6 => {
                let task = Task {
                    slot: self.random.below(3).into(),
                    revision,
                    home: Some(host_id(self.host())),
                    host: Some(host_id(self.host())),
                    desired: self.random.pick(&[Desired::Running, Desired::Shutdown]),
                    ..Task::new(task_id(&format!("c{number}")), id)
                };
                (document_key("tasks", format!("c{number}/task")), json!(task))
            }
            _ => {
                let state = self.random.pick(&[TaskState::Starting, TaskState::Running]);
                let report = TaskReport {
                    state,
                    ..TaskReport::default()
                };
                (document_key("tasks", format!("c{number}/report")), json!(report))
            }
        }
    }

    fn change(&mut self, state: &mut State, local: &mut Attachments) {
        let number = self.random.below(self.size);
        let (id, address, host) = (container_id(&format!("c{number}")), self.address(number), self.host());
        let (key, document) = match self.random.below(24) {
            0..=2 => self.of_hosts(),
            3..=12 => self.of_services(number),
            13 => (keys::container(&id, "place"), json!({"host": host, "generation": 1})),
            14 => return drop(local.remove(&id)),
            15 => {
                let attachment = LocalAttachment {
                    network: "red".to_owned(),
                    container: id.clone(),
                    address,
                    names: Vec::new(),
                    running: true,
                };
                return drop(local.insert(id, vec![attachment]));
            }
            kind => {
                let network = if kind == 16 { "missing" } else { "red" };
                let claim = json!({"network": network, "container": id, "host": host, "names": [id, "Web"],
                    "running": kind > 17});
                (keys::claim(address), claim)
            }
        };
        let value = (self.random.below(6) > 0).then(|| document.to_string());
        state.apply(&key, value.as_deref(), state.index + 1);
    }
}

/// As text, because `==` uses the same structural comparison as the updates.
fn text(tables: &mut AddressTables, state: &State, local: &Attachments) -> String {
    let network = tables.desired(state, &host_id("a"), local, &BTreeSet::new(), 1390);
    serde_json::to_string(&(network, tables.reach(&[2].into(), &[].into()))).unwrap()
}

#[test]
fn incremental_network_equals_the_full_one() {
    let (mut unseen, mut skipped) = (vec!["confined", "web-2", "s1.b", "tasks.web", "web project shop"], 0);
    for (size, steps, max_changes) in [(9, 5000, 3), (300, 300, 24)] {
        let mut state = Cluster::with_network(&[]).state;
        let mut documents = Documents {
            first: state.clone(),
            random: Random(1),
            size,
        };
        let (mut backup, mut local, mut tables) = (state.clone(), Attachments::new(), AddressTables::default());
        let mut incremental = text(&mut tables, &state, &local);
        let (mut most_claims, mut has_placed) = (0, false);
        for step in 0..steps {
            let (old, old_local) = (state.clone(), local.clone());
            for _ in 0..documents.random.below(max_changes) {
                documents.change(&mut state, &mut local);
            }
            if documents.random.below(40) == 0 {
                std::mem::swap(&mut state, &mut backup);
            }
            let mut reloaded = state.clone();
            reloaded.apply_claim("", None, 0).unwrap();
            for (address, claim) in &state.network.claims {
                reloaded.apply(&keys::claim(*address), Some(&json!(**claim).to_string()), claim.index);
            }
            assert_eq!(state.network.index, reloaded.network.index, "step {step}");
            if local == old_local && tables.skip(&state) {
                skipped += u32::from(state.index != old.index);
            } else {
                incremental = text(&mut tables, &state, &local);
            }
            assert_eq!(
                incremental,
                text(&mut AddressTables::default(), &reloaded, &local),
                "step {step}"
            );
            unseen.retain(|part| !incremental.contains(part));
            let writes = |state: &State| reconcile_claims(state, &host_id("a"), &local, &BTreeSet::new(), None).len();
            assert!(
                affects_claims(&old, &state, &host_id("a"), &local) || writes(&state) <= writes(&old),
                "step {step}"
            );
            most_claims = most_claims.max(state.network.claims.len());
            has_placed |= state.containers.values().any(|one| one.host().is_some());
        }
        assert!(has_placed && (size < 300 || most_claims > 100));
    }
    assert!(unseen.is_empty() && skipped > 100, "{unseen:?} {skipped}");
}

#[test]
fn change_costs_the_same_among_few_and_many_services() {
    let visits = [10, 300].map(|count| {
        let (mut cluster, mut tables, local) =
            (Cluster::with_network(&[]), AddressTables::default(), Attachments::new());
        let subnet = cluster.state.network.overlays["red"].subnet;
        let deploy = |cluster: &mut Cluster, number: u32, host: &str| {
            let (id, address) = (format!("s{number}"), subnet.nth(500 + number));
            cluster.put_json(
                &keys::claim(subnet.nth(2 + number)),
                &json!({"network": "red", "service": id}),
            );
            cluster.put_json(
                &keys::claim(address),
                &json!({"network": "red", "container": id, "host": host}),
            );
            let task = json!({"host": host, "addresses": {"red": address}, "is_endpoint": true});
            cluster.put_json(&document_key("balancers", &id), &json!({"name": id, "tasks": [task]}));
        };
        (0..count).for_each(|number| deploy(&mut cluster, number, "b"));
        text(&mut tables, &cluster.state, &local);
        let old = cluster.state.clone();
        cluster.link(&["abcd"]);
        let pending = Task::new(task_id("pending"), service_id("unknown"));
        cluster.put_json(&document_key("tasks", "pending/task"), &json!(pending));
        assert!(tables.skip(&cluster.state));
        deploy(&mut cluster, 0, "c");
        text(&mut tables, &cluster.state, &local);
        let for_task = tables.visits;
        cluster.put(&document_key("leases", "c"), None);
        text(&mut tables, &cluster.state, &local);
        assert!(!affects_claims(&old, &cluster.state, &host_id("a"), &local));
        (for_task, tables.visits)
    });
    assert_eq!(visits, [(3, 2); 2]);
}

#[test]
fn claim_of_a_placed_container_on_a_live_host_starts_no_round() {
    let mut cluster = Cluster::with_network(&[]);
    for (last, host, generation, starts_round) in [(1, "a", 1, false), (2, "a", 0, true), (3, "removed", 1, true)] {
        let before = cluster.state.scheduling_version();
        let claim = json!({"network": "red", "host": host, "generation": generation, "running": true});
        cluster.put_json(&keys::claim([10, 0, 0, last].into()), &claim);
        cluster.put_json(&keys::claim_guard("red"), &last);
        assert_eq!(cluster.state.scheduling_version() != before, starts_round);
    }
}
