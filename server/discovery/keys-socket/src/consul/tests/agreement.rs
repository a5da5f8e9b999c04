//! Compares DNS, links, v2 and Consul's API with the manual's tables, for generated callers and states.

mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};

use berth_dns::{DnsListeners, DnsServer, Zone};
use berth_dns_protocol::ServiceAnswer;
use berth_services::ambassador::{PortRule, TargetService};
use berth_services::catalog::{Reader, Who};
use berth_services::network::set_reach;
use berth_wire::network::Reach;
use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query as DnsQuery};
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use serde_json::Value;

use super::*;
use crate::test_engine::TestEngine;
use crate::view::{Source, View};

const MANUAL: &str = include_str!("../../../../../../docs/reference/discovery.md");
const PROJECTS: [&str; 3] = ["", "shop", "blog"];
const STATES: [&str; 8] = [
    "healthy",
    "warning",
    "starting",
    "unhealthy",
    "paused",
    "draining",
    "maintenance",
    "critical",
];
/// The callers, by their columns in the first table.
const IN_PROJECT: usize = 1;
const IN_NO_PROJECT: usize = 2;
const HOST: usize = 3;
const OTHER_MACHINE: usize = 4;

/// A cell of the row that begins with these words.
fn cell(row: &str, column: usize) -> &'static str {
    let line = MANUAL.lines().find(|line| line.starts_with(&format!("| {row}")));
    line.expect(row).split('|').nth(column + 1).unwrap().trim()
}

/// An instance of `db`. Its published port identifies it, and no container reaches an odd one.
#[derive(Debug)]
struct Instance {
    project: &'static str,
    state: &'static str,
    host: u8,
    port: u16,
}

#[derive(Debug)]
struct Scene {
    instances: Vec<Instance>,
    down: BTreeSet<u8>,
    /// Whether `shop`, the caller's project, has a stopped `db` on its host.
    has_stopped: bool,
}

fn host_address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, host)
}

impl Scene {
    fn generate(random: &mut fastrand::Rng) -> Self {
        let instances = (0..random.u16(..7)).map(|number| Instance {
            project: random.choice(PROJECTS).unwrap(),
            state: STATES[if random.bool() { 0 } else { random.usize(..STATES.len()) }],
            host: random.u8(1..=3),
            port: 1000 + 2 * number + u16::from(random.u8(..5) == 0),
        });
        Self {
            instances: instances.collect(),
            down: (2..=3).filter(|_| random.u8(..3) == 0).collect(),
            has_stopped: random.u8(..4) == 0,
        }
    }

    fn load(&self, cache: &SharedServiceCache) {
        let (mut keys, mut documents, mut private) = (Vec::new(), Vec::new(), Vec::new());
        for Instance {
            project,
            state,
            host,
            port,
        } in &self.instances
        {
            let (id, address) = (format!("{port:012}"), format!("{}:{port}", host_address(*host)));
            let checks = match *state {
                "warning" => json!([{"id": "a", "status": "warning"}]),
                "maintenance" | "critical" => json!([{"id": "a", "status": "critical"}]),
                _ => json!([]),
            };
            let state = if *state == "warning" { "healthy" } else { state };
            // Each claims to be of `shop` by a tag.
            let document = json!({"service": "db", "name": format!("c{port}"), "id": id, "project": project, "state": state,
                "tags": Vec::from_iter(self.has("shop").then_some("shop")), "checks": checks,
                "attributes": {"label": "public"}, "attributes_are_public": true, "has_private_attributes": true,
                "ports": [{"port": 80, "protocol": "tcp", "address": address}]});
            documents.push(node(format!("/services/_instances/db/{id}"), document.to_string()));
            let owner = Some(project).filter(|project| !project.is_empty());
            let variables = json!({"project": owner, "attributes": {"secret": port.to_string()}});
            private.push(node(format!("/containers/_attributes/{id}"), variables.to_string()));
            keys.extend((state == "healthy").then(|| node(format!("/services/db/80-tcp.{id}"), address)));
        }
        cache.replace_from_listing(Some(&listing_of(keys)));
        cache.replace_instances(Some(&listing_of(documents)));
        cache.replace_private_attributes(Some(&listing_of(private)));
        set_reach(Some(Arc::new(Reach {
            number: 1,
            reachable: [1, 2, 3].into(),
            down: self.down.clone(),
            hosts: (1..=3).map(|host| (host, host_address(host).into())).collect(),
            ..Reach::outside("10.56.0.0/13".parse().unwrap())
        })));
    }

