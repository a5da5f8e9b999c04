//! Detects which service instances disappeared between two snapshots of the registry, and why.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use berth_services::announce::{self, CHANGE_LOG_SUBDIR, STATE_HEALTHY};
use berth_services::endpoints::{
    EndpointOwners, Instance, ServiceEndpoint, endpoints_by_service, parse_instance_documents, sanitize,
};
use berth_services::follow::{DirectorySnapshot, KeyValueMap};

use super::planned::Registrations;

/// A service instance that has disappeared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct LostInstance {
    /// The services that the lost instance belonged to, each with its number of remaining instances.
    pub(super) services: BTreeMap<String, usize>,
    /// The instance's name, ID and host, if known.
    pub(super) name: String,
    pub(super) id: String,
    pub(super) host: String,
    pub(super) addresses: BTreeSet<String>,
    pub(super) reason: String,
    /// Whether its host has stopped renewing its key, rather than removed it.
    #[serde(skip)]
    pub(super) has_expired: bool,
}

impl LostInstance {
    /// The name of a task ends with its ID.
    pub(super) fn is_task(&self) -> bool {
        !self.id.is_empty() && self.name.contains(&self.id)
    }

    /// Records a lost endpoint of `service`, which has `left` others on that port. The lowest such number is kept.
    fn add_endpoint(&mut self, service: &str, endpoint: &ServiceEndpoint, instance: Option<&Instance>, left: usize) {
        if let Some(instance) = instance {
            self.name.clone_from(&instance.name);
            self.id.clone_from(&instance.id);
            self.host.clone_from(&instance.host);
        }
        self.addresses.insert(endpoint.address.clone());
        let remaining = self.services.entry(service.to_owned()).or_insert(left);
        *remaining = left.min(*remaining);
    }
}

/// Detects lost service instances by comparing each snapshot of the registration keys with the previous one.
#[derive(Debug)]
pub(super) struct LostInstanceTracker {
    directory: String,
    /// The services to track; empty means all.
    service_filter: Vec<String>,
    /// The keys and values of the last snapshot; `None` before the first.
    files: Option<KeyValueMap>,
    /// Earlier documents of the addresses that have none in `files`. Keys and documents are listed one after the
    /// other, so a snapshot can have the key of an instance that has just left.
    departing: Vec<Instance>,
}

type Services = BTreeMap<String, Vec<ServiceEndpoint>>;

impl LostInstanceTracker {
    pub(super) fn new(directory: &str, service_filter: Vec<String>) -> Self {
        Self {
            directory: directory.to_owned(),
            service_filter,
            files: None,
            departing: Vec::new(),
        }
    }

    /// Takes a new snapshot of the registration keys and returns the service instances that have disappeared
    /// since the last one. The first call returns none.
    pub(super) fn update(&mut self, change: DirectorySnapshot) -> Vec<LostInstance> {
        let Some(old) = self.files.replace(change.files) else {
            return Vec::new();
        };
        let Some(new) = &self.files else {
            return Vec::new();
        };

        let mut old_instances = self.parse_instances(&old);
        old_instances.append(&mut self.departing);
        let new_instances = self.parse_instances(new);
        let old_owners = EndpointOwners::new(&old_instances);
        let old_services = self.services(&old, &old_owners);
        let new_services = self.services(new, &EndpointOwners::new(&new_instances));

        let mut departures: BTreeMap<String, LostInstance> = BTreeMap::new();
        for (service, old_endpoints) in &old_services {
            let new_endpoints = new_services.get(service).map(Vec::as_slice).unwrap_or_default();
            for endpoint in old_endpoints {
                let instance = old_owners.owner_of(endpoint);
                if new_endpoints
                    .iter()
                    .any(|current| is_same_endpoint(current, endpoint, instance))
                {
                    continue;
                }

                let remaining = count_same_port(new_endpoints, endpoint);
                let has_moved = match instance {
                    Some(instance) => new_instances
                        .iter()
                        .any(|current| current.id == instance.id && current.state == STATE_HEALTHY),
                    // With no instance ID to match on, assume that the instance only changed address if the
                    // service still has as many endpoints on this port.
                    None => remaining >= count_same_port(old_endpoints, endpoint),
                };
                if has_moved {
                    continue;
                }

                let id = instance.map_or(&endpoint.address, |instance| &instance.id);
                let departure = departures.entry(id.clone()).or_default();
                departure.add_endpoint(service, endpoint, instance, remaining);
                let expired = change.expired.iter().any(|key| old.get(key) == Some(&endpoint.address));
                departure.has_expired |= expired;
                if departure.reason.is_empty() {
                    let reported =
                        instance.and_then(|instance| self.reported_reason(new, service, &instance.id, &new_instances));
                    departure.reason = reported.unwrap_or_else(|| infer_loss_reason(expired).to_owned());
                }
            }
        }

        self.departing = outlived_by_their_keys(old_instances, &new_instances, &new_services);
        departures.into_values().collect()
    }

