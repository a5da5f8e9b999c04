//! What one container has registered through Consul's API. A file keeps it for the next engine process. It is not that
//! of the keys API, so a version that runs no checks forgets these registrations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use berth_access::{CallingContainer, OwnPorts, SelfRegistrations};
use berth_wire::clock;
use berth_wire::registration::details::{CheckState, CheckStatus, Description, Details, SERVICE_MAINTENANCE_PREFIX};
use berth_wire::registration::{Registration, SelfRegisteredPort};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Refusal;
use super::checks::{Check, Due, Ticket};
use super::definition::own_address;
use crate::ledger::{load, save};
use crate::lock;

const FILE: &str = "consul.json";
/// The file has the headers of probes, so only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// Every host caches a service's checks. A request that would add more gets 400.
const MAX_CHECKS: usize = 8;

/// One registration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) port: SelfRegisteredPort,
    /// Without the checks.
    pub(super) description: Description,
    pub(super) checks: Vec<Check>,
    /// The reason, while it is in maintenance.
    pub(super) maintenance: Option<String>,
    /// It stands in for an exposed port, while such a port has a maintenance or a check.
    pub(super) is_implicit: bool,
}

impl Record {
    pub(super) fn new(port: SelfRegisteredPort, tags: Vec<String>, details: Details, checks: Vec<Check>) -> Self {
        let since = String::new();
        Self {
            port,
            description: Description { tags, since, details },
            checks,
            maintenance: None,
            is_implicit: false,
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.description.details.service_id
    }

    /// While the container is in no network, the record is neither listed nor checked.
    fn has_address(&self) -> bool {
        !self.port.address.ip().is_unspecified()
    }

    /// The check that stands for its maintenance.
    pub(super) fn maintenance_check(&self) -> Option<CheckState> {
        self.maintenance.as_ref().map(|reason| CheckState {
            id: format!("{SERVICE_MAINTENANCE_PREFIX}{}", self.id()),
            name: "Service Maintenance Mode".to_owned(),
            notes: reason.clone(),
            ..CheckState::default()
        })
    }

    /// Whether it is implicit, and says no more than the engine would.
    fn is_idle(&self) -> bool {
        self.is_implicit && self.maintenance.is_none() && self.checks.is_empty()
    }

    fn limit_checks(&self) -> Result<(), Refusal> {
        if self.checks.len() > MAX_CHECKS {
            return Err(Refusal::invalid(format!("a service has at most {MAX_CHECKS} checks")));
        }
        Ok(())
    }

    fn describe(&self) -> Description {
        let mut description = self.description.clone();
        let states = self.checks.iter().map(|check| check.state.clone());
        description.details.checks = states.chain(self.maintenance_check()).collect();
        description
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) records: BTreeMap<u16, Record>,
    /// The exposed ports that the container has taken over.
    pub(super) taken_over: BTreeSet<u16>,
    /// The container's first process. A file of another run is ignored.
    pid: i64,
    /// The container's name.
    name: String,
    /// Whether the file is missing, so that each later update tries again.
    #[serde(skip)]
    is_unsaved: bool,
}

impl State {
    pub(super) fn port_of(&self, id: &str) -> Option<u16> {
        let mut records = self.records.iter();
        records.find(|(_, record)| record.id() == id).map(|(port, _)| *port)
    }

    pub(super) fn check_mut(&mut self, is_wanted: impl Fn(&Check) -> bool) -> Option<&mut Check> {
        let mut checks = self.records.values_mut().flat_map(|record| &mut record.checks);
        checks.find(|check| is_wanted(check))
    }

    fn record_mut(&mut self, id: &str) -> Result<&mut Record, Refusal> {
        let record = self.records.values_mut().find(|record| record.id() == id);
        record.ok_or_else(|| {
            Refusal(
                StatusCode::NOT_FOUND,
                format!("this container has no service with the ID {id:?}"),
            )
        })
    }

    /// Replaces the registrations with the same ID or port. Their maintenance stays, and so does the status of a check
    /// that is the same. The separate checks of that ID stay too: a sealed Vault registers again without its check.
    pub(super) fn insert(&mut self, mut record: Record) -> Result<(), Refusal> {
        let port = record.port.address.port();
        let replaced = [self.port_of(record.id()), Some(port)].map(|port| self.records.remove(&port?));
        for old in replaced.into_iter().flatten() {
            let is_same_service = old.id() == record.id();
            record.maintenance = record.maintenance.or(old.maintenance);
            record.description.since = old.description.since;
            for check in old.checks {
                match record.checks.iter_mut().find(|new| new.state.id == check.state.id) {
                    Some(new) => new.resume(&check),
                    None if check.is_separate && is_same_service => record.checks.push(check),
                    None => {}
                }
            }
        }

        record.limit_checks()?;
        for check in &record.checks {
            if self.check_mut(|other| other.state.id == check.state.id).is_some() {
                let text = format!("another service of this container has the check {:?}", check.state.id);
                return Err(Refusal::invalid(text));
            }
        }

        // An implicit record is idle until the caller gives it its check or maintenance.
        let is_implicit = record.is_implicit;
        self.records.insert(port, record);
        if !is_implicit {
            self.release_exposed_ports();
        }
        Ok(())
    }