    fn has(&self, project: &str) -> bool {
        self.instances.iter().any(|one| one.project == project)
    }

    /// Whether a cell of the first table includes a project, for the caller of a column.
    fn includes(&self, cell: &str, column: usize, project: &str) -> bool {
        let is_in_reach = |one: &Instance| column >= HOST || one.port.is_multiple_of(2);
        let reaches_one_without_project = self
            .instances
            .iter()
            .any(|one| one.project.is_empty() && is_in_reach(one));
        match cell {
            "all" => true,
            "P's" | "shop's" => project == "shop",
            "without a project" => project.is_empty(),
            // No caller is an instance, and the one that stands for the host here is not root.
            "its own" | "none" | "none, but all for root by Consul's API" => false,
            "without a project, or else all" => project.is_empty() || !reaches_one_without_project,
            other => panic!("the table says {other:?}"),
        }
    }

    /// The ports that the manual promises, each with whether it is critical.
    fn expected(&self, column: usize, reader: Reader, name: &str) -> BTreeMap<u16, bool> {
        let row = match (name, reader) {
            ("shop_db", _) => "`shop_db`",
            ("shop.db", _) => "`shop.db.berth`",
            _ if column == IN_PROJECT && (self.has_stopped || self.has("shop")) => "`db`, which P defines",
            (_, Reader::Dns | Reader::DnsAddress | Reader::Link) => "`db` by DNS or link",
            (_, Reader::Keys) => "`db` by v2",
            (_, Reader::Consul) => "`db` by Consul",
        };
        let of_reader = 1 + usize::from(reader == Reader::Consul);
        let verdict = |one: &Instance| {
            let is_out_of_reach = column < HOST && reader != Reader::Link && one.port % 2 == 1;
            let row = match one.state {
                _ if is_out_of_reach => "has no address",
                "healthy" | "warning" => "is healthy",
                "maintenance" | "critical" => "is in maintenance",
                _ => "is starting",
            };
            cell(row, of_reader)
        };
        let mut found = Vec::from_iter(self.instances.iter().filter(|one| verdict(one) != "hidden"));
        found.retain(|one| self.includes(cell(row, column), column, one.project));
        assert_eq!(cell("is on a host that", of_reader), "hidden, unless none would remain");
        if found
            .iter()
            .any(|one| verdict(one) == "listed" && !self.down.contains(&one.host))
        {
            found.retain(|one| !self.down.contains(&one.host));
        }
        found
            .into_iter()
            .map(|one| (one.port, verdict(one) == "critical"))
            .collect()
    }

    /// Those of `ports` whose attributes the caller may read.
    fn readable(&self, column: usize, ports: &BTreeMap<u16, bool>) -> BTreeSet<u16> {
        let allowed = self
            .instances
            .iter()
            .filter(|one| self.includes(cell("`SERVICE_…`", column), column, one.project));
        allowed
            .map(|one| one.port)
            .filter(|port| ports.contains_key(port))
            .collect()
    }
}

/// One host's readers.
struct Readers {
    server: DnsServer,
    cache: SharedServiceCache,
    containers: [Arc<CallingContainer>; 3],
    /// They last through all scenes, as for a container that keeps asking.
    views: [View; 3],
    answers: [Answers; 4],
    port: u16,
}

impl Readers {
    async fn start() -> Self {
        let (udp, tcp) = (
            UdpSocket::bind("127.0.0.1:0").unwrap(),
            tokio::net::TcpListener::bind("127.0.0.1:0").await,
        );
        let port = udp.local_addr().unwrap().port();
        let listeners = DnsListeners::new(Zone::parse("berth").unwrap(), vec![(udp, tcp.unwrap())]);
        let server = listeners.serve(None, "/services", true).unwrap();
        let containers = [("running", Some("shop")), ("stopped", Some("shop")), ("none", None)].map(|(id, project)| {
            Arc::new(CallingContainer {
                id: id.to_owned(),
                project: project.map(str::to_owned),
                ..CallingContainer::default()
            })
        });
        let cache = server.services().unwrap();
        let engine = TestEngine {
            containers: containers.to_vec(),
            defined: vec![("stopped".to_owned(), "db")],
            ..TestEngine::default()
        };
        engine.attach_to(&cache);
        Self {
            server,
            cache,
            containers,
            views: [(); 3].map(|()| View::new("/services")),
            answers: Default::default(),
            port,
        }
    }

