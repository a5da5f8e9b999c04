//! Turns the documents of a cluster's snapshot into those of a new cluster with one host.
//!
//! The old hosts end as after `berth hosts rm --force`, so the usual rules replace their tasks and let slots wait for
//! their volumes. Those hosts may still run, as in a drill, so no document that leads to them stays.

mod choice;
mod images;
mod losses;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::message::Remedies;
use berth_wire::recovery::RecoveryReport;
use berth_wire::transaction::Write;
use serde::Serialize;

use crate::causes::RecoveryCause;
use crate::restore::writes_after_restore;
use crate::schema::alerts::{self, Channel};
use crate::schema::backups::{self, Setting, Snapshot, Succession};
use crate::schema::{Departure, Plan, RunState, State, keys, to_json};
use crate::services::{self, Service};

pub use crate::restore::read_state;
pub use choice::choose_snapshot;
pub use images::{image_names, needed_images};

/// Every engine has this image.
pub const BUILTIN_IMAGE_NAME: &str = "berth/hello:latest";

/// The keys and directories that describe the old hosts, or would admit them.
const HOST_DOCUMENTS: [&str; 16] = [
    "authority",
    "canary-requests",
    "evictions",
    "faults",
    "hosts",
    "https-hosts",
    "machines",
    "names",
    "parts/status",
    "refusals",
    "registrations",
    "restored",
    "scheduler",
    "settings",
    "status",
    "tunnels",
];

/// The circumstances of a recovery.
#[derive(Debug, Clone, Copy)]
pub struct Recovery<'a> {
    /// The cluster's snapshot.
    pub snapshot: &'a Snapshot,
    /// All snapshots of the repository, newest first.
    pub snapshots: &'a [Snapshot],
    /// Its entries about restores and promotions.
    pub successions: &'a [Succession],
    /// The new cluster's host.
    pub host: &'a HostDocument,
    /// The new cluster's backup setting.
    pub setting: &'a Setting,
    /// Whether no service or container starts by itself.
    pub is_stopped: bool,
}

/// The writes so far, and their result.
struct Draft {
    state: State,
    writes: Vec<Write>,
}

impl Draft {
    fn extend(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            match &write {
                Write::Set(set) => self.state.apply(&set.key, Some(&set.value), self.state.index + 1),
                Write::Delete(delete) => self.state.apply(&delete.key, None, self.state.index + 1),
            }
            self.writes.push(write);
        }
    }

    fn set(&mut self, key: String, document: &impl Serialize) {
        self.extend([Write::set(key, to_json(document))]);
    }

    /// Makes each placed container count as ended, so that no failover starts it.
    fn stop_containers(&mut self) {
        for (id, container) in &self.state.containers.clone() {
            let mut report = container.report.as_deref().cloned();
            if let Some(observed) = report.as_mut().and_then(|report| report.observed.as_mut()) {
                observed.run_state = RunState::Ended;
                let plan = Plan {
                    starts: false,
                    ..container.clone_plan()
                };
                self.set(keys::container(id, "report"), &report);
                self.set(keys::container(id, "plan"), &plan);
            }
        }
    }

    /// Drops the old cluster's problems and URLs. The heartbeat of a drill would hide an outage of the real cluster.
    fn stop_alerts(&mut self) -> Option<RecoveryCause> {
        let old = self.state.alerts.clone();
        for name in old.records.keys() {
            self.delete(alerts::record_key(name));
        }
        if old.setting.is_some() {
            self.delete(alerts::setting_key());
        }

        let had_url = old.is_on() || old.url(Channel::Heartbeat).is_some();
        had_url.then_some(RecoveryCause::AlertsOff)
    }

    fn delete(&mut self, key: String) {
        self.extend([Write::delete(key)]);
    }
}

