//! Runs plans against an in-memory engine: `up` is idempotent, changes recreate only the affected containers,
//! and `down` removes everything.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use berth_compose::{
    ContainerAction, DownOptions, EngineCall, ExistingResources, LoadEnvironment, LoadOptions, OneOffOptions, Plan,
    Project, RecreatePolicy, UpOptions, replica_number, service_name_of,
};
use berth_wire::docker::{ContainerSummary, EndpointSettings, MountPoint, NetworkResource, VolumeResource};
use berth_wire::hooks::post_start_count;
use berth_wire::labels::NEIGHBOURS_LABEL;
use berth_wire::message::Message;

struct InMemoryComposeFile(&'static str);

impl LoadEnvironment for InMemoryComposeFile {
    fn variable(&self, _name: &str) -> Option<String> {
        None
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        if path == Path::new("/srv/shop/compose.yaml") {
            Ok(self.0.to_owned())
        } else {
            Err(io::Error::from(io::ErrorKind::NotFound))
        }
    }
}

fn load_project(text: &'static str) -> Project {
    let options = LoadOptions {
        current_dir: "/srv/shop".into(),
        ..LoadOptions::default()
    };
    Project::load(&options, &InMemoryComposeFile(text)).expect("a project")
}

/// An in-memory engine that executes a plan's calls sequentially.
#[derive(Default)]
struct FakeEngine {
    resources: ExistingResources,
    call_count: usize,
}

impl FakeEngine {
    fn with_images(project: &Project) -> Self {
        let ids = project
            .services
            .values()
            .map(|service| (service.image.clone(), format!("sha256:{}", service.image)));
        let mut engine = Self::default();
        engine.resources.images = ids.collect::<BTreeMap<_, _>>();
        engine
    }

    fn container(&mut self, reference: &str) -> &mut ContainerSummary {
        let mut all = self.resources.containers.iter_mut();
        let found = all.find(|row| row.id == reference || row.names == [format!("/{reference}")]);
        found.unwrap_or_else(|| panic!("no such container: {reference}"))
    }

    /// Whether another running container has the same Compose service and replica number as this one.
    fn has_running_duplicate_replica(&mut self, reference: &str) -> bool {
        let one = self.container(reference).clone();
        let mut running = self
            .resources
            .containers
            .iter()
            .filter(|row| row.id != one.id && row.state == "running");
        running.any(|row| service_name_of(row) == service_name_of(&one) && replica_number(row) == replica_number(&one))
    }

    fn execute(&mut self, plan: &Plan) {
        for (at, step) in plan.steps.iter().enumerate() {
            assert!(step.after.iter().all(|earlier| *earlier < at), "{plan}");
            self.call_count += 1;
            let id = format!("{0:012x}{0:052x}", self.call_count);
            match &step.call {
                EngineCall::CreateNetwork(network) => self.resources.networks.push(NetworkResource {
                    name: network.name.clone(),
                    id,
                    labels: network.labels.clone(),
                    ..NetworkResource::default()
                }),
                EngineCall::CreateVolume(volume) => self.resources.volumes.push(VolumeResource {
                    name: volume.name.clone(),
                    labels: Some(volume.labels.clone()),
                    ..VolumeResource::default()
                }),
                EngineCall::CreateContainer { name, request } => {
                    let is_taken = self
                        .resources
                        .containers
                        .iter()
                        .any(|row| row.names == [format!("/{name}")]);
                    assert!(!is_taken, "{name} is taken:\n{plan}");
                    let volumes = request.config.volumes.keys().map(|path| MountPoint {
                        kind: "volume".to_owned(),
                        name: id.clone(),
                        destination: path.clone(),
                        ..MountPoint::default()
                    });
                    self.resources.containers.push(ContainerSummary {
                        names: vec![format!("/{name}")],
                        labels: request.config.labels.clone(),
                        image_id: self.resources.images[&request.config.image].clone(),
                        state: "created".to_owned(),
                        mounts: volumes.collect(),
                        created: self.call_count.try_into().expect("a time"),
                        id,
                        ..ContainerSummary::default()
                    });
                }
                EngineCall::Start(container) | EngineCall::Restart(container) => {
                    assert!(!self.has_running_duplicate_replica(container), "{container}:\n{plan}");
                    "running".clone_into(&mut self.container(container).state);
                }
                EngineCall::Stop(container) | EngineCall::Kill(container) => {
                    "exited".clone_into(&mut self.container(container).state);
                }
                EngineCall::Rename { from, to } => self.container(from).names = vec![format!("/{to}")],
                EngineCall::Remove { container, .. } => {
                    let id = self.container(container).id.clone();
                    self.resources.containers.retain(|row| row.id != id);
                }
                EngineCall::RemoveNetwork(id) => self.resources.networks.retain(|row| row.id != *id),
                EngineCall::RemoveVolume(name) => self.resources.volumes.retain(|row| row.name != *name),
                EngineCall::Upload { container, .. }
                | EngineCall::RunHooks { container, .. }
                | EngineCall::AwaitHealthy(container)
                | EngineCall::AwaitRunning(container)
                | EngineCall::AwaitCompleted(container) => drop(self.container(container)),
                EngineCall::RemoveImage(_) => {}
            }
        }
    }
}

const SHOP_COMPOSE_FILE: &str = "services:\n  web:\n    image: web\n    depends_on: {db: {condition: service_started, restart: true}}\n  \
                    db:\n    image: db\n    volumes: [\"data:/data\", /cache]\n  side:\n    image: side\n    \
                    network_mode: service:web\nvolumes: {data: {}}\n";

fn format_steps(plan: &Plan) -> String {
    let line = |step: &berth_compose::Step| {
        let about = step.subject.trim_start_matches("Container shop-");
        format!("{} {about}", step.call.status_labels().0)
    };
    plan.steps.iter().map(line).collect::<Vec<_>>().join(", ")
}

/// Starts `SHOP_COMPOSE_FILE`, then returns the steps that `compose up` plans for the changed Compose
/// file `text`.
fn up_steps_after_change(text: &'static str, options: &UpOptions) -> String {
    let shop = load_project(SHOP_COMPOSE_FILE);
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan"));
    let plan = load_project(text).plan_up(&engine.resources, options).expect("a plan");
    engine.execute(&plan);
    format_steps(&plan)
}

fn recreate_steps(name: &str) -> String {
    format!("Creating {name}, Stopping {name}, Removing {name}, Recreating {name}, Starting {name}")
}

#[test]
fn changes_recreate_only_affected_containers() {
    let changed = SHOP_COMPOSE_FILE
        .replace("image: web\n", "image: web\n    user: me\n")
        .leak();
    let without = "services:\n  db:\n    image: db\n    volumes: [\"data:/data\", /cache]\nvolumes: {data: {}}\n";
    let plain = UpOptions::default();
    // A second `up` changes nothing, and orphans are kept by default.
    assert_eq!(up_steps_after_change(SHOP_COMPOSE_FILE, &plain), "");
    assert_eq!(up_steps_after_change(without, &plain), "");
    // A container that shares a recreated container's network namespace is recreated too.
    assert_eq!(
        up_steps_after_change(changed, &plain),
        format!("{}, {}", recreate_steps("web-1"), recreate_steps("side-1"))
    );
    let never = UpOptions {
        recreate: RecreatePolicy::Never,
        ..UpOptions::default()
    };
    assert_eq!(up_steps_after_change(changed, &never), "");
    let clean = UpOptions {
        remove_orphans: true,
        ..UpOptions::default()
    };
    assert_eq!(
        up_steps_after_change(without, &clean),
        "Stopping side-1, Removing side-1, Stopping web-1, Removing web-1"
    );
}

#[test]
fn up_runs_the_hooks_without_a_recorded_success_before_the_dependents_start() {
    let text = "services: {web: {image: web, depends_on: [db]}, \
                db: {image: db, post_start: [{command: create}, {command: load}]}}";
    for (pending, expected) in [(0, ""), (1, "load"), (2, "create load"), (3, "create load")] {
        let mut engine = engine_after_up(text);
        assert_eq!(post_start_count(&engine.container("shop-db-1").labels), 2);
        engine.container("shop-db-1").pending_hooks = pending;
        "created".clone_into(&mut engine.container("shop-web-1").state);

        let plan = load_project(text)
            .plan_up(&engine.resources, &UpOptions::default())
            .unwrap();
        let (start, earlier) = plan.steps.split_last().unwrap();
        let programs = earlier.iter().flat_map(|step| {
            let EngineCall::RunHooks { hooks, .. } = &step.call else {
                panic!("{step:?}");
            };
            hooks.iter().map(|hook| hook.command[0].as_str())
        });
        assert_eq!(Vec::from_iter(programs).join(" "), expected);
        assert_eq!(start.after, Vec::from_iter(0..earlier.len()));
    }
}

#[test]
fn scale_sets_replica_count() {
    for (service, number, expected) in [
        ("db", 2, "Creating db-2, Starting db-2"),
        ("web", 0, "Stopping web-1, Removing web-1"),
        ("db", 1, ""),
    ] {
        let options = UpOptions {
            scale: BTreeMap::from([(service.to_owned(), number)]),
            ..UpOptions::default()
        };
        assert_eq!(
            up_steps_after_change(SHOP_COMPOSE_FILE, &options),
            expected,
            "{service}={number}"
        );
    }
}

#[test]
fn up_undoes_an_interrupted_conversion() {
    let project = load_project("services: {db: {image: db, container_name: shopdb}}");
    let (rename, start) = ("Recreating Container shopdb", "Starting Container shopdb");
    let recreate = "Creating Container shopdb, Removing Container shopdb";
    for (name, has_network, expected) in [
        ("shopdb", true, start.to_owned()),
        ("shopdb-replaced", true, format!("{rename}, {start}")),
        ("shopdb", false, format!("{recreate}, {rename}, {start}")),
        (
            "shopdb-replaced",
            false,
            format!("{recreate}-replaced, {rename}, {start}"),
        ),
    ] {
        let mut engine = FakeEngine::with_images(&project);
        let mut first = project.plan_up(&engine.resources, &UpOptions::default()).unwrap();
        first.mark_as_convertible();
        engine.execute(&first);

        let container = engine.container("shopdb");
        container.names = vec![format!("/{name}")];
        "exited".clone_into(&mut container.state);
        "shop_default".clone_into(&mut container.host_config.network_mode);
        let endpoint = has_network.then(|| ("shop_default".to_owned(), EndpointSettings::default()));
        container.network_settings.networks.extend(endpoint);

        let plan = project.plan_up(&engine.resources, &UpOptions::default()).unwrap();
        assert_eq!(format_steps(&plan), expected);
        engine.execute(&plan);
        assert_eq!(engine.container("shopdb").state, "running");
    }
}

#[test]
fn recreated_container_inherits_anonymous_volumes() {
    let shop = load_project(SHOP_COMPOSE_FILE);
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan"));
    let cache = engine.container("shop-db-1").mounts[0].name.clone();
    let mut options = UpOptions {
        recreate: RecreatePolicy::Always,
        services: vec!["db".to_owned()],
        ..UpOptions::default()
    };
    for (new_volumes, expected) in [(false, true), (true, false)] {
        options.new_volumes = new_volumes;
        let plan = shop.plan_up(&engine.resources, &options).expect("a plan");
        assert_eq!(format_steps(&plan), recreate_steps("db-1"));
        let requests = plan.steps.iter().filter_map(|step| {
            if let EngineCall::CreateContainer { request, .. } = &step.call {
                request.host_config.binds.clone()
            } else {
                None
            }
        });
        let binds: Vec<String> = requests.flatten().collect();
        assert_eq!(binds.contains(&format!("{cache}:/cache")), expected, "{binds:?}");
    }
}

#[test]
fn down_removes_all_selected_resources() {
    let shop = load_project(SHOP_COMPOSE_FILE);
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan"));
    // Stopping needs no Compose files: the dependency order comes from container labels.
    let stop = Plan::for_existing_containers(&engine.resources, None, &[], ContainerAction::Stop);
    assert_eq!(format_steps(&stop), "Stopping side-1, Stopping web-1, Stopping db-1");
    let start = Plan::for_existing_containers(&engine.resources, None, &[], ContainerAction::Start);
    assert_eq!(format_steps(&start), "");
    let down = Plan::for_compose_down(&engine.resources, "shop", None, &DownOptions::default());
    engine.execute(&down);
    assert!(engine.resources.containers.is_empty() && engine.resources.networks.is_empty());
    assert_eq!(engine.resources.volumes.len(), 1);
    let options = DownOptions {
        volumes: true,
        ..DownOptions::default()
    };
    engine.execute(&Plan::for_compose_down(
        &engine.resources,
        "shop",
        Some(&shop),
        &options,
    ));
    assert!(engine.resources.volumes.is_empty());
}

#[test]
fn container_on_unresponsive_host_is_treated_as_possibly_running() {
    let shop = load_project(SHOP_COMPOSE_FILE);
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan"));
    for container in &mut engine.resources.containers {
        "unknown".clone_into(&mut container.state);
    }
    let count = |action| {
        Plan::for_existing_containers(&engine.resources, None, &[], action)
            .steps
            .len()
    };
    assert_eq!(
        [ContainerAction::Start, ContainerAction::Stop, ContainerAction::Kill].map(count),
        [3; 3]
    );
    assert_eq!(
        count(ContainerAction::Remove {
            volumes: false,
            stop: false
        }),
        0
    );
}

#[test]
fn up_rejects_same_project_name_on_two_hosts() {
    let shop = load_project(SHOP_COMPOSE_FILE);
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan"));
    let db = engine.container("shop-db-1");
    let mut twin = db.clone();
    db.labels.insert("berth.host".to_owned(), "a".to_owned());
    twin.labels.insert("berth.host".to_owned(), "b".to_owned());
    twin.names = vec!["/shop-db-1.b".to_owned()];
    engine.resources.containers.push(twin);
    let error = shop
        .plan_up(&engine.resources, &UpOptions::default())
        .expect_err("no plan");
    assert!(
        error.to_string().starts_with("a and b each have a project shop"),
        "{error}"
    );
}

#[test]
fn up_recovers_from_interruption_at_any_step() {
    let (shop, defaults) = (load_project(SHOP_COMPOSE_FILE), UpOptions::default());
    let forced = UpOptions {
        recreate: RecreatePolicy::Always,
        ..UpOptions::default()
    };
    for (done, starts) in (0..=15).flat_map(|done| [(done, false), (done, true)]) {
        let mut engine = FakeEngine::with_images(&shop);
        engine.execute(&shop.plan_up(&engine.resources, &defaults).expect("a plan"));
        let mut plan = shop.plan_up(&engine.resources, &forced).expect("a plan");
        assert_eq!(plan.steps.len(), 15);
        plan.steps.truncate(done);
        engine.execute(&plan);
        // Reverse the list to mimic a real engine, which lists the newest containers first.
        engine.resources.containers.reverse();
        if starts {
            engine.execute(&Plan::for_existing_containers(
                &engine.resources,
                None,
                &[],
                ContainerAction::Start,
            ));
        }
        engine.execute(&shop.plan_up(&engine.resources, &defaults).expect("a plan"));
        assert_eq!(engine.resources.containers.len(), 3, "after {done} steps");
        let [web, side] = ["shop-web-1", "shop-side-1"].map(|name| engine.container(name).created);
        assert!(web < side, "after {done} steps");
        for name in ["shop-db-1", "shop-web-1", "shop-side-1"] {
            assert_eq!(engine.container(name).state, "running", "after {done} steps");
        }
    }
}

#[test]
fn replacement_with_possibly_missing_uploads_is_recreated() {
    let shop = load_project("services: {web: {image: web, configs: [site]}}\nconfigs: {site: {content: x}}\n");
    let mut engine = FakeEngine::with_images(&shop);
    let mut plan = shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan");
    plan.steps.truncate(plan.steps.len() - 2);
    engine.execute(&plan);
    engine.container("shop-web-1").names = vec!["/0123456789ab_shop-web-1".to_owned()];
    let plan = shop.plan_up(&engine.resources, &UpOptions::default()).expect("a plan");
    assert!(
        format_steps(&plan).starts_with("Creating web-1, Copying web-1, Removing"),
        "{plan}"
    );
}

#[test]
fn recreate_keeps_anonymous_volume_with_options_or_fails() {
    let shop =
        load_project("services: {db: {image: db, volumes: [{type: volume, target: /data, volume: {nocopy: true}}]}}\n");
    let forced = UpOptions {
        recreate: RecreatePolicy::Always,
        ..UpOptions::default()
    };
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &forced).expect("a plan"));
    engine.container("shop-db-1").mounts.push(MountPoint {
        kind: "volume".to_owned(),
        name: "a".repeat(64),
        destination: "/data".to_owned(),
        ..MountPoint::default()
    });
    let plan = shop.plan_up(&engine.resources, &forced).expect("a plan");
    let EngineCall::CreateContainer { request, .. } = &plan.steps[0].call else {
        panic!("{plan}")
    };
    let mounts = request.host_config.mounts.as_ref().expect("mounts");
    assert_eq!(mounts[0].source, "a".repeat(64));

    "unknown".clone_into(&mut engine.container("shop-db-1").state);
    let error = shop.plan_up(&engine.resources, &forced).expect_err("an error");
    assert!(error.to_string().contains("does not respond"), "{error}");
}