    /// `container` is an index of `containers`; 3 is the host.
    fn dns(&self, container: usize, name: &str, kind: RecordType) -> Vec<RData> {
        let mut question = Message::new(1, MessageType::Query, OpCode::Query);
        question.add_query(DnsQuery::query(
            Name::from_ascii(format!("{name}.berth.")).unwrap(),
            kind,
        ));
        question.edns.get_or_insert_default().set_max_payload(4096);
        let question = question.to_vec().unwrap();
        let response = match self.containers.get(container) {
            Some(own) => match self.server.name_resolver().unwrap().resolve(&question, true, &own.id) {
                ServiceAnswer::Message(response) => response,
                ServiceAnswer::Unknown | ServiceAnswer::Later(_) => panic!("no response for {name}"),
            },
            None => {
                let (socket, mut buffer) = (UdpSocket::bind("127.0.0.1:0").unwrap(), vec![0; 4096]);
                socket.send_to(&question, (Ipv4Addr::LOCALHOST, self.port)).unwrap();
                let length = socket.recv(&mut buffer).unwrap();
                buffer[..length].to_vec()
            }
        };
        let answers = Message::from_vec(&response).unwrap().answers;
        answers.into_iter().map(|record| record.data).collect()
    }

    fn consul(&self, container: usize, list: List) -> Value {
        let selection = Selection {
            is_local_user: container == HOST,
            ..Selection::default()
        };
        self.consul_with(container, list, selection)
    }

    fn consul_with(&self, container: usize, list: List, selection: Selection) -> Value {
        let (own, key) = (self.containers.get(container).cloned(), (list, selection));
        serde_json::from_slice(&self.answers[container].current(&self.cache, own, &key).unwrap().body).unwrap()
    }

    fn v2(&mut self, container: usize, name: &str) -> Vec<String> {
        let caller = &self
            .cache
            .caller(Who::Container(&self.containers[container]), Reader::Keys);
        self.cache.with_cached_services(|services| {
            let (services, view) = (services.unwrap(), &mut self.views[container]);
            view.update(&Source { services, caller });
            let (node, _) = view.get(&format!("/services/{name}"), true, &Source { services, caller });
            Vec::from_iter(
                node.into_iter()
                    .flat_map(|node| node.nodes)
                    .filter_map(|node| node.value),
            )
        })
    }

    fn link(&self, container: usize, name: &str) -> Vec<String> {
        let target = TargetService {
            service: name.to_owned(),
            port: PortRule::Exactly(80),
            protocol: "tcp",
            container: self.containers.get(container).map(|own| own.id.clone()),
        };
        target.addresses(&self.cache).iter().map(ToString::to_string).collect()
    }
}

fn ports(addresses: Vec<String>) -> BTreeMap<u16, bool> {
    let ports = addresses
        .iter()
        .map(|address| address.rsplit(':').next().unwrap().parse().unwrap());
    ports.map(|port| (port, false)).collect()
}

fn check_dns(readers: &Readers, scene: &Scene, (column, container): (usize, usize), name: &str) {
    let expected = scene.expected(column, Reader::Dns, name);
    let records = readers.dns(container, name, RecordType::SRV).into_iter();
    let found = records.map(|record| record.to_string().split(' ').nth(2).unwrap().to_owned());
    assert_eq!(
        ports(found.collect()),
        expected,
        "SRV of {name} for {column}: {scene:#?}"
    );
    let texts = Vec::from_iter(
        readers
            .dns(container, name, RecordType::TXT)
            .iter()
            .map(ToString::to_string),
    );
    assert!(texts.iter().all(|text| text.contains("label=public")), "{texts:?}");
    let secrets = texts
        .iter()
        .filter_map(|text| text.split_once("secret=")?.1.parse().ok());
    let expected = (expected.len(), scene.readable(column, &expected));
    assert_eq!(
        (texts.len(), secrets.collect()),
        expected,
        "TXT of {name} for {column}: {scene:#?}"
    );
}