    /// The number of services registered in the store when it was last read.
    pub(super) fn service_count(&self) -> usize {
        self.files
            .as_ref()
            .map_or(0, |files| self.services(files, &EndpointOwners::default()).len())
    }

    /// What was registered when the store was last read.
    pub(super) fn registrations(&self) -> Registrations {
        let mut registrations = Registrations::new();
        let Some(files) = &self.files else {
            return registrations;
        };

        let instances = self.parse_instances(files);
        let owners = EndpointOwners::new(&instances);
        for (service, endpoints) in self.services(files, &owners) {
            for instance in endpoints.iter().filter_map(|endpoint| owners.owner_of(endpoint)) {
                registrations.insert((service.clone(), instance.name.clone()));
            }
        }
        registrations
    }

    fn services(&self, files: &KeyValueMap, holders: &EndpointOwners<'_>) -> Services {
        let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let mut services = endpoints_by_service(&self.directory, files, holders);
        services.retain(|name, _| self.service_filter.is_empty() || self.service_filter.contains(name));
        services
    }

    fn parse_instances(&self, files: &KeyValueMap) -> Vec<Instance> {
        let files = files.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        parse_instance_documents(&self.directory, files)
    }

    /// Why a service instance was deregistered, according to its metadata in the store or else its latest
    /// change log entry.
    fn reported_reason(&self, files: &KeyValueMap, service: &str, id: &str, documents: &[Instance]) -> Option<String> {
        let now = documents.iter().find(|instance| instance.id == id);
        if let Some(now) = now.filter(|now| !now.state.is_empty()) {
            return Some(format_state(&now.state, &now.reason));
        }
        let entries = files.get(&format!("{}/{CHANGE_LOG_SUBDIR}/{service}", self.directory))?;
        let entries: Vec<announce::ChangeLogEntry> = berth_wire::json::from_str(entries).ok()?;
        let last = entries.into_iter().find(|entry| entry.id == id)?;
        (last.state != STATE_HEALTHY).then(|| format_state(&sanitize(&last.state), &sanitize(&last.reason)))
    }
}

/// Those of `documents` with an address that is still registered, but in none of the `later` ones.
fn outlived_by_their_keys(mut documents: Vec<Instance>, later: &[Instance], services: &Services) -> Vec<Instance> {
    let mut unowned: BTreeSet<&String> = services.values().flatten().map(|endpoint| &endpoint.address).collect();
    for port in later.iter().flat_map(|instance| &instance.ports) {
        unowned.remove(&port.address);
    }
    documents.retain(|instance| instance.ports.iter().any(|port| unowned.contains(&port.address)));
    documents
}

/// Whether a current endpoint is the same as an earlier one. Compares IDs too if known, because instances on
/// different hosts can share an address.
fn is_same_endpoint(found: &ServiceEndpoint, before: &ServiceEndpoint, instance: Option<&Instance>) -> bool {
    let id_matches = instance.is_none() || found.id.is_empty() || found.id == before.id;
    id_matches && found.is_same_endpoint(before)
}

/// Counts the endpoints with the same port and protocol.
fn count_same_port(endpoints: &[ServiceEndpoint], like: &ServiceEndpoint) -> usize {
    let same = |endpoint: &&ServiceEndpoint| endpoint.port == like.port && endpoint.protocol == like.protocol;
    endpoints.iter().filter(same).count()
}

fn format_state(state: &str, reason: &str) -> String {
    match (state, reason) {
        (state, "") => state.to_owned(),
        ("", reason) => reason.to_owned(),
        (state, reason) => format!("{state}: {reason}"),
    }
}

