//! `berth why`: explains why a container, or each instance of a service, is or is not discoverable, and lists
//! recent changes.

pub(crate) mod concerns;
mod engine;
mod explain;
mod keys;
mod network;
mod placement;
mod probe;
mod routes;
pub(super) mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_wire::cluster::PlacementRow;
use berth_wire::etcd::Node;
use berth_wire::https::{HttpsReport, ReasonReport, RouteReport};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::Message;
use berth_wire::network::Mode;
use berth_wire::problems::{Problem, ProblemList};
use serde::Serialize;
use tokio::time::timeout;

use self::keys::Keys;
use crate::args::{GlobalFlags, WhyArgs};
use crate::commands::keys::kv::StoreSession;
use crate::commands::problems::{self, local_time::LocalClock};
use crate::plumbing::clock::now_unix_nanos;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::{eprint_line, print, print_line, report_line};
use berth_services::announce::{
    CHANGE_LOG_SUBDIR, ChangeLogEntry, INSTANCES_SUBDIR, InstanceDocument, key_segment_error, services_directory,
};
use berth_services::reachability::{Reachability, bridge_reachability};
use concerns::Meaning;
use explain::{DiscoveryEvidence, Explanation, explain, short_name};
use services::{Catalog, published_ports, starting_task};

/// Timeout of the read that checks whether the store has a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct JsonOutput<'a> {
    #[serde(flatten)]
    explanation: &'a Explanation,
    /// Absent if the host has no list of problems.
    #[serde(skip_serializing_if = "Option::is_none")]
    problems: Option<&'a [Problem]>,
    /// Absent if the name stands for several.
    #[serde(skip_serializing_if = "Option::is_none")]
    placement: Option<&'a PlacementRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    local: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    https: Option<HttpsSection<'a>>,
}

#[derive(Serialize)]
struct HttpsSection<'a> {
    routes: &'a [RouteReport],
    problems: &'a [String],
    reasons: &'a [ReasonReport],
}

impl<'a> HttpsSection<'a> {
    fn new(report: &'a HttpsReport) -> Self {
        Self {
            routes: &report.routes,
            problems: &report.problems,
            reasons: &report.reasons,
        }
    }
}

/// Runs `berth why --from`. The engine alone can explain the path between containers, so it needs no quorum.
async fn explain_path(global: &GlobalFlags, session: &StoreSession, args: &WhyArgs, from: &str) -> Outcome {
    let instances = timeout(QUORUM_TIMEOUT, async {
        let keys = Keys::open(global, session.client(), &args.prefix).await?;
        list_instances(&keys, args).await
    });
    let instances = instances.await.ok().and_then(Result::ok).unwrap_or_default();
    network::explain_path(global, &args.service, from, &instances).await
}

/// Runs `berth why`. Exits with 0 if anything is discoverable under the name or it is a schedule that waits,
/// otherwise with 1.
pub(crate) async fn why(global: &GlobalFlags, session: &StoreSession, args: WhyArgs) -> Outcome {
    if let Some(from) = &args.from {
        return explain_path(global, session, &args, from).await;
    }

    let (placed, catalog, list) = tokio::join!(
        placement::fetch_placement(global, &args.service),
        Catalog::fetch(global),
        fetch_problems(global)
    );
    let has_exact_placement = placed.is_some();
    let mut placements = Vec::from_iter(placed);
    for name in catalog.full_names(&args.service) {
        placements.extend(placement::fetch_placement(global, name).await);
    }
    let https = routes::fetch_report(global, &catalog.named(&args.service)).await;
    let (evidence, report) = tokio::join!(
        collect_evidence(global, session.client(), &args, has_exact_placement),
        network::fetch_report(global)
    );

    // What the engine knows is printed even if the store has not responded.
    let meaning = meaning(&args.service, &catalog, https.as_ref(), evidence.as_ref().ok());
    let concerning = list.as_ref().map(|list| meaning.select(&list.problems));
    let is_judged = list.is_some_and(|list| list.is_complete);
    if !session.is_json() {
        let clock = LocalClock::of_reader();
        print(&problems::format(concerning.as_deref().unwrap_or_default(), &clock))?;
        print(&String::from_iter(placements.iter().map(placement::format_placement)))?;
        if !is_judged {
            print(&format_failed_deploys(&catalog, &args.service))?;
        }
        print_service_notes(global, &catalog, &args.service).await?;
        print(&String::from_iter(
            https.iter().map(|report| routes::format_report(report, is_judged)),
        ))?;
    }

    let mut evidence = evidence?;
    evidence.is_placed = !placements.is_empty();
    evidence.catalog = catalog;
    evidence.problems = concerning.clone().filter(|_| is_judged);
    evidence.is_network_unknown = report.is_none();
    let report = report.unwrap_or_default();
    evidence.cluster_range = report.range.filter(|_| report.mode != Mode::Off);
    evidence.refusing_ports = probe::refusing_ports(&evidence.instances, evidence.cluster_range).await;
    let local_notes = network::local_notes(&report, &evidence);
    let explanation = explain(&evidence);

    if !has_quorum(session.client(), &evidence.prefix).await {
        eprint_line("the member that was asked has no quorum, so this may be out of date");
    }

    if session.is_json() {
        let is_unambiguous = has_exact_placement || placements.len() == 1;
        let output = JsonOutput {
            explanation: &explanation,
            problems: concerning.as_deref(),
            placement: placements.first().filter(|_| is_unambiguous),
            local: local_notes.iter().map(Message::text).collect(),
            https: https.as_ref().map(HttpsSection::new),
        };
        // Going through a `Value` sorts the keys.
        print_line(&serde_json::to_value(output)?.to_string())?;
    } else {
        for note in &local_notes {
            print(&report_line(note))?;
        }
        print(&explanation.render_text(&evidence.now))?;
    }
    Ok(if explanation.is_well() { 0 } else { FAILED })
}

