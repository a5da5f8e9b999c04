//! What the store and an engine say of a name, in sentences. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::engine::ContainerLookup;
use berth_discovery::announce::{
    Change, HEALTHY, InstanceDocument, key_segment_error, parse_endpoint_key, why_unreachable,
};
use berth_discovery::reachability::{Reachability, unreachable_message};

/// Changes that are shown.
const SHOWN_CHANGES: usize = 10;

/// Letters of an id that stand for a container; fewer are more often a name.
pub(super) const MIN_ID_PREFIX_LEN: usize = 4;

/// What was found out.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    pub(super) name: String,
    /// The directory of all services.
    pub(super) prefix: String,
    /// Those that the name may mean.
    pub(super) instances: Vec<InstanceDocument>,
    /// Where their addresses lead from here, by id and address; those that lead to them need not be there.
    pub(super) reachability: BTreeMap<(String, String), Reachability>,
    /// All keys of the service, and of those that the instances belong to, with their values.
    pub(super) keys: BTreeMap<String, String>,
    /// The newest first.
    pub(super) changes: Vec<Change>,
    /// The container of that name.
    pub(super) container: ContainerLookup,
    /// The names of the cluster's hosts that do not respond.
    pub(super) silent_hosts: Vec<String>,
    /// RFC 3339.
    pub(super) now: String,
}

/// The answer.
#[derive(Debug, Default, Serialize)]
pub(super) struct Explanation {
    name: String,
    /// Whether anything answers under the name.
    pub(super) found: bool,
    instances: Vec<Verdict>,
    changes: Vec<Change>,
}

/// Why one instance is found or not.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Verdict {
    /// The container, or a key of which no engine tells more; empty for what concerns the name itself.
    name: String,
    id: String,
    host: String,
    found: bool,
    /// Where it answers.
    addresses: Vec<String>,
    state: String,
    /// RFC 3339; empty when it is not known.
    since: String,
    /// In words; empty for what is found as it should be.
    reason: String,
}

/// Whether an instance may be meant by a name: that of its service, its own, its id, or one that it could not have.
pub(super) fn matches_name(instance: &InstanceDocument, name: &str) -> bool {
    let by_id = name.len() >= MIN_ID_PREFIX_LEN && instance.id.starts_with(name);
    instance.service == name
        || instance.name == name
        || by_id
        || !name.is_empty() && instance.reason.contains(&format!("{name:?}"))
}

/// Puts the evidence into sentences.
pub(super) fn explain(evidence: &Evidence) -> Explanation {
    let mut instances: Vec<Verdict> = evidence
        .instances
        .iter()
        .map(|instance| instance_verdict(evidence, instance))
        .collect();
    instances.extend(other_key_verdicts(evidence));
    instances.extend(unregistered_container_verdict(evidence));
    if instances.is_empty() {
        let reason = match key_segment_error(&evidence.name) {
            Some(reason) => format!("no service can have this name: {reason}"),
            None if !evidence.silent_hosts.is_empty() => format!(
                "no host that responds has a service or a container of this name; silent: {}",
                evidence.silent_hosts.join(", ")
            ),
            None if matches!(evidence.container, ContainerLookup::Incomplete) => {
                "no service has this name, and a host that may have such a container does not respond"
                    .to_owned()
            }
            None => "no service and no container with a port has this name".to_owned(),
        };
        instances.push(Verdict {
            reason,
            ..Verdict::default()
        });
    }
    Explanation {
        name: evidence.name.clone(),
        found: instances.iter().any(|verdict| verdict.found),
        instances,
        changes: evidence.changes.iter().take(SHOWN_CHANGES).cloned().collect(),
    }
}

fn instance_verdict(evidence: &Evidence, instance: &InstanceDocument) -> Verdict {
    let mut verdict = Verdict {
        name: instance.name.clone(),
        id: instance.id.clone(),
        host: instance.host.clone(),
        state: instance.state.clone(),
        since: instance.since.clone(),
        reason: instance.reason.clone(),
        ..Verdict::default()
    };
    if instance.state != HEALTHY {
        return verdict;
    }
    let mut missing = None;
    for port in instance.ports.iter().filter(|port| !port.address.is_empty()) {
        let key = format!(
            "{}/{}/{}-{}",
            evidence.prefix, instance.service, port.port, port.protocol
        );
        let instance_key = format!("{key}.{}", instance.id);
        let (first, own) = (evidence.keys.get(&key), evidence.keys.get(&instance_key));
        if [first, own].contains(&Some(&port.address)) {
            let reachability = evidence
                .reachability
                .get(&(instance.id.clone(), port.address.clone()));
            if reachability.is_some_and(|reachability| *reachability != Reachability::Reachable) {
                missing = missing.or(Some(unreachable_message(&instance.host, &port.address)));
            }
            if reachability != Some(&Reachability::Shadowed) && !verdict.addresses.contains(&port.address) {
                verdict.addresses.push(port.address.clone());
            }
        } else {
            missing = missing.or(Some(match (own, first) {
                (Some(other), _) => format!("somebody else holds its key {instance_key} with {other:?}"),
                (None, Some(other)) => {
                    format!("the key {key} is that of {other:?}, and {instance_key} is missing")
                }
                (None, None) => format!("the key {key} is missing: does its engine write the layout plain?"),
            }));
        }
    }
    verdict.found = !verdict.addresses.is_empty();
    if let Some(missing) = missing {
        verdict.reason = missing;
    }
    verdict
}

