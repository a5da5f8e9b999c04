//! Compares forecasts with what the scheduler and the agents then do.

use std::collections::BTreeSet;

use berth_wire::forecast::{Forecast, ObstacleKind, ServiceForecast};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};
use berth_wire::reasons::Pin;

use super::*;
use crate::HostFaults;
use crate::report::forecast::{DeployStep, forecast_project};
use crate::services::Job;
use crate::tests::{host_id, service_id};

/// The cluster of [`Web`], with the project `shop`.
struct Shop(Web);

fn labels(name: &str) -> serde_json::Value {
    json!({ "Labels": { COMPOSE_PROJECT_LABEL: "shop", COMPOSE_SERVICE_LABEL: name } })
}

fn mount(spec: &mut ParsedSpec, volume: &str) {
    spec.task.volumes.insert(volume.to_owned());
    spec.settings.shared_volumes.insert(volume.to_owned());
}

fn constrain(spec: &mut ParsedSpec, text: &str) {
    spec.settings.constraints.push(parse_constraint(text).unwrap());
}

/// Each loss, as in `a 0 [Volume]`.
fn losses(service: &ServiceForecast) -> Vec<String> {
    let texts = service.losses.iter().map(|loss| {
        let kinds = Vec::from_iter(loss.obstacles.iter().map(|one| one.kind));
        format!("{} {} {kinds:?}", loss.host, loss.remaining)
    });
    texts.collect()
}

fn obstacles(service: &ServiceForecast) -> Vec<ObstacleKind> {
    service.obstacles.iter().map(|one| one.kind).collect()
}

impl Shop {
    fn new() -> Self {
        Self(Web::create(|spec| spec.settings.replicas = Some(0)))
    }

    /// Saves the time that the agents of plain containers take to check each write.
    fn without_containers() -> Self {
        let mut shop = Self::new();
        shop.0.cluster.locals.clear();
        shop
    }

    /// A service with one replica, unless `change` says otherwise.
    fn step(&self, name: &str, change: impl FnOnce(&mut ParsedSpec)) -> DeployStep {
        let mut deploy = self.0.deploy();
        deploy.revision_id += name;
        name.clone_into(&mut deploy.parsed.name);
        deploy.parsed.spec = labels(name).try_into().unwrap();
        deploy.parsed.settings.replicas = Some(1);
        change(&mut deploy.parsed);
        DeployStep {
            name: name.to_owned(),
            id: service_id(name),
            deploy,
            after: BTreeSet::new(),
            is_forced: false,
        }
    }

    fn forecast(&self, steps: &[DeployStep]) -> Forecast {
        forecast_project(&self.0.cluster.state, "shop", steps, &BTreeSet::new()).unwrap()
    }

    fn send(&mut self, steps: &[DeployStep]) {
        for DeployStep { id, deploy, .. } in steps {
            let state = &self.0.cluster.state;
            let command = match state.services.all.get(id) {
                Some(old) => update_service(state, id, old.generation, deploy),
                None => create_service(state, id, deploy),
            };
            assert!(self.0.cluster.write(&command.unwrap()));
            self.0.settle();
        }
        for _ in 0..=steps.len() {
            self.0.wait(MONITOR_MS);
        }
    }

    fn lose(&mut self, host: &str) {
        let survivor = if host == "c" { "a" } else { "c" };
        self.0.cluster.scheduler = crate::Scheduler::new(&host_id(survivor), HOST_LEASE_VALUE);
        self.0.cluster.lose_hosts(&[host]);
        self.0.wait(MONITOR_MS);
    }

    /// The hosts of the tasks that serve the current revision, by slot.
    fn hosts(&self, name: &str) -> Vec<&str> {
        let state = &self.0.cluster.state;
        let revision = &state.services.all[name].current.revision;
        let tasks = self.0.serving().filter(|task| task.revision == *revision);
        let hosts = tasks.map(|task| task.host.as_ref().unwrap());
        hosts
            .filter(|host| !state.is_host_lost(host))
            .map(|host| host.as_str())
            .collect()
    }

    /// Four services that compete for memory, a port and two volumes.
    fn random_steps(&self, seed: u64) -> Vec<DeployStep> {
        let mut bits = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |limit: u64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (bits >> 33) % limit
        };
        let mut vary = |spec: &mut ParsedSpec| {
            spec.settings.replicas = (below(8) > 0).then(|| 1 + below(3));
            spec.task.reserved.memory = below(5).saturating_sub(2) * GIB;
            for _ in 0..2 {
                match below(14) {
                    0 | 1 if spec.settings.replicas.is_some() => mount(spec, &format!("data{}", below(2))),
                    2 => drop(spec.task.volumes.insert(format!("{}_{{{{.Task.Slot}}}}", spec.name))),
                    3 => constrain(spec, "node.hostname==b"),
                    4 => constrain(spec, "node.hostname!=a"),
                    5 => drop(spec.task.reserved.ports.insert("80/tcp".to_owned())),
                    6 => spec.settings.max_per_host = 1,
                    7 => spec.settings.restart.condition = RestartCondition::Never,
                    8 => spec.settings.is_stateless = true,
                    _ => {}
                }
            }
        };
        ["s2", "s0", "s3", "s1"].map(|name| self.step(name, &mut vary)).into()
    }
}

