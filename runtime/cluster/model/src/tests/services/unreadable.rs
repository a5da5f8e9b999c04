//! An unreadable document holds what depends on it, and nothing else.

use berth_wire::cluster::{DIRECTORY, HostSettings};
use berth_wire::network::Transport;
use berth_wire::problems::{ProblemKind, Severity};
use berth_wire::transaction::{Transaction, Write};
use serde_json::Value;

use super::*;
use crate::problems::{self, Observations};
use crate::services::agent::registration_fence;
use crate::services::restore::{SavedServices, services_to_save, write_back};
use crate::services::{self, FileMount, Port, Secret};
use crate::tests::ErrorKind;
use crate::tests::cluster::named_request;
use crate::volumes::mover::{self, LocalVolumes, Mark};
use crate::volumes::restores::restorer::{self, LocalRestores};
use crate::{Scope, State};

const SECRET: &str = "hunter2";

/// When the hosts learn that a document is unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seen {
    WhileRunning,
    AtStart,
}

/// `web` has volumes, a secret, a port, a constraint and an earlier revision. `api` and the container `db` have none.
fn rich_cluster() -> Web {
    let mut cluster = Cluster::with_network(&["abc"]);
    cluster.set_availability("d", Availability::Drain);
    for host in HOSTS {
        let settings = HostSettings {
            labels: [("disk".to_owned(), "ssd".to_owned())].into(),
            ..HostSettings::default()
        };
        cluster.put_json(&keys::document_key("settings", host), &settings);
        cluster.publish_status(host, |status| {
            _ = status.inventory.images.insert("sha256:1".to_owned(), Vec::new())
        });
    }
    let secret = Secret {
        id: "token".to_owned(),
        name: "token".to_owned(),
        version: "data1".to_owned(),
        ..Secret::default()
    };
    cluster.put_json(&services::keys::secret("token"), &secret);
    cluster.put_json(&services::keys::secret_data("data1"), &"sealed");

    let mut web = Web::create_in(cluster, |spec| {
        let (protocol, published, target) = (Transport::Tcp, 80, 80);
        spec.settings.ingress = vec![Port {
            protocol,
            published,
            target,
        }];
        spec.settings.constraints = vec![parse_constraint("node.labels.disk == ssd").unwrap()];
        spec.task.ingress_targets = [(target, protocol)].into();
        spec.task.volumes = ["data-{{.Task.Slot}}".to_owned()].into();
        spec.task.files = vec![FileMount {
            secret: "token".to_owned(),
            version: "data1".to_owned(),
            ..FileMount::default()
        }];
    });
    let volumes = Vec::from_iter(web.serving().map(|task| (task.host.clone().unwrap(), task.slot)));
    for (host, slot) in volumes {
        let volume = format!("data-{slot}");
        web.cluster
            .publish_status(host.as_str(), |status| _ = status.inventory.volumes.insert(volume));
    }
    web.set_image("v2");
    for _ in HOSTS {
        web.wait(MONITOR_MS);
    }

    let api = create_named(&web, "api").unwrap();
    assert!(web.cluster.write(&api));
    web.cluster.run_container(&named_request("db"));
    web.wait(MONITOR_MS);
    web.wait(DEADLINE_MS);
    assert_eq!(web.serving().count(), 4);
    web
}

/// Creates a service with one replica, whose ID is its name.
fn create_named(web: &Web, name: &str) -> Result<Transaction, CommandError> {
    create_as(web, name, name)
}

fn create_as(web: &Web, id: &str, name: &str) -> Result<Transaction, CommandError> {
    let mut deploy = web.deploy();
    deploy.parsed.name = name.to_owned();
    deploy.parsed.task = TaskSpec::default();
    deploy.parsed.settings = Settings {
        replicas: Some(1),
        deadline_ms: DEADLINE_MS,
        ..Settings::default()
    };
    let transaction = create_service(&web.cluster.state, &service_id(id), &deploy)?;
    web.cluster.state.check_holds(&transaction).map(|()| transaction)
}