fn check_consul(readers: &Readers, scene: &Scene, (column, container): (usize, usize)) {
    let entries = |name: &str| {
        readers
            .consul(container, List::Health(name.to_owned()))
            .as_array()
            .unwrap()
            .clone()
    };
    let port = |entry: &Value| u16::try_from(entry["Service"]["Port"].as_u64().unwrap()).unwrap();
    for name in ["db", "shop_db"] {
        let (entries, expected) = (entries(name), scene.expected(column, Reader::Consul, name));
        let found = entries
            .iter()
            .map(|entry| (port(entry), entry["Checks"].to_string().contains("critical")));
        assert_eq!(
            BTreeMap::from_iter(found),
            expected,
            "Consul's {name} for {column}: {scene:#?}"
        );
        assert!(
            entries
                .iter()
                .all(|entry| entry["Service"]["Meta"]["label"] == "public")
        );
        if column == HOST {
            let for_root = readers.consul_with(container, List::Health(name.to_owned()), Selection::default());
            assert_eq!(for_root.to_string().matches("\"secret\"").count(), entries.len());
        }

        let secrets = entries
            .iter()
            .filter(|entry| entry["Service"]["Meta"]["secret"].is_string());
        assert_eq!(
            BTreeSet::from_iter(secrets.map(port)),
            scene.readable(column, &expected),
            "{scene:#?}"
        );
    }
    let names = readers.consul(container, List::Services);
    let listed = Vec::from_iter(
        names
            .as_object()
            .unwrap()
            .keys()
            .flat_map(|name| entries(name))
            .map(|one| port(&one)),
    );
    assert_eq!(
        BTreeSet::from_iter(&listed).len(),
        listed.len(),
        "{names} for {column}: {scene:#?}"
    );
}

/// No test can ask from another machine, so this asks the catalog as its DNS port does.
fn check_other_machine(cache: &SharedServiceCache, scene: &Scene, name: &str) {
    let (caller, expected) = (
        cache.caller(Who::OtherMachine, Reader::Dns),
        scene.expected(OTHER_MACHINE, Reader::Dns, name),
    );
    cache.with_cached_services(|services| {
        let entries = services.unwrap().catalog(&caller, name, &|_| true);
        let visible = entries.iter().filter_map(|entry| Some((entry.address()?.port, entry)));
        assert_eq!(
            BTreeMap::from_iter(visible.clone().map(|(port, _)| (port, false))),
            expected,
            "{scene:#?}"
        );
        let secrets = visible.filter(|(_, entry)| entry.attributes(&caller).contains_key("secret"));
        assert_eq!(
            BTreeSet::from_iter(secrets.map(|(port, _)| port)),
            scene.readable(OTHER_MACHINE, &expected)
        );
    });
}

#[tokio::test]
async fn every_reader_follows_the_tables_of_the_manual() {
    let (mut readers, mut random) = (Readers::start().await, fastrand::Rng::with_seed(1));
    for _ in 0..400 {
        let scene = Scene::generate(&mut random);
        scene.load(&readers.cache);
        for caller @ (column, container) in [
            (IN_PROJECT, usize::from(scene.has_stopped)),
            (IN_NO_PROJECT, 2),
            (HOST, 3),
        ] {
            check_dns(&readers, &scene, caller, "shop.db");
            check_consul(&readers, &scene, caller);
            for name in ["db", "shop_db"] {
                check_dns(&readers, &scene, caller, name);
                check_other_machine(&readers.cache, &scene, name);
                let expected = |reader| scene.expected(column, reader, name);
                assert_eq!(
                    ports(readers.link(container, name)),
                    expected(Reader::Link),
                    "{name} {column}: {scene:#?}"
                );
                if column != HOST {
                    assert_eq!(
                        ports(readers.v2(container, name)),
                        expected(Reader::Keys),
                        "{name} {column}: {scene:#?}"
                    );
                }
            }
        }
    }

    ports::check_generated_ports(&mut readers, &mut random);
}