async fn fetch_problems(global: &GlobalFlags) -> Option<ProblemList> {
    problems::fetch(&crate::remote::engine_client(global).ok()?).await
}

/// `evidence` is `None` if the store has not responded.
fn meaning<'a>(
    name: &'a str,
    catalog: &'a Catalog,
    https: Option<&'a HttpsReport>,
    evidence: Option<&'a DiscoveryEvidence>,
) -> Meaning<'a> {
    let mut container_ids = Vec::new();
    if let Some(evidence) = evidence {
        container_ids.extend(evidence.instances.iter().map(|instance| instance.id.as_str()));
        if let engine::ContainerLookup::Found(container) = &evidence.container {
            container_ids.push(&container.id);
        }
    }

    let mut services = catalog.named(name);
    if services.is_empty() {
        services = catalog.owners(name, &container_ids);
    }
    let routes = https.iter().flat_map(|report| &report.routes);
    Meaning {
        name,
        services: services.into_iter().map(|service| service.name.as_str()).collect(),
        routes: routes.map(|route| route.route.as_str()).collect(),
        container_ids,
    }
}

/// For a host that has not sent the list of problems, or has no quorum.
fn format_failed_deploys(catalog: &Catalog, name: &str) -> String {
    let mut failed = catalog.named(name);
    failed.retain(|service| service.state == berth_wire::cluster::ServiceState::Failed);
    let lines = failed.into_iter().map(|service| {
        let reason = catalog.message(&service.message);
        report_line(message!("the last deploy of {} has failed: {}", service.name, reason))
    });
    lines.collect()
}

/// Prints the failing health checks and published ports of the cluster's services of this name.
async fn print_service_notes(global: &GlobalFlags, catalog: &Catalog, name: &str) -> std::io::Result<()> {
    print_open_checks(global, catalog.named(name)).await?;
    for line in catalog.named(name).into_iter().flat_map(published_ports) {
        print(&report_line(line))?;
    }
    Ok(())
}

/// Until a task has used up the retries of its health check, only its engine has the output.
async fn print_open_checks(
    global: &GlobalFlags,
    services: Vec<&berth_wire::stacks::StackService>,
) -> std::io::Result<()> {
    for (slot, id) in services.into_iter().filter_map(starting_task) {
        if let engine::ContainerLookup::Found(found) = engine::find_container(global, id, true).await
            && let Some(failure) = &found.failure
        {
            print(&report_line(message!("  {slot}: {}", found.message(failure))))?;
        }
    }
    Ok(())
}

async fn has_quorum(store: &EtcdClient, prefix: &str) -> bool {
    let quorum = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    // The read only tests for quorum, so the key need not exist.
    let key = format!("{prefix}/{CHANGE_LOG_SUBDIR}/-");
    let read = timeout(QUORUM_TIMEOUT, store.get(&key, quorum)).await;
    matches!(read, Ok(Ok(_) | Err(SdkError::Store { status: ..500, .. })))
}