#[test]
fn recreate_leaves_other_containers_volumes_alone() {
    let shop =
        load_project("services: {db: {image: db, volumes: [/data]}, backup: {image: db, volumes_from: ['db:ro']}}\n");
    let mut options = UpOptions {
        recreate: RecreatePolicy::Always,
        ..UpOptions::default()
    };
    let mut engine = FakeEngine::with_images(&shop);
    engine.execute(&shop.plan_up(&engine.resources, &options).expect("a plan"));
    let mounts = engine.container("shop-db-1").mounts.clone();
    engine.container("shop-backup-1").mounts = mounts;
    for step in shop.plan_up(&engine.resources, &options).expect("a plan").steps {
        if let EngineCall::CreateContainer { name, request } = step.call {
            assert_eq!(request.host_config.binds.is_some(), name.ends_with("db-1"), "{name}");
        }
    }

    (options.new_volumes, options.remove_orphans) = (true, true);
    options.scale.insert("db".to_owned(), 0);
    let plan = load_project("services: {db: {image: db}}\n")
        .plan_up(&engine.resources, &options)
        .expect("a plan");
    let removals = plan
        .steps
        .iter()
        .filter(|step| matches!(step.call, EngineCall::Remove { volumes: false, .. }));
    assert_eq!(removals.count(), 2, "{plan}");
}