#[test]
fn random_projects_are_placed_and_stopped_as_forecast() {
    let mut kinds = BTreeSet::new();
    for seed in 0..75 {
        let (mut shop, lost) = (Shop::without_containers(), HOSTS[seed % 3]);
        let steps = shop.random_steps(seed as u64);
        let planned = shop.forecast(&steps);
        shop.send(&steps);
        for service in &planned.services {
            assert_eq!(service.hosts, shop.hosts(&service.name), "seed {seed}: {service:?}");
            let is_short = service.hosts.len() < service.desired.max(1);
            assert_eq!(is_short, !service.obstacles.is_empty(), "seed {seed}: {service:?}");
        }
        let running = shop.forecast(&[]);
        shop.lose(lost);
        for service in planned.services.iter().chain(&running.services) {
            let loss = service.losses.iter().find(|loss| loss.host == lost);
            let expected = loss.map_or(service.hosts.len(), |loss| loss.remaining);
            assert_eq!(shop.hosts(&service.name).len(), expected, "seed {seed}: {service:?}");
            kinds.extend(loss.into_iter().flat_map(|loss| &loss.obstacles).map(|one| one.kind));
        }
    }
    assert_eq!(
        format!("{kinds:?}"),
        "{Volume, Constraint, Ports, Capacity, MaxReplicas}"
    );
}

#[test]
fn random_updates_are_refused_only_if_they_stall() {
    let mut refused = 0;
    for seed in 130..180 {
        let mut shop = Shop::without_containers();
        let mut steps = shop.random_steps(seed);
        steps.retain(|step| {
            shop.forecast(std::slice::from_ref(step)).services[0]
                .obstacles
                .is_empty()
        });
        shop.send(&steps);
        for (step, other) in steps.iter_mut().zip(shop.random_steps(seed + 1_000)) {
            let (own, other) = (&mut step.deploy.parsed, other.deploy.parsed);
            own.task.reserved = other.task.reserved;
            own.settings.replicas = own.settings.replicas.map(|old| other.settings.replicas.unwrap_or(old));
            step.deploy.revision_id += "-new";
        }
        let services = shop.forecast(&steps).services;
        if services.iter().any(|service| !service.obstacles.is_empty()) {
            shop.send(&steps);
            let stalls = services.iter().any(|one| shop.hosts(&one.name).len() < one.desired);
            assert!(stalls, "seed {seed}: {services:?}");
            refused += 1;
        }
    }
    assert!((5..45).contains(&refused), "{refused}");
}

#[test]
fn capacity_that_another_service_frees_counts_unless_that_one_waits() {
    let mut shop = Shop::new();
    let sized = |shop: &Shop, name: &str, size: u64| {
        shop.step(name, |spec| {
            (spec.settings.replicas, spec.task.reserved.memory) = (Some(3), size * GIB)
        })
    };
    shop.send(&[sized(&shop, "old", 3)]);
    let mut steps = [sized(&shop, "new", 3), sized(&shop, "old", 1)];
    assert_eq!(shop.forecast(&steps).services[0].hosts, HOSTS);
    steps[1].after.insert("new".to_owned());
    assert_eq!(obstacles(&shop.forecast(&steps).services[0]), [ObstacleKind::Capacity]);
}

#[test]
fn a_job_leaves_its_volume_and_frees_its_capacity() {
    let shop = Shop::new();
    let fill = |spec: &mut ParsedSpec| {
        mount(spec, "data");
        spec.task.reserved.memory = 3 * GIB;
    };
    let mut steps = ["job", "app"].map(|name| shop.step(name, fill));
    steps[0].deploy.parsed.settings.job = Some(Job::default());
    constrain(&mut steps[0].deploy.parsed, "node.hostname==b");
    steps[1].after.insert("job".to_owned());
    let services = shop.forecast(&steps).services;
    assert_eq!(losses(&services[0]), ["b 0 [Volume]"]);
    assert_eq!(losses(&services[1]), [""; 0]);
}

#[test]
fn all_causes_are_named_and_a_restarting_daemon_is_none() {
    let mut shop = Shop::new();
    let db = shop.step("db", |spec| {
        mount(spec, "data");
        mount(spec, "logs");
        constrain(spec, "node.hostname==a");
    });
    let mut steps = [db];
    shop.send(&steps);
    assert_eq!(
        losses(&shop.forecast(&[]).services[0]),
        ["a 0 [Volume, Volume, Constraint]"]
    );
    steps[0].is_forced = true;
    shop.0
        .cluster
        .put(&keys::document_key("leases", "a"), Some(crate::LEASE_DAEMON_STOPPED));
    let db = &shop.forecast(&steps).services[0];
    assert!(db.obstacles.is_empty() && !db.problems.is_empty(), "{db:?}");
    shop.lose("a");
    assert_eq!(obstacles(&shop.forecast(&steps).services[0]).len(), 3);
}