/// Gathers the data for `berth why NAME`: service registrations from the store, and container state from the engine if
/// it is reachable. `is_placed` says that the scheduler has a placement of exactly this name.
async fn collect_evidence(
    global: &GlobalFlags,
    store: &EtcdClient,
    args: &WhyArgs,
    is_placed: bool,
) -> Result<DiscoveryEvidence, Failure> {
    let (container, silent_hosts) = tokio::join!(
        engine::find_container(global, &args.service, is_placed),
        engine::unresponsive_hosts(global)
    );

    // Also match service instances by container ID, because the user may have given a name that only the
    // cluster API resolves, such as `NAME.HOST`.
    let is_the_container = |instance: &InstanceDocument| match &container {
        engine::ContainerLookup::Found(found) => found.id == instance.id,
        engine::ContainerLookup::Missing | engine::ContainerLookup::Incomplete => false,
    };
    let store = &Keys::open(global, store, &args.prefix).await?;
    let documents = list_instances(store, args).await?;
    let registered_names = documents.iter().map(|document| document.service.clone()).collect();
    let instances: Vec<InstanceDocument> = documents
        .into_iter()
        .filter(|instance| explain::matches_name(instance, &args.service) || is_the_container(instance))
        .collect();

    let mut reachability = check_instance_reachability(&instances);
    if crate::remote::engine_client(global).is_ok_and(|client| crate::remote::is_remote(&client)) {
        // That a laptop's own bridge has the same subnet hides no instance from the cluster.
        for route in reachability.values_mut() {
            *route = Reachability::NoRoute.min(*route);
        }
    }

    let mut services: BTreeSet<&str> = instances.iter().map(|instance| instance.service.as_str()).collect();
    services.insert(&args.service);
    services.retain(|service| key_segment_error(service).is_none());

    let prefix = services_directory(&args.prefix);
    let mut keys = Vec::new();
    let mut changes: Vec<ChangeLogEntry> = Vec::new();
    for service in services {
        keys.extend(store.leaves(&format!("{prefix}/{service}")).await?);
        let log_nodes = store.leaves(&format!("{prefix}/{CHANGE_LOG_SUBDIR}/{service}")).await?;
        let change_logs = log_nodes.iter().filter_map(parse_json_value::<Vec<ChangeLogEntry>>);
        // A task is logged under both names of its service, and among the other replicas.
        let is_wanted = |change: &ChangeLogEntry| {
            let is_relevant = service == args.service || instances.iter().any(|instance| is_about(change, instance));
            is_relevant && !changes.contains(change)
        };
        let wanted: Vec<ChangeLogEntry> = change_logs.flatten().filter(is_wanted).collect();
        changes.extend(wanted);
    }
    changes.sort_by(|left, right| right.time.cmp(&left.time));

    Ok(DiscoveryEvidence {
        container,
        silent_hosts,
        now: berth_wire::clock::render(now_unix_nanos()),
        name: args.service.clone(),
        prefix,
        instances,
        reachability,
        keys: keys
            .into_iter()
            .filter_map(|node| Some((node.key, node.value?)))
            .collect_map(),
        changes,
        registered_names,
        ..DiscoveryEvidence::default()
    })
}

/// Whether a change is about this instance, or about an earlier one of the same name or slot.
fn is_about(change: &ChangeLogEntry, instance: &InstanceDocument) -> bool {
    instance.id == change.id || short_name(&instance.name, &instance.id) == short_name(&change.name, &change.id)
}

/// Checks whether each service instance can be reached from this host at its container IP address. The result
/// is keyed by instance ID and address. Queries the kernel once per network.
fn check_instance_reachability(instances: &[InstanceDocument]) -> BTreeMap<(String, String), Reachability> {
    let mut networks: BTreeMap<&str, Vec<(&str, &str, Ipv4Addr)>> = BTreeMap::new();
    for instance in instances {
        let endpoints = networks.entry(&instance.network).or_default();
        for port in instance.ports.iter().filter(|port| port.bridge) {
            if let Ok(SocketAddr::V4(address)) = port.address.parse() {
                endpoints.push((&instance.id, &port.address, *address.ip()));
            }
        }
    }
    let leads = networks.into_iter().flat_map(|(network, endpoints)| {
        let addresses: Vec<Ipv4Addr> = endpoints.iter().map(|(.., address)| *address).collect();
        let endpoints = endpoints.into_iter().zip(bridge_reachability(network, &addresses));
        endpoints.map(|((id, address, _), leads)| ((id.to_owned(), address.to_owned()), leads))
    });
    leads.collect_map()
}

async fn list_instances(store: &Keys<'_>, args: &WhyArgs) -> Result<Vec<InstanceDocument>, Failure> {
    let directory = format!("{}/{INSTANCES_SUBDIR}", services_directory(&args.prefix));
    Ok(store
        .leaves(&directory)
        .await?
        .iter()
        .filter_map(parse_json_value)
        .collect())
}

/// Parses a node's value as JSON; `None` if it is invalid.
fn parse_json_value<T: serde::de::DeserializeOwned>(node: &Node) -> Option<T> {
    berth_wire::json::from_str(node.value.as_deref()?).ok()
}