/// The key or directory of the document that `key` belongs to, if that is among the [`HOST_DOCUMENTS`].
fn host_document(key: &str) -> Option<&str> {
    let name = key.strip_prefix(DIRECTORY)?.strip_prefix('/')?;
    HOST_DOCUMENTS.iter().find_map(|kind| match name.strip_prefix(*kind)? {
        "" => Some(key),
        rest => {
            let id = rest.strip_prefix('/')?;
            key.strip_suffix(id.trim_start_matches(|ch: char| ch != '/'))
        }
    })
}

impl Recovery<'_> {
    /// The writes that turn the cluster snapshot's `documents` into the state of a new cluster with one host, and the
    /// report for the operator. Apply them before any host reads the store. Deletions are recursive.
    #[must_use]
    pub fn plan(&self, documents: &BTreeMap<String, String>) -> (Vec<Write>, RecoveryReport) {
        let old = read_state(documents);
        let mut draft = Draft {
            state: old.clone(),
            writes: Vec::new(),
        };

        // Record the volumes first: replacing the hosts deletes the inventories that list them.
        let mut warnings = volumes::record_as_lost(&mut draft, self);
        draft.extend(writes_after_restore(documents));
        self.replace_hosts(&mut draft, &old, documents);
        draft.set(backups::key("setting"), self.setting);
        warnings.extend(draft.stop_alerts());

        warnings.extend(self.stop_services(&mut draft, &old));
        if self.is_stopped {
            draft.stop_containers();
            warnings.push(losses::all_stopped(&old));
        }

        warnings.extend(losses::describe(&old, &draft.state, self.host));
        let machines = keys::document_key("machines", "");
        if documents.keys().any(|key| key.starts_with(&machines)) {
            warnings.push(RecoveryCause::MachinesUnmanaged);
        }

        let mut remedies = Remedies::default();
        let records_with_snapshot = draft
            .state
            .backups
            .records
            .values()
            .filter(|record| record.last.is_some());
        let report = RecoveryReport {
            repository: self.setting.location.clone(),
            snapshot: self.snapshot.id.clone(),
            time: self.snapshot.time,
            old_hosts: old.hosts.values().map(|host| host.name.clone()).collect(),
            services: old.services.live().map(|service| service.name.clone()).collect(),
            volumes: records_with_snapshot.map(|record| record.volume.clone()).collect(),
            warnings: warnings
                .iter()
                .map(|warning| remedies.record_and_render(warning))
                .collect(),
            remedies,
        };
        (draft.writes, report)
    }

    /// Removes the old hosts with all their documents, and adds the new one.
    fn replace_hosts(&self, draft: &mut Draft, old: &State, documents: &BTreeMap<String, String>) {
        for key in BTreeSet::from_iter(documents.keys().filter_map(|key| host_document(key))) {
            draft.delete(key.to_owned());
        }
        for (id, host) in &old.hosts {
            let departure = Departure {
                name: host.name.clone(),
                time: self.host.since,
            };
            draft.delete(keys::document_key("restored", id));
            draft.set(keys::document_key("removed", id), &departure);
        }
        draft.set(keys::document_key("hosts", &self.host.id), self.host);
    }

    /// Stops the services that must not start by themselves, and returns a warning for each. With `--stopped`, also
    /// stops all others that would run.
    fn stop_services(&self, draft: &mut Draft, old: &State) -> Vec<RecoveryCause> {
        let mut warnings = Vec::new();
        for service in old.services.live() {
            let warning = losses::reason_to_stop(old, &draft.state, service);
            let would_run = !service.is_leaving() && !services::stopping::has_run_ended(old, service);
            let is_stopped_on_request = self.is_stopped && would_run;
            if warning.is_none() && !is_stopped_on_request {
                continue;
            }

            draft.extend(services::binds::before_removal(old, service).build().writes);
            let stopped = Service {
                is_stopped: true,
                switched: Some(services::stopping::last_change(service) + 1),
                ..Service::clone(service)
            };
            draft.set(services::keys::service(&service.id), &stopped);
            warnings.extend(warning);
        }
        warnings
    }
}