    /// Lets the next registration with this ID replace its separate checks like the others.
    pub(super) fn let_checks_be_replaced(&mut self, service_id: &str) {
        let records = self.records.values_mut().filter(|record| record.id() == service_id);
        for check in records.flat_map(|record| &mut record.checks) {
            check.is_separate = false;
        }
    }

    /// Adds a check to a service. As with Consul, it replaces the check with its ID, also that of another service.
    pub(super) fn insert_check(&mut self, service_id: &str, mut check: Check) -> Result<(), Refusal> {
        let id = check.state.id.clone();
        if let Some(old) = self.check_mut(|old| old.state.id == id) {
            check.resume(old);
        }
        for other in self.records.values_mut().filter(|record| record.id() != service_id) {
            other.checks.retain(|old| old.state.id != id);
        }

        // A check that keeps its position changes no document.
        let record = self.record_mut(service_id)?;
        match record.checks.iter_mut().find(|old| old.state.id == id) {
            Some(old) => *old = check,
            None => record.checks.push(check),
        }
        record.limit_checks()?;
        self.release_exposed_ports();
        Ok(())
    }

    /// Removes a check, if it exists. As with Consul, a service's maintenance ends with the check that stands for it.
    pub(super) fn remove_check(&mut self, id: &str) {
        for record in self.records.values_mut() {
            record.checks.retain(|check| check.state.id != id);
            if id.strip_prefix(SERVICE_MAINTENANCE_PREFIX) == Some(record.id()) {
                record.maintenance = None;
            }
        }
        self.release_exposed_ports();
    }

    /// Starts a service's maintenance, or ends it if `reason` is `None`.
    pub(super) fn set_maintenance(&mut self, service_id: &str, reason: Option<String>) -> Result<(), Refusal> {
        self.record_mut(service_id)?.maintenance = reason;
        self.release_exposed_ports();
        Ok(())
    }

    /// Removes a registration with its checks. An exposed port stays taken over.
    pub(super) fn remove(&mut self, port: u16) {
        self.records.remove(&port);
        self.release_exposed_ports();
    }

    /// Gives the engine back each port whose implicit record is idle. While only another implicit record would keep
    /// such a port out of the lists, it needs its own.
    fn release_exposed_ports(&mut self) {
        let has_only_implicit = self.records.values().all(|record| record.is_implicit);
        if has_only_implicit && !self.records.values().all(Record::is_idle) {
            return;
        }

        self.records.retain(|port, record| {
            if record.is_idle() {
                self.taken_over.remove(port);
            }
            !record.is_idle()
        });
    }
}

/// Like [`save`], with [`FILE_MODE`] from the first byte on.
fn save_privately(file: &Path, state: &State) -> io::Result<()> {
    // `save` writes into one of these two files, and keeps its mode. It reports what keeps it from doing so.
    let temporary = file.with_extension("new");
    drop(
        fs::File::options()
            .write(true)
            .create_new(true)
            .mode(FILE_MODE)
            .open(&temporary),
    );
    for path in [&*temporary, file] {
        drop(fs::set_permissions(path, fs::Permissions::from_mode(FILE_MODE)));
    }
    save(file, state)
}

/// Whether both are in lookups, or kept out of them in the same state, whatever the reason.
fn has_same_state(before: &Description, after: &Description) -> bool {
    before.details.obstacle().map(|(state, _)| state) == after.details.obstacle().map(|(state, _)| state)
}

#[derive(Debug)]
pub(crate) struct Registry {
    file: PathBuf,
    ports: watch::Sender<OwnPorts>,
    state: Mutex<State>,
    /// Tells the checks of new records and heartbeats.
    pub(super) written: Notify,
}

impl Registry {
    pub(crate) fn open(engine: &SelfRegistrations, container: &CallingContainer) -> Self {
        let file = engine.directory.join(FILE);
        let stored = Some(load::<State>(&file, engine.is_adopted)).filter(|state| state.pid == engine.pid);
        let registry = Self {
            state: Mutex::new(State {
                pid: engine.pid,
                ..stored.unwrap_or_default()
            }),
            file,
            ports: engine.ports.clone(),
            written: Notify::new(),
        };
        registry.revalidate(container);
        registry
    }