/// The warnings of `up` with this file, or its error.
fn up_messages(text: String, existing: &ExistingResources) -> Result<String, String> {
    let plan = load_project(text.leak()).plan_up(existing, &UpOptions::default());
    plan.map(|plan| Message::join(plan.warnings, "").into_text())
        .map_err(|error| error.to_string())
}

#[test]
fn changed_network_fails_for_isolation_or_static_addresses_and_warns_otherwise() {
    let (ipv6, icc) = (
        "enable_ipv6: true",
        "driver_opts: {com.docker.network.bridge.enable_icc: 0}",
    );
    let respelled = "ipam: {config: [{subnet: 10.1.0.9/24, gateway: 10.1.0.1}, {subnet: 'FD00:0::/64'}]}";
    let gateway = "ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.1.0.2}]}";
    for (owner, is_internal, keys, expected) in [
        ("shop", false, "driver: bridge", "silent"),
        ("shop", false, respelled, "silent"),
        ("shop", true, "internal: true", "silent"),
        ("shop", true, "external: true", "silent"),
        ("blog", true, "", "silent"),
        ("shop", true, "", "fails"),
        ("shop", false, "internal: true", "fails"),
        ("blog", false, "internal: true", "fails"),
        ("shop", false, "ipam: {config: [{subnet: 10.1.0.0/25}]}", "warns"),
        ("shop", false, gateway, "warns"),
        ("shop", false, ipv6, "warns"),
        ("shop", false, icc, "fails"),
        ("shop", false, "driver: overlay", "warns"),
        ("shop", false, "labels: [a=b]", "warns"),
        (
            "shop",
            false,
            "driver_opts: {com.docker.network.driver.mtu: 1400}",
            "warns",
        ),
    ] {
        let network = serde_json::json!({
            "Name": "net", "Driver": "bridge", "Internal": is_internal,
            "Labels": { "com.docker.compose.project": owner },
            "IPAM": { "Config": [{ "Subnet": "10.1.0.0/24", "Gateway": "10.1.0.1" }, { "Subnet": "fd00::/64" }] },
        });
        let mut existing = ExistingResources::default();
        existing.networks.push(serde_json::from_value(network).unwrap());
        let text = format!("services: {{db: {{image: db}}}}\nnetworks: {{default: {{name: net, {keys}}}}}");
        let outcome = match up_messages(text, &existing).as_deref() {
            Ok("") => "silent",
            Ok(_) => "warns",
            Err(_) => "fails",
        };
        assert_eq!(outcome, expected, "{owner} {is_internal} {keys}");
    }
}

