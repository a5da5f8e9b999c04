//! Turns store and engine data about a name into a readable explanation. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

use berth_wire::message;
use berth_wire::message::{Message, Remedies};
use berth_wire::network::Cidr;
use berth_wire::problems::{Problem, Severity};
use berth_wire::stacks::StackService;
use serde::{Serialize, Serializer};

use super::engine::ContainerLookup;
use super::services::{Catalog, published_ports};
use crate::commands::remedies;
use crate::plumbing::terminal::report_line;
use berth_services::announce::{
    ChangeLogEntry, InstanceDocument, STATE_HEALTHY, STATE_IGNORED, key_segment_error, parse_endpoint_key,
    why_unreachable,
};
use berth_services::catalog::qualified_name;
use berth_services::reachability::{Reachability, unreachable_message};

/// Maximum number of recent registration changes that `berth why` prints.
const MAX_SHOWN_CHANGES: usize = 10;

/// Minimum length for a `berth why` argument to match as a container ID prefix. Shorter strings are more likely names.
pub(super) const MIN_ID_PREFIX_LEN: usize = 4;

/// The state of a service that has running replicas, but no registration under the name.
const STATE_RUNNING: &str = "running";

/// The state of a job with a schedule and without a serious problem.
const STATE_SCHEDULED: &str = "scheduled";
/// The state of one with such a problem.
const STATE_FAILING: &str = "failing";

/// The store and engine data that `berth why` has collected about a service or container name.
#[derive(Debug, Default)]
pub(super) struct DiscoveryEvidence {
    pub(super) name: String,
    /// The key prefix of all services.
    pub(super) prefix: String,
    /// The registered service instances that match the name given to `berth why`.
    pub(super) instances: Vec<InstanceDocument>,
    /// Whether this host can reach each service instance, keyed by instance ID and address. A missing entry
    /// means reachable.
    pub(super) reachability: BTreeMap<(String, String), Reachability>,
    /// The addresses of the cluster network, if it is on.
    pub(super) cluster_range: Option<Cidr>,
    /// Whether the engine was too slow to say if the cluster network is on.
    pub(super) is_network_unknown: bool,
    /// The ports that have refused a connection, each with its instance's ID.
    pub(super) refusing_ports: BTreeSet<(String, u16)>,
    /// The cluster's services.
    pub(super) catalog: Catalog,
    /// The problems that concern the name; `None` unless the host has a complete list.
    pub(super) problems: Option<Vec<Problem>>,
    /// All service names that have an instance.
    pub(super) registered_names: BTreeSet<String>,
    /// The registration keys and values of the queried service. If the query names an instance, those of the
    /// services it belongs to.
    pub(super) keys: BTreeMap<String, String>,
    /// Recent state changes of the queried service's instances, newest first.
    pub(super) changes: Vec<ChangeLogEntry>,
    /// The result of asking the engine for a container with the name given to `berth why`.
    pub(super) container: ContainerLookup,
    /// Whether the cluster has a container or service of this name.
    pub(super) is_placed: bool,
    /// The names of the cluster's hosts that do not respond.
    pub(super) silent_hosts: Vec<String>,
    /// The current time, in RFC 3339 format.
    pub(super) now: String,
}

/// The output of `berth why`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Explanation {
    name: String,
    /// Whether service discovery has any instance for the queried name.
    found: bool,
    instances: Vec<InstanceDiagnosis>,
    changes: Vec<ChangeLogEntry>,
    /// The changes as people should read them.
    #[serde(skip)]
    history: Vec<ShownChange>,
}

/// Explains why one service instance does or does not appear in service discovery.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct InstanceDiagnosis {
    /// The container name, or the store key of a registration without instance metadata. Empty if the
    /// diagnosis is about the queried service as a whole.
    name: String,
    id: String,
    host: String,
    found: bool,
    /// The instance's registered addresses.
    addresses: Vec<String>,
    state: String,
    /// When the state last changed, in RFC 3339 format; empty if unknown.
    since: String,
    /// A human-readable description of the service instance's problem; empty if it has none.
    #[serde(serialize_with = "serialize_text")]
    reason: Message,
}

fn serialize_text<S: Serializer>(message: &Message, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(message.text())
}

/// Whether `name` is the instance's service name, also with its project, its container name or ID prefix, or a
/// service name that it failed to register under.
pub(super) fn matches_name(instance: &InstanceDocument, name: &str) -> bool {
    let by_id = name.len() >= MIN_ID_PREFIX_LEN && instance.id.starts_with(name);
    instance.service == name
        || qualified_name(&instance.project, &instance.name, &instance.service) == name
        || instance.name == name
        || short_name(&instance.name, &instance.id)
            .rsplit_once('.')
            .is_some_and(|(service, _)| service == name && is_task(instance))
        || by_id
        || !name.is_empty() && instance.was_refused_as(name)
}