/// The values in the store, by their key below the cluster's directory.
fn documents(web: &Web) -> BTreeMap<String, String> {
    let name = |key: &str| key[DIRECTORY.len() + 1..].to_owned();
    let keys = web.cluster.keys.iter();
    keys.map(|(key, (text, _))| (name(key), text.clone())).collect()
}

/// Which host keeps an image ready may change, since one with unknown settings gets nothing new.
#[track_caller]
fn assert_same(left: &BTreeMap<String, String>, right: &BTreeMap<String, String>, case: &str) {
    let without_standby = |text: &String| {
        let mut document = serde_json::from_str(text).unwrap_or_else(|_| json!(text));
        if let Value::Object(fields) = &mut document {
            fields.retain(|name, _| !name.starts_with("standby"));
        }
        document
    };

    for name in left.keys().chain(right.keys()) {
        let [left, right] = [left, right].map(|all| all.get(name).map(without_standby));
        assert_eq!(left, right, "{name} after {case}");
    }
}

fn corrupt(web: &mut Web, name: &str, text: &str, seen: Seen) {
    web.cluster.put(&format!("{DIRECTORY}/{name}"), Some(text));
    if seen == Seen::AtStart {
        let [mut loaded, _] = web.cluster.load_in_both_orders();
        loaded.index = web.cluster.state.index;
        loaded.version = web.cluster.state.version + 1;
        web.cluster.state = loaded;
    }
}

/// A text as a wrong conversion leaves it: still JSON, and with the fields that say whose it is.
fn misconverted(text: &str) -> String {
    let Ok(Value::Object(mut fields)) = serde_json::from_str(text) else {
        return json!({ "text": SECRET }).to_string();
    };
    for (_, value) in fields
        .iter_mut()
        .filter(|(name, _)| !["name", "service"].contains(&name.as_str()))
    {
        *value = json!([[SECRET], 1.5]);
    }
    Value::Object(fields).to_string()
}

fn is_unreadable(name: &str, text: &str) -> bool {
    let mut state = State::default();
    state.apply(&format!("{DIRECTORY}/{name}"), Some(text), 1);
    !state.unreadable.is_empty()
}