#[test]
fn changed_subnet_fails_only_for_a_static_address_that_the_network_lacks() {
    let subnet = serde_json::json!({ "Subnet": "10.1.0.0/24", "Gateway": "10.1.0.1" });
    let network = serde_json::json!({ "Name": "net", "Driver": "bridge", "IPAM": { "Config": [subnet] } });
    let mut existing = ExistingResources::default();
    existing.networks.push(serde_json::from_value(network).unwrap());
    for (address, fails) in [
        ("ipv4_address: 10.1.0.5", false),
        ("ipv4_address: 10.1.0.1", true),
        ("ipv4_address: 10.1.1.5", true),
        ("ipv6_address: 'fd00::5'", true),
    ] {
        let text = format!(
            "services: {{db: {{image: db, networks: {{default: {{{address}}}}}}}}}\n\
             networks: {{default: {{name: net, ipam: {{config: [{{subnet: 10.1.0.0/16}}]}}}}}}"
        );
        assert_eq!(up_messages(text, &existing).is_err(), fails, "{address}");
    }
}

fn engine_after_up(text: &'static str) -> FakeEngine {
    let project = load_project(text);
    let mut engine = FakeEngine::with_images(&project);
    engine.execute(
        &project
            .plan_up(&engine.resources, &UpOptions::default())
            .expect("a plan"),
    );
    engine
}