fn is_task(instance: &InstanceDocument) -> bool {
    short_name(&instance.name, &instance.id) != instance.name
}

/// Builds the explanation from the collected evidence.
pub(super) fn explain(evidence: &DiscoveryEvidence) -> Explanation {
    // A container sets `SERVICE_IGNORE` in order to register itself.
    let is_taken_over = |ignored: &InstanceDocument| {
        let replaces = |document: &InstanceDocument| {
            document.id == ignored.id && document.service == ignored.service && document.state != STATE_IGNORED
        };
        ignored.state == STATE_IGNORED && evidence.instances.iter().any(replaces)
    };
    let mut instances: Vec<InstanceDiagnosis> = Vec::new();
    for instance in evidence.instances.iter().filter(|instance| !is_taken_over(instance)) {
        // A task has a document under each name of its service.
        let diagnosis = diagnose_instance(evidence, instance);
        if !instances.contains(&diagnosis) {
            instances.push(diagnosis);
        }
    }

    instances.extend(diagnose_keys_without_metadata(evidence));
    instances.extend(diagnose_unregistered_container(evidence));
    instances.extend(diagnose_misnamed_keys(evidence));
    if instances.is_empty() {
        instances.extend(diagnose_services(evidence));
    }
    if instances.is_empty() {
        instances.push(InstanceDiagnosis {
            reason: unknown_name_reason(evidence).into(),
            ..InstanceDiagnosis::default()
        });
    }

    Explanation {
        name: evidence.name.clone(),
        found: instances.iter().any(|verdict| verdict.found),
        instances,
        changes: evidence.changes.iter().take(MAX_SHOWN_CHANGES).cloned().collect(),
        history: history(evidence),
    }
}

/// Explains a name for which there is no instance, key, container or service to diagnose.
fn unknown_name_reason(evidence: &DiscoveryEvidence) -> String {
    if let Some(reason) = key_segment_error(&evidence.name) {
        return format!("no service can have this name: {reason}");
    }
    if evidence.is_placed {
        return "only a running container with a port is registered".to_owned();
    }

    if !evidence.silent_hosts.is_empty() {
        return format!(
            "no host that responds has a service or a container of this name; silent: {}",
            evidence.silent_hosts.join(", ")
        );
    }
    if matches!(evidence.container, ContainerLookup::Incomplete) {
        return "no service has this name, and a host that may have such a container does not respond".to_owned();
    }

    if !evidence.keys.is_empty() {
        return format!(
            "no key under {}/{} is named PORT-PROTOCOL[.ID] and holds ADDRESS:PORT",
            evidence.prefix, evidence.name
        );
    }
    let similar_names = evidence.catalog.near(&evidence.name).join(", ");
    if !similar_names.is_empty() {
        return format!("no service has this name; try {similar_names}");
    }
    "no service and no container with a port has this name".to_owned()
}

/// An entry of the log of changes, as people should read it.
#[derive(Debug)]
struct ShownChange {
    change: ChangeLogEntry,
    /// What its reason advises. Only a task's error advises anything: the log's own reasons may quote a health check.
    remedies: Remedies,
}

/// The log calls every registration healthy, even without a check, and does not know how a task has ended.
fn history(evidence: &DiscoveryEvidence) -> Vec<ShownChange> {
    let shown = evidence.changes.iter().take(MAX_SHOWN_CHANGES);
    let mut changes = Vec::from_iter(shown.map(|change| ShownChange {
        change: change.clone(),
        remedies: Remedies::default(),
    }));
    let mut seen = BTreeSet::new();
    for ShownChange { change, remedies } in &mut changes {
        let is_newest = seen.insert(change.id.clone());
        let error = evidence.catalog.error_of(&change.id);
        let is_task = short_name(&change.name, &change.id) != change.name;
        if let Some(error) = error.filter(|_| is_newest) {
            "failed".clone_into(&mut change.state);
            *remedies = error.remedies().into();
            change.reason = error.into_text();
        } else if is_task && change.state == STATE_HEALTHY {
            "registered".clone_into(&mut change.state);
        }
    }
    changes
}