#[test]
fn nothing_starts_without_a_majority_or_the_image() {
    let mut shop = Shop::new();
    let mut steps = ["app", "cron"].map(|name| shop.step(name, |_| {}));
    steps[1].deploy.parsed.settings.job.get_or_insert_default().cron = Some("0 3 * * *".to_owned());
    shop.send(&steps);
    let cluster = &mut shop.0.cluster;
    cluster.publish_status("a", |status| {
        drop(status.inventory.images.insert("v1".to_owned(), Vec::new()))
    });
    let services = forecast_project(&cluster.state, "shop", &[], &[host_id("c")].into())
        .unwrap()
        .services;
    assert_eq!((services[0].losses.len(), services[0].image_source.as_str()), (0, "a"));
    assert_eq!(losses(&services[1]), ["c 0 [Quorum]"]);
    let faults = HostFaults {
        images: [("v1".to_owned(), "no space".to_owned())].into(),
        ..HostFaults::default()
    };
    for host in ["b", "c"] {
        cluster.put_json(&keys::document_key("faults", host), &faults);
    }
    let services = shop.forecast(&[]).services;
    assert_eq!(Vec::from_iter(services.iter().flat_map(losses)), ["a 0 [Image]"; 2]);
}

#[test]
fn an_architecture_is_missing_only_where_the_constraints_allow_a_host() {
    let mut shop = Shop::without_containers();
    for (host, name) in [("a", "amd64"), ("b", "amd64"), ("c", "arm64")] {
        shop.0.cluster.set_host_document(host, |host| {
            host.facts.extend([("architecture".to_owned(), name.to_owned())])
        });
    }
    let mut steps = [
        shop.step("free", |spec| spec.settings.replicas = Some(3)),
        shop.step("tied", |spec| constrain(spec, "node.hostname==a")),
    ];
    for (image, _) in steps.iter_mut().flat_map(|step| &mut step.deploy.image) {
        image.architecture = "amd64".to_owned();
    }

    let services = shop.forecast(&steps).services;
    assert_eq!(services[0].hosts, ["a", "b", "a"]);
    assert_eq!(services[0].missing_architectures, ["arm64".to_owned()].into());
    assert_eq!(services[1].missing_architectures, BTreeSet::new());
}

#[test]
fn plain_containers_stop_as_forecast() {
    let mut shop = Shop::new();
    for name in ["db", "free", "once"] {
        let mut request = crate::tests::cluster::request_preferring_host(name, "a");
        request.create = labels(name);
        request.requirements.bound = (name == "db").then(|| Pin::volume("data"));
        shop.0.cluster.run_container(&request);
    }
    shop.0.cluster.container_status_mut("a", "once").restarts = false;
    shop.0.settle();
    let forecast = Vec::from_iter(shop.forecast(&[]).services.iter().map(|one| losses(one).concat()));
    assert_eq!(forecast, ["a 0 [Pin]", "", "a 0 [RestartPolicy]"]);
    shop.lose("a");
    let stays = ["db", "free", "once"].map(|name| shop.0.cluster.hosts_running(name) == ["a"]);
    assert_eq!(stays, [true, false, true]);
}

#[test]
fn sixty_services_in_a_chain_spread_over_fifty_hosts() {
    let mut shop = Shop::new();
    for number in 3..50 {
        shop.0.cluster.set_host_document(&format!("h{number}"), |_| {});
        shop.0.cluster.revive(&format!("h{number}"));
    }
    let steps = (1..=60).map(|number| DeployStep {
        after: [format!("s{}", number - 1)].into(),
        ..shop.step(&format!("s{number}"), |spec| spec.settings.replicas = Some(5))
    });
    let services = shop.forecast(&Vec::from_iter(steps)).services;
    assert_eq!(
        BTreeSet::from_iter(services.iter().flat_map(|one| &one.hosts)).len(),
        50
    );
    assert!(services.iter().all(|one| one.hosts.len() == 5 && one.losses.is_empty()));
}

#[test]
fn a_stopped_service_runs_only_if_it_is_deployed() {
    let mut shop = Shop::new();
    let steps = [shop.step("db", |spec| mount(spec, "data"))];
    shop.send(&steps);
    let mut stopped = Service::clone(&shop.0.cluster.state.services.all["db"]);
    stopped.is_stopped = true;
    shop.0
        .cluster
        .put_json(&crate::services::keys::service(&service_id("db")), &stopped);
    shop.0.settle();
    assert_eq!(shop.forecast(&[]).services[0].hosts, [""; 0]);
    assert_eq!(losses(&shop.forecast(&steps).services[0]), ["a 0 [Volume]"]);
}