#[test]
fn a_renamed_service_is_created_after_its_orphan_is_removed() {
    let engine = engine_after_up("services: {db: {image: db}}");
    let options = UpOptions {
        remove_orphans: true,
        ..UpOptions::default()
    };

    let renamed = load_project("services: {pg: {image: db}}");
    let plan = renamed.plan_up(&engine.resources, &options).unwrap();

    let is_removal = |at: &usize| matches!(plan.steps[*at].call, EngineCall::Remove { .. });
    let mut steps = plan.steps.iter();
    let creation = steps.find(|step| matches!(step.call, EngineCall::CreateContainer { .. }));
    assert!(creation.unwrap().after.iter().any(is_removal), "{plan}");
}

#[test]
fn a_stopped_container_starts_only_after_its_removed_network_is_back() {
    let text = "services: {db: {image: db}}";
    let mut engine = engine_after_up(text);
    "exited".clone_into(&mut engine.container("shop-db-1").state);
    engine.resources.networks.clear();

    let plan = load_project(text)
        .plan_up(&engine.resources, &UpOptions::default())
        .unwrap();
    assert_eq!(format_steps(&plan), "Creating Network shop_default, Starting db-1");
    assert_eq!(plan.steps[1].after, [0]);
}

#[test]
fn container_in_a_shared_network_knows_its_private_neighbours_and_their_aliases() {
    let text = "services: {web: {image: web, networks: [back, proxy]}, far: {image: db}, \
                db: {image: db, networks: {back: {aliases: [sql]}}}}\nnetworks: {back: {}, proxy: {name: proxy}}";
    let mut engine = engine_after_up(text);
    assert_eq!(engine.container("shop-web-1").labels[NEIGHBOURS_LABEL], "db,sql");
    assert!(!engine.container("shop-db-1").labels.contains_key(NEIGHBOURS_LABEL));
    for (alias, warns) in [("sql", false), ("sql, pg", false), ("pg", true)] {
        let project = load_project(text.replace("sql", alias).leak());
        let plan = project.plan_up(&engine.resources, &UpOptions::default()).unwrap();
        assert!(!format_steps(&plan).contains("web-1"), "{alias}");
        assert_eq!(
            Message::join(&plan.warnings, "")
                .text()
                .contains("shop-web-1 finds sql"),
            warns,
            "{alias}"
        );
    }
}