/// Explains the cluster's services of a name under which nothing is registered.
fn diagnose_services(evidence: &DiscoveryEvidence) -> impl Iterator<Item = InstanceDiagnosis> {
    evidence.catalog.named(&evidence.name).into_iter().map(|service| {
        if let Some(diagnosis) = diagnose_schedule(evidence, service) {
            return diagnosis;
        }

        let (state, detail) = if service.is_stopped {
            ("", message!(": it is stopped"))
        } else if service.running == 0 {
            ("", Message::default())
        } else if evidence.registered_names.contains(&service.name) {
            (STATE_RUNNING, message!(", and is registered under that name"))
        } else if published_ports(service).next().is_some() {
            (
                STATE_RUNNING,
                message!(
                    " by its hosts' last reports, but is not registered. Check the hosts: {}",
                    remedies::list_hosts()
                ),
            )
        } else {
            (
                STATE_RUNNING,
                message!(
                    "; a .berth name needs a published or exposed port, but its name on its own networks does not"
                ),
            )
        };
        let replicas = format!("{}/{}", service.running, service.desired);
        InstanceDiagnosis {
            state: state.to_owned(),
            reason: message!("{} runs {replicas}{}", service.name, detail),
            ..InstanceDiagnosis::default()
        }
    })
}

/// Explains a schedule, which needs no registration; `None` for any other service.
fn diagnose_schedule(evidence: &DiscoveryEvidence, service: &StackService) -> Option<InstanceDiagnosis> {
    let StackService { name, cron, .. } = service;
    if cron.is_empty() || service.is_stopped {
        return None;
    }

    let is_failing = |problem: &Problem| problem.severity == Severity::Serious;
    let (state, activity) = if evidence.problems.as_ref()?.iter().any(is_failing) {
        (STATE_FAILING, "has a schedule, but does not run as it should")
    } else if service.running == 0 {
        (STATE_SCHEDULED, "waits for its next run")
    } else {
        (STATE_SCHEDULED, "is running")
    };
    Some(InstanceDiagnosis {
        state: state.to_owned(),
        reason: message!("{name} {activity}"),
        ..InstanceDiagnosis::default()
    })
}

/// A container's name, without the ID that ends the name of a task.
pub(super) fn short_name<'a>(name: &'a str, id: &str) -> &'a str {
    match name.rsplit_once('.') {
        Some((slot, task)) if !id.is_empty() && task.starts_with(id) => slot,
        _ => name,
    }
}

/// Explains one instance. A healthy one counts as found only at those of its addresses that its keys really hold.
fn diagnose_instance(evidence: &DiscoveryEvidence, instance: &InstanceDocument) -> InstanceDiagnosis {
    let mut verdict = InstanceDiagnosis {
        name: instance.name.clone(),
        id: instance.id.clone(),
        host: instance.host.clone(),
        state: instance.state.clone(),
        since: instance.since.clone(),
        reason: Message::from(&instance.reason),
        ..InstanceDiagnosis::default()
    };
    if instance.state != STATE_HEALTHY {
        return verdict;
    }

    let is_task = !instance.details.service_id.is_empty();
    let has_asked_name = evidence.name.ends_with(&instance.service) || instance.service.ends_with(&evidence.name);
    if is_task && !has_asked_name {
        verdict.reason = message!("as {}, {}", instance.service, verdict.reason);
    }

    let mut first_problem = None;
    for port in instance.ports.iter().filter(|port| !port.address.is_empty()) {
        let key = format!(
            "{}/{}/{}-{}",
            evidence.prefix, instance.service, port.port, port.protocol
        );
        if let Some(problem) = key_problem(evidence, &key, &instance.id, &port.address) {
            first_problem.get_or_insert(problem);
            continue;
        }

        let reachability = evidence.reachability.get(&(instance.id.clone(), port.address.clone()));
        let reachability = reachability.copied().unwrap_or(Reachability::Reachable);
        if reachability != Reachability::Reachable {
            first_problem.get_or_insert_with(|| who_reaches(evidence, instance, &port.address));
        }
        if reachability != Reachability::Shadowed && !verdict.addresses.contains(&port.address) {
            verdict.addresses.push(port.address.clone());
        }
    }
    verdict.found = !verdict.addresses.is_empty();
    if let Some(problem) = first_problem {
        verdict.reason = problem.into();
    }

    let refusing = evidence.refusing_ports.iter().filter(|(id, _)| *id == instance.id);
    let ports = Vec::from_iter(refusing.map(|(_, port)| port.to_string())).join(", ");
    if !ports.is_empty() {
        let between = if verdict.reason.is_empty() { "" } else { "; " };
        verdict.reason = message!(
            "{}{between}port {ports} refuses connections: if clients use it, the program must listen there on 0.0.0.0",
            verdict.reason
        );
    }
    verdict
}

