//! Manual backups. Only a job that begins after a request counts for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_wire::backups::{SaveState, SaveStatus};
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Message;

use super::Saver;
use crate::causes::BackupCause;
use crate::schema::State;
use crate::schema::backups::{BackupFailure, BackupMode, BackupSuccess, CLUSTER, cluster_job_host};
use crate::schema::volumes::original_name;

/// A host forgets the oldest request beyond this number, and a command that still waits for it fails.
const MAX_REQUESTS: usize = 256;

/// A request for manual backups.
#[derive(Debug)]
struct Request {
    id: String,
    volumes: BTreeMap<String, SaveState>,
}

/// A host's requests, oldest first.
#[derive(Debug, Default)]
pub(super) struct Requests(VecDeque<Request>);

impl Requests {
    const BEGUN: SaveState = SaveState::Copying { bytes: 0 };

    pub(super) fn awaits(&self, name: &str) -> bool {
        self.0
            .iter()
            .any(|request| request.volumes.get(name) == Some(&SaveState::Waiting))
    }

    pub(super) fn begin(&mut self, name: &str) {
        self.advance(name, &SaveState::Waiting, &Self::BEGUN);
    }

    pub(super) fn end(&mut self, name: &str, result: &Result<BackupSuccess, BackupFailure>) {
        let state = match result {
            Ok(success) => SaveState::Saved(success.clone()),
            Err(failure) => SaveState::failed(Message::received(&failure.message, &failure.remedies)),
        };
        self.advance(name, &Self::BEGUN, &state);
    }

    /// Changes the volume's state in each request where that is `from`.
    fn advance(&mut self, name: &str, from: &SaveState, to: &SaveState) {
        for request in &mut self.0 {
            if let Some(state) = request.volumes.get_mut(name)
                && state == from
            {
                state.clone_from(to);
            }
        }
    }
}

impl Saver {
    /// Requests those of the named volumes that this host has; without names, all volumes that it saves.
    pub fn request(&mut self, id: &str, names: &BTreeSet<String>) {
        let requested = self.entries.iter().filter(|(name, entry)| {
            if names.is_empty() {
                *name != CLUSTER && entry.record.exemption.is_none()
            } else {
                names.contains(*name)
            }
        });
        let request = Request {
            id: id.to_owned(),
            volumes: requested
                .map(|(name, _)| (name.clone(), SaveState::Waiting))
                .collect_map(),
        };

        if self.requests.0.len() == MAX_REQUESTS {
            self.requests.0.pop_front();
        }
        self.requests.0.push_back(request);
        self.reject_impossible_requests();
    }

    /// The volumes of a request. Those whose job runs are [`SaveState::Copying`].
    #[must_use]
    pub fn requested(&self, id: &str) -> Option<&BTreeMap<String, SaveState>> {
        let request = self.requests.0.iter().find(|request| request.id == id)?;
        Some(&request.volumes)
    }

    /// Fails each requested volume that still waits, and that no job would take.
    pub(super) fn reject_impossible_requests(&mut self) {
        let volumes = self.requests.0.iter_mut().flat_map(|request| &mut request.volumes);
        for (name, state) in volumes.filter(|(_, state)| **state == SaveState::Waiting) {
            let obstacle: Message = match self.entries.get(name) {
                _ if !self.was_saving => BackupCause::SwitchedOffMeanwhile.into(),
                None => BackupCause::NoLongerOnHost.into(),
                Some(entry) if entry.local.is_marked => BackupCause::LockedByMove.into(),
                Some(entry) => match entry.record.exemption {
                    Some(exemption) => exemption.describe().into(),
                    None => continue,
                },
            };
            *state = SaveState::failed(obstacle);
        }
    }
}

/// A failed status with `error` for each volume of a manual backup on a `host` that could not be asked, as far as the
/// store knows that host's volumes. Empty `names` ask for all volumes that the host saves.
#[must_use]
pub fn unreached_volumes(state: &State, host: &HostId, names: &BTreeSet<String>, error: &Message) -> Vec<SaveStatus> {
    let records = state.backups.records.values();
    let records: BTreeMap<&str, _> = records
        .filter(|record| record.host == *host && record.volume != CLUSTER)
        .map(|record| (record.volume.as_str(), record))
        .collect_map();
    let mut volumes: BTreeSet<&str> = records.keys().copied().collect();
    if let Some(status) = state.status.get(host) {
        volumes.extend(status.inventory.volumes.iter().map(String::as_str));
    }

    if names.is_empty() {
        volumes.retain(|name| {
            state.backups.policy(name).mode != BackupMode::Off
                && original_name(name).is_none()
                && records.get(name).is_none_or(|record| record.exemption.is_none())
        });
    } else {
        if cluster_job_host(state) == Some(host) {
            volumes.insert(CLUSTER);
        }
        volumes.retain(|name| names.contains(*name));
    }
    volumes.retain(|name| !state.is_replaced(host, name));

    let failure = |name: &str| SaveStatus {
        volume: name.to_owned(),
        host: host.to_string(),
        host_name: match records.get(name) {
            Some(record) => record.host_name.clone(),
            None => state.host_name(host).to_owned(),
        },
        state: SaveState::failed(error),
    };
    volumes.into_iter().map(failure).collect()
}