#[test]
fn inactive_service_keeps_its_name_only_if_it_would_be_in_a_shared_network() {
    let text = "services: {web: {image: web, networks: [default, proxy]}, db: {image: db, profiles: [dev]}, \
                mail: {image: db, profiles: [dev], networks: [proxy]}}\nnetworks: {proxy: {name: proxy}}";
    assert_eq!(
        engine_after_up(text).container("shop-web-1").labels[NEIGHBOURS_LABEL],
        "mail"
    );
}

#[test]
fn down_keeps_the_anonymous_volumes_of_an_inactive_profile() {
    let engine = engine_after_up("services: {web: {image: web}, db: {image: db}}");
    let project = load_project("services: {web: {image: web}, db: {image: db, profiles: [x]}}");
    let options = DownOptions {
        volumes: true,
        ..DownOptions::default()
    };
    let plan = Plan::for_compose_down(&engine.resources, "shop", Some(&project), &options);
    let with_volumes = plan
        .steps
        .iter()
        .filter(|step| matches!(step.call, EngineCall::Remove { volumes: true, .. }));
    assert_eq!(with_volumes.count(), 1, "{plan}");
}

#[test]
fn a_sibling_named_as_a_container_is_created_first() {
    let project = load_project(
        "services: {app: {image: a, network_mode: 'container:tunnel', depends_on: [vpn]}, \
         vpn: {image: a, container_name: tunnel}}",
    );
    let plan = project
        .plan_up(&ExistingResources::default(), &UpOptions::default())
        .expect("a plan");
    let first = |name: &str| {
        plan.steps
            .iter()
            .position(|step| step.subject.ends_with(name))
            .expect(name)
    };
    assert!(
        plan.steps[first("shop-app-1")].after.contains(&first("tunnel")),
        "{plan}"
    );
}