fn with_agent<T>(host: &str, act: impl FnOnce(Agent<'_>) -> T) -> T {
    act(Agent {
        host: &host_id(host),
        lease: HOST_LEASE_VALUE,
    })
}

fn saved_services(web: &Web, before: &[SavedServices; 3]) -> [SavedServices; 3] {
    let state = &web.cluster.state;
    std::array::from_fn(|at| services_to_save(state, &host_id(HOSTS[at]), &web.engines[HOSTS[at]], &before[at]))
}

fn next_write_back(web: &Web, saved: &[SavedServices; 3]) -> Option<Transaction> {
    let of_host = |(host, saved)| {
        with_agent(host, |agent| {
            write_back(&web.cluster.state, agent, &web.engines[host], saved)
        })
    };
    HOSTS.into_iter().zip(saved).find_map(of_host)
}

/// The running tasks may register, on conditions that the store meets.
fn assert_tasks_stay_registered(web: &mut Web, case: &str) {
    let running = web.engines.values().flat_map(BTreeMap::values);
    let records = running.filter(|task| !task.record.is_retired());
    let fences = records.map(|task| registration_fence(&web.cluster.state, &task.record));
    let transaction = Transaction {
        conditions: fences.collect::<Option<_>>().expect(case),
        writes: Vec::new(),
    };
    assert!(web.cluster.write(&transaction), "{case}");
}

fn assert_is_reported(state: &State, name: &str) {
    let list = problems::list(state, &Observations::default(), 0);
    let mut problems = list.problems.iter();
    let problem = problems
        .find(|problem| problem.kind == ProblemKind::UnreadableDocument)
        .expect(name);
    assert_eq!(problem.severity, Severity::Serious);
    assert!(problem.cause.contains(name), "{problem:?}");
    assert!(!format!("{list:?}").contains(SECRET), "{list:?}");
}

#[test]
fn no_unreadable_document_costs_anything_else() {
    let mut web = rich_cluster();
    let (original, engines) = (documents(&web), web.engines.clone());
    let saved = saved_services(&web, &Default::default());
    let mut kinds = std::collections::BTreeSet::new();

    for (name, text) in &original {
        let damages = [format!("{{\"{SECRET}"), misconverted(text)];
        let damages = damages.iter().filter(|damaged| is_unreadable(name, damaged));
        for (damaged, seen) in damages.flat_map(|text| [(text, Seen::WhileRunning), (text, Seen::AtStart)]) {
            let case = format!("{name} = {damaged}, {seen:?}");
            kinds.insert(name.trim_start_matches("parts/").split('/').next().unwrap());

            corrupt(&mut web, name, damaged, seen);
            assert_is_reported(&web.cluster.state, name);
            web.wait(DEADLINE_MS);

            // Only the scheduler's own key and what it derives are written again.
            let mut left = documents(&web);
            let is_mended = left.insert(name.clone(), text.clone()).as_ref() != Some(damaged);
            assert!(
                !is_mended || name == "scheduler" || name.contains("balancers/"),
                "{case}"
            );
            assert_same(&left, &original, &case);
            assert_eq!((&web.engines, &web.cluster.steps), (&engines, &Vec::new()), "{case}");
            assert_eq!(next_write_back(&web, &saved), None, "{case}");
            assert_eq!(saved_services(&web, &saved), saved, "{case}");
            assert_tasks_stay_registered(&mut web, &case);

            if !is_mended {
                let repair = web.cluster.state.repair(name, Some(text)).unwrap();
                assert!(web.cluster.write(&repair));
            }
            web.wait(DEADLINE_MS);
            assert!(web.cluster.state.unreadable.is_empty(), "{case}");
            assert_same(&documents(&web), &original, &case);
            assert_eq!(web.engines, engines, "{case}");
        }
    }

    let expected = "balancers containers hosts network scheduler secret-data secrets service-revisions service-status \
                    services settings slot-volumes status tasks tunnels";
    assert!(expected.split(' ').all(|kind| kinds.contains(kind)), "{kinds:?}");
}

/// The key of each document of `web` and `db`, with one task for all.
fn keys_of_web_and_db(web: &Web) -> Vec<String> {
    let task = web.serving().find(|task| task.service == service_id("web")).unwrap();
    let names = [
        "services/web",
        "secret-data/data1",
        "containers/db/request",
        "containers/db/place",
    ];
    let mut names = Vec::from(names.map(str::to_owned));
    names.push("service-status/web".to_owned());
    names.push(format!("service-revisions/{}", task.revision));
    names.extend(["task", "report"].map(|document| format!("tasks/{}/{document}", task.id)));
    names
}

fn api_task(web: &Web) -> Task {
    web.serving()
        .find(|task| task.service == service_id("api"))
        .unwrap()
        .clone()
}

#[test]
fn an_unrelated_service_keeps_healing() {
    let mut web = rich_cluster();
    for name in keys_of_web_and_db(&web) {
        for seen in [Seen::WhileRunning, Seen::AtStart] {
            let (text, crashed) = (documents(&web)[&name].clone(), api_task(&web));
            corrupt(&mut web, &name, &misconverted(&text), seen);

            let engine = web.engines.get_mut(crashed.host.as_ref().unwrap().as_str()).unwrap();
            let container = engine.get_mut(&crashed.id).unwrap().container.as_mut().unwrap();
            (container.run_state, container.exit_code) = (RunState::Ended, 1);
            web.wait(DEADLINE_MS);

            assert_ne!(api_task(&web).id, crashed.id, "{name}, {seen:?}");
            assert!(
                web.cluster
                    .write(&web.cluster.state.repair(&name, Some(&text)).unwrap())
            );
            web.wait(DEADLINE_MS);
        }
    }
}

#[test]
fn hosts_write_back_what_is_deleted_as_unreadable() {
    let mut web = rich_cluster();
    let saved = saved_services(&web, &Default::default());
    let running = |web: &Web| Vec::from_iter(web.serving().map(|task| task.id.clone()));
    let tasks = running(&web);

    for name in keys_of_web_and_db(&web) {
        corrupt(&mut web, &name, "{", Seen::AtStart);
        assert!(web.cluster.write(&web.cluster.state.repair(&name, None).unwrap()));

        // The scheduler is faster than the hosts.
        web.cluster.stalled.extend(HOSTS);
        web.cluster.wait(0);
        web.cluster.stalled.clear();
        while let Some(transaction) = next_write_back(&web, &saved) {
            assert!(web.cluster.write(&transaction));
        }
        web.wait(DEADLINE_MS);

        assert!(web.cluster.state.unreadable.is_empty(), "{name}");
        assert!(documents(&web).contains_key(&name), "{name}");
        assert_eq!(
            (running(&web), &web.cluster.steps),
            (tasks.clone(), &Vec::new()),
            "{name}"
        );
    }
}

#[test]
fn commands_name_the_document_that_they_depend_on() {
    let mut web = rich_cluster();
    let text = documents(&web)["services/web"].clone();
    let removal = remove_service(&web.cluster.state, &service_id("web"), 0).unwrap();
    let cleanup = Transaction {
        conditions: Vec::new(),
        writes: vec![Write::delete(services::keys::secret("token"))],
    };

    corrupt(&mut web, "services/web", &misconverted(&text), Seen::AtStart);

    let state = &web.cluster.state;
    for error in [
        state.check_holds(&removal).unwrap_err(),
        state.check_holds(&cleanup).unwrap_err(),
        state.find_service("web").unwrap_err(),
        create_as(&web, "other", "web").unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(
            error.to_string().contains("berth cluster repair services/web"),
            "{error}"
        );
    }
    assert!(state.is_held(Scope::Owners));
    assert!(create_named(&web, "cache").is_ok());
    assert_eq!(state.find_service("cache").unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(
        state.repair("services/web", Some("{")).unwrap_err().kind(),
        ErrorKind::Invalid
    );
    let of_api = &documents(&web)["services/api"];
    assert_eq!(
        state.repair("services/web", Some(of_api)).unwrap_err().kind(),
        ErrorKind::Invalid
    );
    assert_eq!(
        state.repair("services/api", None).unwrap_err().kind(),
        ErrorKind::NotFound
    );

    // Without its name, the service may be any.
    corrupt(&mut web, "services/web", "{", Seen::AtStart);
    assert_eq!(create_named(&web, "cache").unwrap_err().kind(), ErrorKind::Conflict);
}

#[test]
fn an_unreadable_move_or_restore_keeps_the_data_that_has_arrived() {
    let mark = Mark {
        move_id: "m".to_owned(),
        is_incoming: true,
    };
    let volumes = LocalVolumes {
        marks: [("data".to_owned(), mark)].into(),
        ..LocalVolumes::default()
    };
    let restores = LocalRestores {
        staged: ["r".to_owned()].into(),
        ..LocalRestores::default()
    };
    let count_steps = |state: &State| {
        with_agent("b", |agent| {
            mover::plan_steps(state, agent, &volumes).len() + restorer::plan_steps(state, agent, &restores).len()
        })
    };

    for key in [keys::volume_move(&host_id("a")), keys::volume_restore("r")] {
        let mut cluster = Cluster::with_hosts(&HOSTS);
        cluster.put(&key, Some("{"));
        assert_eq!(count_steps(&cluster.state), 0, "{key}");

        cluster.put(&key, None);
        assert_eq!(count_steps(&cluster.state), 2, "{key}");
    }
}

#[test]
fn an_unreadable_report_is_deleted_so_that_its_writer_goes_on() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    for (kind, id) in [
        ("problems", "p"),
        ("https-hosts", "a"),
        ("alerts", "notify"),
        ("alerts", "setting"),
    ] {
        cluster.put(&keys::document_key(kind, id), Some("{"));
    }

    cluster.wait(0);

    assert_eq!(Vec::from_iter(cluster.state.unreadable.keys()), ["alerts/setting"]);
}