/// Explains why neither a port's `key` nor `key.ID` holds the instance's `address`; `None` if one of them does.
fn key_problem(evidence: &DiscoveryEvidence, key: &str, id: &str, address: &String) -> Option<String> {
    let instance_key = format!("{key}.{id}");
    let shared_value = evidence.keys.get(key);
    let instance_value = evidence.keys.get(&instance_key);
    if shared_value == Some(address) || instance_value == Some(address) {
        return None;
    }

    Some(match (instance_value, shared_value) {
        (Some(value), _) => format!("somebody else holds its key {instance_key} with {value:?}"),
        (None, Some(value)) => format!("the key {key} is that of {value:?}, and {instance_key} is missing"),
        (None, None) => format!("the key {key} is missing: does its engine write the layout plain?"),
    })
}

/// Explains an address that this machine does not reach.
fn who_reaches(evidence: &DiscoveryEvidence, instance: &InstanceDocument, address: &str) -> String {
    match (evidence.cluster_range, address.parse::<SocketAddrV4>()) {
        (Some(range), Ok(parsed)) if range.contains(*parsed.ip()) => {
            // The ports that a service has are printed on lines of their own.
            let services = evidence.catalog.owners(&instance.name, &[&instance.id]);
            let is_published = services.into_iter().flat_map(published_ports).next().is_some();
            let advice = if is_published {
                ""
            } else {
                ", so it needs a published port"
            };
            format!("this machine is outside the cluster network{advice}")
        }
        _ if evidence.is_network_unknown => "this machine has no route there".to_owned(),
        _ => unreachable_message(&instance.host, address),
    }
}

/// Explains the service's keys that have no instance metadata, such as those written by other programs or by
/// hand.
fn diagnose_keys_without_metadata(evidence: &DiscoveryEvidence) -> Vec<InstanceDiagnosis> {
    let directory = format!("{}/{}/", evidence.prefix, evidence.name);
    let instance_addresses: BTreeSet<&str> = evidence
        .instances
        .iter()
        .flat_map(|instance| instance.ports.iter().map(|port| port.address.as_str()))
        .collect();
    let endpoints = evidence.keys.iter().filter(|(key, value)| {
        key.strip_prefix(&directory).is_some_and(is_endpoint_name) && !instance_addresses.contains(value.as_str())
    });
    endpoints
        .map(|(key, value)| {
            let port = value.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            let problem = match port {
                None => Some("its value is no address"),
                Some(_) => why_unreachable(value),
            };
            InstanceDiagnosis {
                name: key.clone(),
                found: port.is_some(),
                addresses: port.iter().map(|_| value.clone()).collect(),
                reason: problem.unwrap_or("no engine tells more about this key").into(),
                ..InstanceDiagnosis::default()
            }
        })
        .collect()
}

/// Explains the service's keys that hold an address under a name that lookups ignore. Other keys may be settings or
/// passwords, and are left out.
fn diagnose_misnamed_keys(evidence: &DiscoveryEvidence) -> impl Iterator<Item = InstanceDiagnosis> {
    let service = format!("{}/{}", evidence.prefix, evidence.name);
    evidence.keys.iter().filter_map(move |(key, value)| {
        let rest = key.strip_prefix(&service)?;
        let name = if rest.is_empty() { rest } else { rest.strip_prefix('/')? };
        let port: u16 = value.rsplit_once(':')?.1.parse().ok()?;
        let is_engines = evidence
            .instances
            .iter()
            .any(|instance| instance.ports.iter().any(|port| port.address == *value));
        let suffix = rest.replace('/', ".");
        (!is_endpoint_name(name) && !is_engines).then(|| InstanceDiagnosis {
            name: key.clone(),
            reason: message!("lookups read only keys named PORT-PROTOCOL[.ID], such as {service}/{port}-tcp{suffix}"),
            ..InstanceDiagnosis::default()
        })
    })
}

/// Whether lookups read the key with this path below a service's directory.
fn is_endpoint_name(name: &str) -> bool {
    !name.contains('/') && parse_endpoint_key(name).is_some()
}

/// Explains why a container that exists is not registered in the store.
fn diagnose_unregistered_container(evidence: &DiscoveryEvidence) -> Option<InstanceDiagnosis> {
    let ContainerLookup::Found(container) = &evidence.container else {
        return None;
    };
    if evidence.instances.iter().any(|instance| instance.id == container.id) {
        return None;
    }
    let directory = format!("{}/{}/", evidence.prefix, container.name);
    if container.reason.is_none() && evidence.keys.keys().any(|key| key.starts_with(&directory)) {
        return None;
    }

    let reason = match &container.reason {
        Some(reason) => container.message(reason),
        None => message!(
            "it is not registered: it is starting or moving, or its engine registers in no store or in another one"
        ),
    };
    Some(InstanceDiagnosis {
        name: container.name.clone(),
        id: container.id.clone(),
        reason,
        ..InstanceDiagnosis::default()
    })
}