const VPN: &str = "services: {
  vpn: {image: vpn},
  app: {image: app, network_mode: 'service:vpn', depends_on: [vpn]},
  worker: {image: app, depends_on: {app: {condition: service_healthy, restart: true}}},
  other: {image: app, depends_on: [vpn], links: [worker]}}";

#[test]
fn restart_includes_the_services_that_follow_it() {
    let (project, mut engine) = (load_project(VPN), engine_after_up(VPN));
    let named = ["vpn".to_owned()];
    let restarted = engine.resources.restarted_with(Some(&project), &named);
    let plan = Plan::for_existing_containers(&engine.resources, Some(&project), &restarted, ContainerAction::Restart);
    assert_eq!(
        format_steps(&plan),
        "Restarting vpn-1, Restarting app-1, Waiting app-1, Restarting worker-1"
    );

    let owner = engine.container("shop-vpn-1").id.clone();
    engine.container("shop-app-1").host_config.network_mode = format!("container:{owner}");
    assert_eq!(
        engine.resources.restarted_with(None, &named),
        restarted,
        "without files"
    );
}

#[test]
fn restart_awaits_the_success_of_a_job_that_a_service_follows() {
    let text = "services: {job: {image: app}, \
                web: {image: app, depends_on: {job: {condition: service_completed_successfully, restart: true}}}}";
    let (project, engine) = (load_project(text), engine_after_up(text));
    let plan = Plan::for_existing_containers(&engine.resources, Some(&project), &[], ContainerAction::Restart);

    assert_eq!(format_steps(&plan), "Restarting job-1, Waiting job-1, Restarting web-1");
    assert!(matches!(plan.steps[1].call, EngineCall::AwaitCompleted(_)));
    assert!(plan.steps[2].after.contains(&1), "{plan}");
}

#[test]
fn up_restarts_what_ran_in_the_namespace_of_a_stopped_service() {
    let mut engine = engine_after_up(VPN);
    "exited".clone_into(&mut engine.container("shop-vpn-1").state);
    let plan = load_project(VPN).plan_up(&engine.resources, &UpOptions::default());
    assert_eq!(
        format_steps(&plan.unwrap()),
        "Starting vpn-1, Restarting app-1, Waiting app-1, Restarting worker-1"
    );
}

#[test]
fn up_of_one_service_includes_what_runs_in_the_namespaces_that_it_replaces() {
    let changed = VPN.replace("{image: vpn}", "{image: vpn, user: me}").leak();
    let profiled = changed.replace("[vpn]},\n  worker", "[vpn], profiles: [x]},\n  worker");
    let without_app = format!("{}}}", profiled.split(",\n  worker").next().unwrap()).leak();

    for (text, named, no_deps, state, expected) in [
        (&*changed, "vpn", false, "running", Ok("app")),
        (changed, "vpn", true, "running", Err("Name app too")),
        (without_app, "vpn", false, "running", Err("the profile of app")),
        // These are ordinary uses.
        (VPN, "vpn", true, "running", Ok("")),
        (changed, "vpn", true, "exited", Ok("")),
        (changed, "vpn app", true, "running", Ok("")),
        (changed, "app", true, "running", Ok("")),
        (changed, "", false, "running", Ok("")),
    ] {
        let mut engine = engine_after_up(VPN);
        let owner = engine.container("shop-vpn-1").id.clone();
        engine.container("shop-app-1").host_config.network_mode = format!("container:{owner}");
        state.clone_into(&mut engine.container("shop-app-1").state);
        let options = UpOptions {
            services: named.split_whitespace().map(str::to_owned).collect(),
            no_deps,
            ..UpOptions::default()
        };

        let stranded = load_project(text).stranded_services(&engine.resources, &options);
        match expected {
            Ok(names) => assert_eq!(stranded.unwrap().join(" "), names, "{named}"),
            Err(advice) => assert!(stranded.unwrap_err().to_string().contains(advice), "{advice}"),
        }
    }
}