/// Keys of the service that no instance tells of: of older engines, of other programs, of people.
fn other_key_verdicts(evidence: &Evidence) -> Vec<Verdict> {
    let directory = format!("{}/{}/", evidence.prefix, evidence.name);
    let instance_addresses: BTreeSet<&str> = evidence
        .instances
        .iter()
        .flat_map(|instance| instance.ports.iter().map(|port| port.address.as_str()))
        .collect();
    let endpoints = evidence.keys.iter().filter(|(key, value)| {
        let endpoint = key.strip_prefix(&directory).and_then(parse_endpoint_key);
        endpoint.is_some() && !instance_addresses.contains(value.as_str())
    });
    endpoints
        .map(|(key, value)| {
            let port = value
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok());
            let problem = match port {
                None => Some("its value is no address"),
                Some(_) => why_unreachable(value),
            };
            Verdict {
                name: key.clone(),
                found: port.is_some(),
                addresses: port.iter().map(|_| value.clone()).collect(),
                reason: problem
                    .unwrap_or("no engine tells more about this key")
                    .to_owned(),
                ..Verdict::default()
            }
        })
        .collect()
}

/// A container of this name that the store knows nothing of.
fn unregistered_container_verdict(evidence: &Evidence) -> Option<Verdict> {
    let ContainerLookup::Found(container) = &evidence.container else {
        return None;
    };
    let is_registered = |instance: &InstanceDocument| instance.id == container.id;
    let directory = format!("{}/{}/", evidence.prefix, container.name);
    let own_key = |key: &String| key.starts_with(&directory);
    if evidence.instances.iter().any(is_registered)
        || container.reason.is_none() && evidence.keys.keys().any(own_key)
    {
        return None;
    }
    let unknown = || {
        "it is not registered: it is starting or moving, or its engine registers in no store or in another one".to_owned()
    };
    Some(Verdict {
        name: container.name.clone(),
        id: container.id.clone(),
        reason: container.reason.clone().unwrap_or_else(unknown),
        ..Verdict::default()
    })
}

impl Explanation {
    /// A line for each instance, then one for each change. Times of the same day are without it.
    pub(super) fn text(&self, now: &str) -> String {
        let mut text = String::new();
        for verdict in &self.instances {
            text.push_str(&escaped_line(&verdict.text(&self.name, now)));
        }
        if !self.changes.is_empty() {
            text.push_str("last changes (UTC):\n");
        }
        for change in &self.changes {
            let Change {
                name,
                host,
                state,
                reason,
                ..
            } = change;
            let between = if reason.is_empty() { "" } else { ": " };
            let time = format_time(&change.time, now);
            text.push_str(&escaped_line(&format!(
                "  {time} {name} on {host}: {state}{between}{reason}"
            )));
        }
        text
    }
}

impl Verdict {
    fn text(&self, queried_name: &str, now: &str) -> String {
        let Self {
            name,
            host,
            state,
            reason,
            ..
        } = self;
        let subject = match (name.is_empty(), host.is_empty()) {
            (true, _) => format!("{queried_name:?}"),
            (false, true) => name.clone(),
            (false, false) => format!("{name} on {host}"),
        };
        let between = if reason.is_empty() { "" } else { ", " };
        if self.found {
            return format!(
                "{subject}: found at {}{between}{reason}",
                self.addresses.join(", ")
            );
        }
        if state.is_empty() || state == HEALTHY {
            return format!("{subject}: not found: {reason}");
        }
        format!(
            "{subject}: not found: {state} since {}{between}{reason}",
            format_time(&self.since, now)
        )
    }
}

/// Users write names and reasons: one line stays one line, and nothing steers a terminal.
pub(super) fn escaped_line(text: &str) -> String {
    let shown = text.chars().flat_map(|letter| {
        let escaped = letter.is_control().then(|| letter.escape_default());
        let plain = escaped.is_none().then_some(letter);
        escaped.into_iter().flatten().chain(plain)
    });
    shown.chain(['\n']).collect()
}

/// Hours and minutes of a time today, with the date for any other.
fn format_time(time: &str, now: &str) -> String {
    match (time.get(..10), time.get(11..16)) {
        (Some(date), Some(clock)) if now.starts_with(date) => clock.to_owned(),
        (Some(date), Some(clock)) => format!("{date} {clock}"),
        _ => "an unknown time".to_owned(),
    }
}