fn infer_loss_reason(expired: bool) -> &'static str {
    if expired {
        "its host is gone: nobody renewed its key"
    } else {
        "its host has taken it out: it was stopped, has ended, or does not work"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost_instances_after_update(
        tracker: &mut LostInstanceTracker,
        files: &[(&str, &str)],
        expired: &[&str],
    ) -> Vec<String> {
        let files = files
            .iter()
            .map(|(key, value)| (format!("/s/{key}"), (*value).to_owned()));
        let gone = tracker.update(DirectorySnapshot {
            files: files.collect(),
            expired: expired.iter().map(|key| format!("/s/{key}")).collect(),
        });
        let text = |gone: &LostInstance| {
            let addresses: Vec<&str> = gone.addresses.iter().map(String::as_str).collect();
            let reason = gone.reason.split(':').next().unwrap_or_default();
            format!("{:?} {}{} {reason}", gone.services, gone.name, addresses.join("+"))
        };
        gone.iter().map(text).collect()
    }

    #[test]
    fn reports_only_departed_instances() {
        let mut tracker = LostInstanceTracker::new("/s", Vec::new());
        let none: [&str; 0] = [];
        let two = [("web/80-tcp", "a:80"), ("web/80-tcp.1", "b:80"), ("db/1-tcp", "c:1")];
        assert_eq!(lost_instances_after_update(&mut tracker, &two, &[]), none);
        // Instance `a` disappears, and `b` takes over its key `web/80-tcp`.
        let one = [("web/80-tcp", "b:80"), ("db/1-tcp", "c:1")];
        assert_eq!(
            lost_instances_after_update(&mut tracker, &one, &[]),
            [r#"{"web": 1} a:80 its host has taken it out"#]
        );
        // A restart at another address is not reported as a lost instance.
        let moved = [("web/80-tcp", "d:80"), ("db/1-tcp", "c:1")];
        assert_eq!(lost_instances_after_update(&mut tracker, &moved, &[]), none);
        assert_eq!(
            lost_instances_after_update(&mut tracker, &[], &["web/80-tcp"]),
            [
                r#"{"db": 0} c:1 its host has taken it out"#,
                r#"{"web": 0} d:80 its host is gone"#
            ]
        );
    }

    #[test]
    fn one_address_on_two_hosts_is_two_instances() {
        let document = |id: &str| format!(r#"{{"id":"{id}","state":"healthy","ports":[{{"address":"a:80"}}]}}"#);
        let (one, two) = (document("1"), document("2"));
        let both = [
            ("web/80-tcp", "a:80"),
            ("web/80-tcp.2", "a:80"),
            ("_instances/web/1", one.as_str()),
            ("_instances/web/2", two.as_str()),
        ];
        let mut tracker = LostInstanceTracker::new("/s", Vec::new());
        assert!(lost_instances_after_update(&mut tracker, &both, &[]).is_empty());
        let left = [("web/80-tcp", "a:80"), ("_instances/web/2", two.as_str())];
        let gone = lost_instances_after_update(&mut tracker, &left, &[]);
        assert_eq!(gone, [r#"{"web": 1} a:80 its host has taken it out"#]);
        assert!(lost_instances_after_update(&mut tracker, &left, &[]).is_empty());
    }

    #[test]
    fn instance_keeps_its_name_if_its_document_disappears_first() {
        let document = r#"{"id":"7","name":"web1","state":"healthy","ports":[{"address":"a:80"}]}"#;
        let files = [("web/80-tcp", "a:80"), ("_instances/web/7", document)];
        let mut tracker = LostInstanceTracker::new("/s", Vec::new());
        for count in [2, 1, 1] {
            assert!(lost_instances_after_update(&mut tracker, &files[..count], &[]).is_empty());
        }
        let gone = lost_instances_after_update(&mut tracker, &[], &[]);
        assert_eq!(gone, [r#"{"web": 0} web1a:80 its host has taken it out"#]);
    }

    #[test]
    fn uses_reason_reported_by_host() {
        let document = |state: &str| {
            format!(
                r#"{{"id":"7","name":"web1","state":"{state}","reason":"no response","ports":[{{"address":"a:80"}},{{"address":"a:81"}}]}}"#
            )
        };
        let (healthy, unhealthy) = (document("healthy"), document("unhealthy"));
        let all = [
            ("web/80-tcp", "a:80"),
            ("web/81-tcp", "a:81"),
            ("web1/80-tcp", "a:80"),
            ("_instances/web/7", healthy.as_str()),
        ];
        let expected = r#"{"web": 0, "web1": 0} web1a:80+a:81 unhealthy"#;
        let mut tracker = LostInstanceTracker::new("/s", Vec::new());
        assert!(lost_instances_after_update(&mut tracker, &all, &[]).is_empty());
        assert_eq!(
            lost_instances_after_update(&mut tracker, &[("_instances/web/7", &unhealthy)], &[]),
            [expected]
        );
        let mut tracker = LostInstanceTracker::new("/s", vec!["web".to_owned()]);
        assert!(lost_instances_after_update(&mut tracker, &all, &[]).is_empty());
        let last = r#"[{"id":"7","state":"gone","reason":"exit code 1"},{"id":"7","state":"healthy"}]"#;
        assert_eq!(
            lost_instances_after_update(&mut tracker, &[("_changes/web", last)], &[]),
            [r#"{"web": 0} web1a:80+a:81 gone"#]
        );
    }
}