#[test]
fn container_that_never_started_gets_its_files_again() {
    let text = "{services: {app: {image: app, configs: [page]}}, configs: {page: {content: hello}}}";
    let mut engine = engine_after_up(text);
    "created".clone_into(&mut engine.container("shop-app-1").state);
    let plan = load_project(text).plan_up(&engine.resources, &UpOptions::default());
    assert_eq!(format_steps(&plan.unwrap()), "Copying app-1, Starting app-1");
}

#[test]
fn read_only_container_never_starts_with_a_hidden_file() {
    for (keys, is_planned) in [
        ("read_only: true", true),
        ("read_only: true, tmpfs: [/tmp, /ru]", true),
        ("tmpfs: [/run]", true),
        ("read_only: true, tmpfs: [/run]", false),
        ("read_only: true, volumes: [{type: tmpfs, target: /run}]", false),
    ] {
        let app = format!("app: {{image: app, configs: [{{source: page, target: /run/page}}], {keys}}}");
        let text = format!("{{services: {{{app}}}, configs: {{page: {{content: hello}}}}}}");
        let plan = load_project(text.leak()).plan_up(&ExistingResources::default(), &UpOptions::default());
        assert_eq!(plan.is_ok(), is_planned, "{keys}");
    }
}

#[test]
fn volume_of_a_one_off_replaces_an_external_secret() {
    let text = "{services: {app: {image: app, secrets: [one, two]}}, \
                secrets: {one: {external: true}, two: {external: true}}}";
    let mut project = load_project(text);
    let mut replace = |name: &str| {
        let app = project.services.get_mut("app").unwrap();
        app.give_way_to(&[format!("/key:/run/secrets/{name}")]);
        let options = OneOffOptions {
            service: "app".to_owned(),
            ..OneOffOptions::default()
        };
        project.build_one_off_request(&ExistingResources::default(), options)
    };

    let error = replace("one").unwrap_err().to_string();
    assert!(error.contains("two: it is external"), "{error}");
    replace("two").unwrap();
}

#[test]
fn hooks_surround_each_start_and_stop() {
    let text = "services: {db: {image: db, post_start: [{command: warm}], pre_stop: [{command: drain}]}, \
                web: {image: web, depends_on: [db]}}";
    let (project, mut engine) = (load_project(text), engine_after_up(text));
    let names = ["db".to_owned()];
    let plan = |engine: &FakeEngine, names: &[String], action| {
        Plan::for_existing_containers(&engine.resources, Some(&project), names, action)
    };
    assert_eq!(
        format_steps(&plan(&engine, &names, ContainerAction::Kill)),
        "Killing db-1"
    );
    assert_eq!(
        format_steps(&plan(&engine, &names, ContainerAction::Restart)),
        "Running pre_stop db-1, Restarting db-1, Running post_start db-1"
    );
    let down = Plan::for_compose_down(&engine.resources, "shop", Some(&project), &DownOptions::default());
    assert!(
        format_steps(&down).contains("Running pre_stop db-1, Stopping db-1"),
        "{down}"
    );

    let changed = load_project(text.replace("drain", "flush").leak());
    let up = changed.plan_up(&engine.resources, &UpOptions::default()).unwrap();
    assert_eq!(
        format_steps(&up),
        "Creating db-1, Running pre_stop db-1, Stopping db-1, Removing db-1, Recreating db-1, Starting db-1, \
         Running post_start db-1"
    );
    assert!(up.steps[1].optional && !up.steps[6].optional);

    let stop = plan(&engine, &[], ContainerAction::Stop);
    assert_eq!(
        format_steps(&stop),
        "Stopping web-1, Running pre_stop db-1, Stopping db-1"
    );
    engine.execute(&stop);
    let start = plan(&engine, &[], ContainerAction::Start);
    assert_eq!(
        format_steps(&start),
        "Starting db-1, Running post_start db-1, Starting web-1"
    );
    assert_eq!(start.steps[2].after, [1]);
}

#[test]
fn hooks_have_the_settings_of_an_exec() {
    let project = load_project(
        "services: {web: {image: web, post_start: [{command: 'echo \"a b\"'}, \
         {command: [warm], user: root, privileged: true, working_dir: /app, environment: [A=b, UNSET]}]}}",
    );
    assert_eq!(
        serde_json::json!(project.services["web"].hooks),
        serde_json::json!({ "post_start": [
            { "command": ["echo", "a b"] },
            { "command": ["warm"], "user": "root", "privileged": true, "working_dir": "/app", "environment": ["A=b"] },
        ] })
    );
}