impl Explanation {
    /// Whether clients find the name, or it is a schedule, which nobody has to find.
    pub(super) fn is_well(&self) -> bool {
        self.found || self.instances.iter().any(|verdict| verdict.state == STATE_SCHEDULED)
    }

    /// Formats the `berth why` output: one line per service instance, then one per recent registration
    /// change. Times from today omit the date.
    pub(super) fn render_text(&self, now: &str) -> String {
        let mut text = String::new();
        for verdict in &self.instances {
            text.push_str(&report_line(verdict.render_line(&self.name, now)));
        }
        if !self.changes.is_empty() {
            text.push_str("last changes (UTC):\n");
        }
        for ShownChange { change, remedies } in &self.history {
            let ChangeLogEntry {
                name,
                host,
                state,
                reason,
                ..
            } = change;
            let name = short_name(name, &change.id);
            let between = if reason.is_empty() { "" } else { ": " };
            let time = format_time(&change.time, now);
            let reason = remedies.message(reason);
            text.push_str(&report_line(message!(
                "  {time} {name} on {host}: {state}{between}{}",
                reason
            )));
        }
        text
    }
}

impl InstanceDiagnosis {
    fn render_line(&self, queried_name: &str, now: &str) -> Message {
        let Self {
            name,
            host,
            state,
            reason,
            ..
        } = self;
        let name = short_name(name, &self.id);
        let subject = match (name.is_empty(), host.is_empty()) {
            (true, _) => format!("{queried_name:?}"),
            (false, true) => name.to_owned(),
            (false, false) => format!("{name} on {host}"),
        };
        let between = if reason.is_empty() { "" } else { ", " };
        if self.found {
            return message!("{subject}: found at {}{between}{}", self.addresses.join(", "), reason);
        }
        if [STATE_RUNNING, STATE_SCHEDULED, STATE_FAILING].contains(&state.as_str()) && name.is_empty() {
            return reason.clone();
        }
        if state.is_empty() || state == STATE_HEALTHY {
            return message!("{subject}: not found: {}", reason);
        }
        let since = format_time(&self.since, now);
        message!("{subject}: not found: {state} since {since}{between}{}", reason)
    }
}

/// Formats a time as `HH:MM`, with the date unless it is today.
fn format_time(time: &str, now: &str) -> String {
    match (time.get(..10), time.get(11..16)) {
        (Some(date), Some(clock)) if now.starts_with(date) => clock.to_owned(),
        (Some(date), Some(clock)) => format!("{date} {clock}"),
        _ => "an unknown time".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::problems::{ProblemKind, Subject, SubjectKind};
    use berth_wire::stacks::{PublishedPort, StackTask};

    use super::*;

    #[test]
    fn a_schedule_is_well_unless_it_has_a_serious_problem() {
        let job = StackService {
            name: "job".to_owned(),
            cron: "0 3 * * *".to_owned(),
            ..StackService::default()
        };
        for (severity, expected) in [(Severity::Warning, STATE_SCHEDULED), (Severity::Serious, STATE_FAILING)] {
            let subject = Subject::new(SubjectKind::Service, "job");
            let evidence = DiscoveryEvidence {
                problems: Some(vec![Problem::new(ProblemKind::JobFailed, subject, severity, "")]),
                ..DiscoveryEvidence::default()
            };
            assert_eq!(diagnose_schedule(&evidence, &job).unwrap().state, expected);
        }
    }

    #[test]
    fn a_published_port_is_advised_only_to_a_service_without_one() {
        let instance = InstanceDocument {
            id: "abc".to_owned(),
            ..InstanceDocument::default()
        };
        for (published_port, advice) in [(None, ", so it needs a published port"), (Some(8080), "")] {
            let service = StackService {
                tasks: vec![StackTask {
                    id: "abcdef".to_owned(),
                    ..StackTask::default()
                }],
                ports: vec![PublishedPort {
                    published_port,
                    ..PublishedPort::default()
                }],
                ..StackService::default()
            };
            let evidence = DiscoveryEvidence {
                catalog: Catalog::of(service),
                cluster_range: "10.60.0.0/16".parse().ok(),
                ..DiscoveryEvidence::default()
            };
            assert_eq!(
                who_reaches(&evidence, &instance, "10.60.0.2:80"),
                format!("this machine is outside the cluster network{advice}")
            );
        }
    }
}