    pub(crate) fn count(&self) -> usize {
        lock(&self.state).records.len()
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&lock(&self.state))
    }

    /// Whether the engine has this state in a container's registration.
    pub(super) fn is_reflected_in(&self, own: Option<&Registration>) -> bool {
        let ports = self.ports.borrow();
        let Some(own) = own else {
            return ports.described.is_empty();
        };
        let is_current = |port: &SelfRegisteredPort| {
            let wanted = ports
                .described
                .get(&port.address.port())
                .filter(|_| port.protocol == "tcp");
            own.description(port.address.port(), &port.protocol).as_ref() == wanted.map(|(_, description)| description)
        };
        own.self_registered().all(|port| is_current(&port))
            && ports.described.values().all(|(port, _)| is_current(port))
            && (ports.taken_over.is_empty() || own.chooses_ports())
    }

    /// Changes nothing on an error, also if the file cannot be written. Returns whether others see a change.
    pub(super) fn write(&self, change: impl FnOnce(&mut State) -> Result<(), Refusal>) -> Result<bool, Refusal> {
        let mut state = lock(&self.state);
        let mut planned = state.clone();
        change(&mut planned)?;
        let is_removal = planned.records.len() < state.records.len();
        if serde_json::to_vec(&planned).ok() != serde_json::to_vec(&*state).ok()
            && let Err(error) = save_privately(&self.file, &planned)
            && !is_removal
        {
            return Err(Refusal::failed(format!(
                "this host cannot record the registration: {error}"
            )));
        }
        *state = planned;
        self.written.notify_one();
        Ok(self.publish(&mut state))
    }

    /// For the results of checks, which count even on a full disk. Returns whether others see a change.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> (T, bool) {
        let mut state = lock(&self.state);
        (change(&mut state), self.publish(&mut state))
    }

    /// Gives the engine the records that have an address, and saves the state if that was a change. Returns whether
    /// it was.
    fn publish(&self, state: &mut State) -> bool {
        let is_changed = self.ports.send_if_modified(|ports| {
            let mut described = BTreeMap::new();
            for (port, record) in state.records.iter_mut().filter(|(_, record)| record.has_address()) {
                let mut description = record.describe();
                let is_new = record.description.since.is_empty();
                let published = ports.described.get(port);
                if is_new || published.is_some_and(|(_, published)| !has_same_state(published, &description)) {
                    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                    record.description.since = clock::render(now.as_nanos().try_into().unwrap_or_default());
                    description.since.clone_from(&record.description.since);
                }
                described.insert(*port, (record.port.clone(), description));
            }

            let is_changed = described != ports.described || state.taken_over != ports.taken_over;
            ports.described = described;
            ports.taken_over = state.taken_over.clone();
            is_changed
        });

        if is_changed || state.is_unsaved {
            let error = save_privately(&self.file, state).err();
            let was_unsaved = std::mem::replace(&mut state.is_unsaved, error.is_some());
            if let Some(error) = error.filter(|_| !was_unsaved) {
                tracing::warn!(file = %self.file.display(), %error, "cannot record self-registrations");
                // The next engine process must not bring back what has failed or was dropped.
                drop(fs::remove_file(&self.file));
            }
        }
        is_changed
    }

    /// Follows a rename, and a change of the container's networks.
    pub(super) fn revalidate(&self, container: &CallingContainer) {
        self.update(|state| {
            let former = std::mem::replace(&mut state.name, container.scope.name.clone());
            for SelfRegisteredPort { service, address, .. } in state.records.values_mut().map(|record| &mut record.port)
            {
                if *service == former && !container.service_names.contains(service) {
                    service.clone_from(&state.name);
                }
                let own = own_address(container, &address.ip().to_string()).or_else(|_| own_address(container, ""));
                address.set_ip(own.unwrap_or(Ipv4Addr::UNSPECIFIED).into());
            }
        });
    }

    /// Returns the probes that are due, and when the next check is.
    pub(super) fn advance(&self) -> (Vec<Due>, Option<Instant>) {
        let mut due = Vec::new();
        let mut times = Vec::new();
        let now = Instant::now();
        self.update(|state| {
            for Record { port, checks, .. } in state.records.values_mut().filter(|record| record.has_address()) {
                let next = checks
                    .iter_mut()
                    .filter_map(|check| check.advance(port.address.ip(), now, &mut due));
                times.extend(next);
            }
        });
        (due, times.into_iter().min())
    }

    pub(super) fn record_probe(&self, ticket: &Ticket, status: CheckStatus, output: &str) {
        self.update(|state| {
            let check = state.check_mut(|check| check.awaits(ticket));
            check.map(|check| check.record(status, output))
        });
    }
}

#[cfg(test)]
mod tests;
