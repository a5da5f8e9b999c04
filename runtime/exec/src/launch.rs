//! The daemon's side of a start: it carries out the host's part of a plan, sends the rest to the keeper, and hears how containers end.
//!
//! ```text
//!   engine ── host steps ──► bridge, nftables, cgroups, ports     (undone here if anything fails)
//!      │
//!      └── plan, descriptors ──► keeper ── clone ──► stage ── exec ──► process 1
//!                                  │
//!      ◄──────── Started, Exited ──┘
//! ```
//!
//! The engine never clones a container itself. The kernel ends or orphans the children of a process that dies, so an engine that was
//! the parent could not be restarted under running containers. One keeper for all is small, speaks a versioned protocol, and outlives
//! any number of engines; the next one connects to it and adopts what runs. A keeper for each container, as other runtimes have, would
//! cost a process for each.

mod cgroups;
mod connection;
mod failures;
mod keeper_process;
mod network_repair;
mod networks;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use berth_plan::Plan;
use rustix::fs::MemfdFlags;

use crate::conntrack::ReleasedAddresses;
use crate::dns_sockets::DnsSockets;
use crate::endpoint_registry::{EndpointRegistry, NetnsOwner};
use crate::error::{ExecError, LaunchError};
use crate::firewall;
use crate::host::{self, HostResources, PendingNetwork};
use crate::keeper_discovery::RunningKeeper;
use crate::log::from_nanos;
use crate::memfd::seal;
use crate::netlink::BridgeConfig;
use crate::ports::Reservation;
use crate::protocol::{ContainerRecord, ExitRecord, KeeperCommand, MAX_ID_BYTES, Response};
use crate::published_ports::PublishedPorts;
use crate::root::Root;
use crate::service_sockets::ServiceSocket;
use crate::{nft, reexec, rollback};
use connection::Connection;
use failures::launch_error;
use keeper_process::KeeperProcess;
use network_repair::Bridges;
pub use network_repair::NetworkRepairState;

/// Reports on their way to the engine; at the bound the keeper keeps the next ones.
const EVENT_QUEUE_CAPACITY: usize = 1024;

const SIGKILL: i32 = 9;

/// Only asks whether there is somebody to send a signal to.
const NO_SIGNAL: i32 = 0;

/// Where an engine works, and with which names.
#[derive(Debug, Clone)]
pub struct HostConfig {
    /// The directory of the keeper's socket: this user's, closed to everybody else.
    pub run_dir: PathBuf,
    /// What the keeper is made from: as `EXECUTABLE __keeper` it must call [`crate::keeper::run`].
    pub executable: PathBuf,
    /// The bridge of the containers.
    pub bridge: BridgeConfig,
    /// The nftables table.
    pub table: String,
    /// The engine's own directory in each cgroup hierarchy.
    pub cgroup_parent: String,
}

/// News of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeeperEvent {
    /// It has ended. Its log is complete. The keeper remembers it until [`Launcher::forget`].
    Exited {
        /// Which.
        id: String,
        /// How.
        exit: Exit,
    },
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The status, or 128 and the signal; 255 when nobody saw it.
    pub code: i32,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// The kernel killed a process of it for memory.
    pub oom_killed: bool,
    /// When.
    pub finished_at: SystemTime,
}

/// A container that was there before this launcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptedContainer {
    /// Which.
    pub id: String,
    /// Its first process.
    pub pid: u32,
    /// Since when it has run.
    pub started_at: SystemTime,
    /// How it ended, when it has.
    pub exit: Option<Exit>,
    /// The container that it was added to by [`Launcher::add`]; none for a container.
    pub parent_container: Option<String>,
}

/// A container that has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// Its first process.
    pub pid: u32,
    /// When.
    pub started_at: SystemTime,
}

/// What a client is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachStreams {
    /// What it writes is the container's input.
    pub stdin: bool,
    /// It gets the output.
    pub stdout: bool,
    /// It gets the errors.
    pub stderr: bool,
    /// It gets them without frames: for what has a terminal.
    pub raw: bool,
}

/// The daemon's end of a process's streams: output comes in frames of Docker's format unless it is to be raw, what is written is
/// input.
#[derive(Debug)]
pub struct AttachedSocket {
    /// A stream socket.
    pub socket: OwnedFd,
    /// The process waits for whoever reads here. Without it an earlier keeper cuts off a reader that takes nothing for 10 seconds.
    pub has_backpressure: bool,
}

/// Starts containers and looks after them. Dropping it leaves them running, as a crash does.
#[derive(Debug)]
pub struct Launcher {
    config: HostConfig,
    reports: SyncSender<KeeperEvent>,
    keeper: Mutex<KeeperProcess>,
    connection: Mutex<Arc<Connection>>,
    /// The reserved ports of each container.
    ports: Mutex<BTreeMap<String, Vec<Reservation>>>,
    /// All networks, the engine's own first.
    networks: Mutex<Vec<nft::NetworkConfig>>,
    bridges: Bridges,
    /// Where the containers are in them.
    endpoints: EndpointRegistry,
    published: PublishedPorts,
    guards: Mutex<nft::ForwardingGuards>,
    /// Sockets of resolvers that nobody has taken yet, by container.
    dns_sockets: Mutex<BTreeMap<String, DnsSockets>>,
    /// The same for those of linked services.
    services: Mutex<BTreeMap<String, Vec<ServiceSocket>>>,
    /// Addresses of containers that have ended.
    released_addresses: ReleasedAddresses,
    /// The keeper is one of an earlier release, which does not wait for slow clients.
    keeper_lacks_backpressure: AtomicBool,
}

/// A panic elsewhere has left nothing half-done here: every change is one insertion or removal.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Launcher {
    /// Makes the host ready, and finds the keeper or starts one. `lost` is one whose socket is gone. `on_report` is called by a
    /// thread of its own; while it does not return nothing more is reported.
    ///
    /// # Errors
    /// What the host lacks or refuses.
    pub fn open(
        config: HostConfig,
        lost: Option<RunningKeeper>,
        on_report: impl FnMut(KeeperEvent) + Send + 'static,
    ) -> Result<(Self, Vec<AdoptedContainer>), ExecError> {
        let networks = vec![nft::NetworkConfig::new(config.bridge.clone())];
        let bridges = Bridges::default();
        let is_first = bridges.ensure(&networks[0])?;
        let was_intact = nft::is_intact(&config.table, &networks)?;
        nft::ensure_networks(&config.table, &networks)?;
        if !was_intact {
            // Somebody may have removed all tables of the host while there was no engine.
            nft::ForwardingGuards::saved(&config.run_dir).restore()?;
        }
        let guards = nft::ForwardingGuards::find()?;
        guards.save(&config.run_dir);
        let (reports, queue) = sync_channel(EVENT_QUEUE_CAPACITY);
        thread::Builder::new()
            .name("reports".to_owned())
            .spawn(move || dispatch_events(&queue, on_report))
            .map_err(ExecError::io("starting a thread"))?;
        let mut keeper = KeeperProcess::new(lost);
        let (connection, containers) = keeper.connect(&config, &reports)?;
        // The first container is to have a way out at once; what else there may be is looked after beside.
        if let Err(error) = firewall::add_to_trusted_zone(&networks) {
            tracing::warn!(%error, "the host's firewall may drop packets of containers");
        }
        let launcher = Self {
            published: PublishedPorts::new(&config.table),
            guards: Mutex::new(guards),
            config,
            reports,
            keeper: Mutex::new(keeper),
            connection: Mutex::new(connection),
            ports: Mutex::new(BTreeMap::new()),
            networks: Mutex::new(networks),
            bridges,
            endpoints: EndpointRegistry::default(),
            dns_sockets: Mutex::new(BTreeMap::new()),
            services: Mutex::new(BTreeMap::new()),
            released_addresses: if is_first {
                ReleasedAddresses::default()
            } else {
                ReleasedAddresses::after_takeover(Instant::now())
            },
            keeper_lacks_backpressure: AtomicBool::new(false),
        };
        Ok((launcher, containers.into_iter().map(adopted).collect()))
    }

    /// Whether there was no keeper to be found: nobody knows then how the containers that it may have had have ended.
    #[must_use]
    pub fn has_new_keeper(&self) -> bool {
        lock(&self.keeper).is_new()
    }

    /// The connection; a new keeper when the last one has ended.
    fn connection(&self) -> Result<Arc<Connection>, ExecError> {
        let mut connection = lock(&self.connection);
        if connection.is_lost() {
            if connection.was_replaced() {
                return Err(ExecError::Replaced);
            }
            let (new, _) = lock(&self.keeper).connect(&self.config, &self.reports)?;
            *connection = new;
        }
        Ok(Arc::clone(&connection))
    }

    fn request(
        &self,
        ask: KeeperCommand,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(Response, Option<OwnedFd>), ExecError> {
        self.connection()?.request(ask, descriptors)
    }

    /// Carries out a plan. Returns when the command runs. Its network may have been begun before the plan was known; one that
    /// does not fit is taken away.
    ///
    /// # Errors
    /// The step that failed, by name, and why. What had been done is undone then.
    pub fn start(
        &self,
        plan: &Plan,
        root: Root,
        network: Option<PendingNetwork>,
    ) -> Result<Started, LaunchError> {
        self.start_with_deadline(plan, root, network, None)
    }

    /// The same for a container that the keeper kills at a time of [`crate::keeper::since_boot`], whatever becomes of this process.
    ///
    /// # Errors
    /// Also when that time has passed, or the keeper is of a build without deadlines.
    pub fn start_with_deadline(
        &self,
        plan: &Plan,
        root: Root,
        network: Option<PendingNetwork>,
        deadline: Option<Duration>,
    ) -> Result<Started, LaunchError> {
        if plan.id.len() > MAX_ID_BYTES {
            return Err(LaunchError::Malformed {
                step: "the plan".to_owned(),
                reason: "the id is too long".to_owned(),
            });
        }
        let HostResources {
            mut network,
            ports,
            dns_sockets: names,
            services,
        } = self.prepare_host(plan, network)?;
        self.flush_stale_flows(rollback::addresses(&plan.host));
        let started = self.send_to_keeper(plan, Some(&root), network.as_mut(), deadline);
        // A stage whose gate stayed shut does not know why.
        let started = wait_for_network(network.as_mut(), plan).and(started);
        drop(network);
        drop(root);
        if let Ok(started) = &started {
            let endpoints = rollback::endpoints(&plan.host).cloned().collect();
            self.endpoints
                .set(&plan.id, NetnsOwner::Container(started.pid), endpoints);
            lock(&self.ports).insert(plan.id.clone(), ports);
            if let Some(names) = names {
                lock(&self.dns_sockets).insert(plan.id.clone(), names);
            }
            if !services.is_empty() {
                lock(&self.services).insert(plan.id.clone(), services);
            }
        } else {
            drop(ports);
            self.undo(plan, plan.host.len());
        }
        started
    }

    /// Carries out the host's steps. What somebody has taken away from all containers is made anew then.
    fn prepare_host(
        &self,
        plan: &Plan,
        network: Option<PendingNetwork>,
    ) -> Result<HostResources, LaunchError> {
        let run_steps = |network| {
            let result = host::run_steps(&plan.host, &self.published, network);
            result.inspect_err(|failed| self.undo(plan, failed.started))
        };
        let result = match run_steps(network) {
            Err(failed) if failed.source.is_missing_interface_or_table() => {
                self.repair_networks();
                run_steps(None)
            }
            result => result,
        };
        result.map_err(|failed| LaunchError::Host {
            step: plan
                .host
                .get(failed.index)
                .map(ToString::to_string)
                .unwrap_or_default(),
            source: failed.source,
        })
    }

    /// Runs another process in a container that runs, by a plan of [`berth_plan::plan_exec`]. It is known by the id of its
    /// plan, and ends with the container. Returns when the command runs.
    ///
    /// # Errors
    /// The step that failed, by name, and why; [`ExecError::NotRunning`] without a running container.
    pub fn exec(&self, plan: &Plan) -> Result<Started, LaunchError> {
        checked_id(&plan.id)?;
        self.send_to_keeper(plan, None, None, None)
    }

    fn undo(&self, plan: &Plan, count: usize) {
        if let Err(error) = rollback::undo(&plan.host[..count], &self.published) {
            tracing::error!(container = plan.id, %error, "the host still holds parts of a container that did not start");
        }
    }

    /// The network and user namespaces belong to the container alone after this. Users come with a network only.
    fn send_to_keeper(
        &self,
        plan: &Plan,
        root: Option<&Root>,
        mut network: Option<&mut PendingNetwork>,
        deadline: Option<Duration>,
    ) -> Result<Started, LaunchError> {
        let plan_file = plan_memfd(plan)?;
        let connection = self.connection()?;
        if !connection.features.gates || reexec::may_be_traced(plan) {
            wait_for_network(network.as_deref_mut(), plan)?;
        }
        let gate = network.as_deref().and_then(PendingNetwork::gate);
        let mut descriptors = Vec::from_iter(gate);
        descriptors.push(plan_file.as_fd());
        descriptors.extend(root.map(Root::as_fd));
        if let Some(namespaces) = network.as_deref().and_then(PendingNetwork::namespaces) {
            descriptors.push(namespaces.network.as_fd());
            descriptors.extend(namespaces.users.as_ref().map(AsFd::as_fd));
        }
        let ask = match deadline {
            _ if gate.is_some() => KeeperCommand::StartGated { deadline },
            None => KeeperCommand::Start,
            Some(deadline) if connection.features.deadlines => KeeperCommand::StartUntil { deadline },
            Some(_) => return Err(ExecError::KeeperWithoutDeadlines.into()),
        };
        connection.track(&plan.id);
        let response = connection.request(ask, &descriptors);
        let failed = match response {
            Ok((Response::Started { pid, at }, _)) => {
                return Ok(Started {
                    pid: pid.cast_unsigned(),
                    started_at: from_nanos(at),
                });
            }
            Ok((Response::Failed(failure), _)) => launch_error(plan, failure),
            Ok(_) => ExecError::Malformed.into(),
            Err(error) => {
                // It may run by now, or soon; nobody wants it any more.
                let id = || plan.id.clone();
                let killed = connection.send(KeeperCommand::Signal {
                    id: id(),
                    signal: SIGKILL,
                });
                if let Err(error) = killed.and_then(|()| connection.send(KeeperCommand::Forget { id: id() }))
                {
                    tracing::debug!(container = plan.id, %error, "a start was not taken back");
                }
                error.into()
            }
        };
        connection.untrack(&plan.id);
        Err(failed)
    }

    /// Gives a container of [`Launcher::start_with_deadline`] a later deadline, or none. An earlier one has no effect.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn extend_deadline(&self, id: &str, deadline: Option<Duration>) -> Result<(), ExecError> {
        let (id, connection) = (checked_id(id)?, self.connection()?);
        if !connection.features.deadlines {
            return Ok(());
        }
        connection.send(KeeperCommand::Postpone { id, deadline })
    }

    /// Sends a signal to the container's first process.
    ///
    /// # Errors
    /// [`ExecError::NotRunning`] when there is none.
    pub fn signal(&self, id: &str, signal: i32) -> Result<(), ExecError> {
        let ask = KeeperCommand::Signal {
            id: checked_id(id)?,
            signal,
        };
        let (response, _) = self.request(ask, &[])?;
        if response == Response::NotRunning {
            return Err(ExecError::NotRunning { id: id.to_owned() });
        }
        expect_done(&response)
    }

    /// Ends the wait of clients that are attached to a container which is removed.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn disconnect_clients(&self, id: &str, has_run: bool) -> Result<(), ExecError> {
        // An earlier keeper would take the last words of its run from them.
        if has_run && self.keeper_lacks_backpressure.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.forget(id)
    }

    /// Drops the record of an exit. For a container that the keeper does not know, ends the wait of attached clients.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn forget(&self, id: &str) -> Result<(), ExecError> {
        let (response, _) = self.request(KeeperCommand::Forget { id: checked_id(id)? }, &[])?;
        expect_done(&response)
    }

    /// Sets the size of a terminal, in characters.
    ///
    /// # Errors
    /// [`ExecError::NotRunning`], and [`ExecError::NoTerminal`] for what has none.
    pub fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<(), ExecError> {
        let ask = KeeperCommand::Resize {
            id: checked_id(id)?,
            rows,
            columns,
        };
        let (response, _) = self.request(ask, &[])?;
        match response {
            Response::NotRunning => Err(ExecError::NotRunning { id: id.to_owned() }),
            Response::NoTerminal => Err(ExecError::NoTerminal { id: id.to_owned() }),
            Response::Done => Ok(()),
            Response::Version(_)
            | Response::Attached
            | Response::Started { .. }
            | Response::Failed(_)
            | Response::TooManyClients => Err(ExecError::Malformed),
        }
    }

    /// The streams of a process. One that does not run yet is waited for.
    ///
    /// # Errors
    /// [`ExecError::TooManyClients`] at the keeper's bound.
    pub fn attach(&self, id: &str, attach: AttachStreams) -> Result<AttachedSocket, ExecError> {
        let AttachStreams {
            stdin,
            stdout,
            stderr,
            raw,
        } = attach;
        let ask = KeeperCommand::Attach {
            id: checked_id(id)?,
            stdin,
            stdout,
            stderr,
            raw,
            patient: true,
        };
        match self.request(ask, &[])? {
            (response @ (Response::Attached | Response::Done), Some(socket)) => {
                let has_backpressure = response == Response::Attached;
                self.keeper_lacks_backpressure
                    .store(!has_backpressure, Ordering::Relaxed);
                Ok(AttachedSocket {
                    socket,
                    has_backpressure,
                })
            }
            (Response::TooManyClients, _) => Err(ExecError::TooManyClients),
            _ => Err(ExecError::Malformed),
        }
    }

    /// Undoes what the host holds of a container, also when only parts of it were done; whatever still runs is killed.
    ///
    /// # Errors
    /// The first part that could not be undone; the others have been.
    pub fn cleanup(&self, plan: &Plan) -> Result<(), ExecError> {
        self.endpoints.remove(&plan.id);
        drop(lock(&self.ports).remove(&plan.id));
        let undone = rollback::undo(&plan.host, &self.published);
        self.released_addresses
            .add(rollback::addresses(&plan.host), Instant::now());
        undone
    }

    /// The quick part of [`Launcher::cleanup`]: everything but the network, which the kernel takes away a little after
    /// the last process. [`Launcher::disconnect`] has to follow.
    ///
    /// # Errors
    /// The first part that could not be undone; the others have been.
    pub fn release(&self, plan: &Plan) -> Result<(), ExecError> {
        self.endpoints.remove(&plan.id);
        drop(lock(&self.ports).remove(&plan.id));
        rollback::release(&plan.host, &self.published)
    }

    /// Waits until the network of an ended container is gone: its address may be given away then.
    ///
    /// # Errors
    /// When the kernel refuses to take it away.
    pub fn disconnect(&self, plan: &Plan) -> Result<(), ExecError> {
        let disconnected = rollback::disconnect_all(&plan.host);
        self.released_addresses
            .add(rollback::addresses(&plan.host), Instant::now());
        disconnected
    }

    /// Lets go of the keeper. With `keep` containers run on, and the next launcher of the same directory adopts them;
    /// without it whatever still runs is killed, and the keeper ends.
    ///
    /// # Errors
    /// When the keeper does not end.
    pub fn shutdown(&self, keep: bool) -> Result<(), ExecError> {
        let connection = Arc::clone(&lock(&self.connection));
        if keep {
            connection.close();
            return Ok(());
        }
        self.thaw_all();
        if !connection.is_lost() {
            connection.stop_keeper()?;
        }
        lock(&self.keeper).wait(&self.config)
    }

    /// Removes what [`Launcher::open`] made of the host: bridge, table, cgroups, keeper.
    ///
    /// # Errors
    /// The first part that could not be removed; the others have been.
    pub fn teardown(&self) -> Result<(), ExecError> {
        let ended = self.shutdown(false);
        lock(&self.ports).clear();
        let networks = std::mem::take(&mut *lock(&self.networks));
        self.published.clear();
        let table = nft::remove_table(&self.config.table).map_err(ExecError::from);
        let firewall = firewall::remove_rules(&self.config.table).map_err(ExecError::from);
        ended
            .and(table)
            .and(firewall)
            .and(Self::remove_bridges(&networks))
            .and(self.remove_cgroups())
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        lock(&self.connection).close();
    }
}

/// Waits until a network has its interface.
fn wait_for_network(network: Option<&mut PendingNetwork>, plan: &Plan) -> Result<(), LaunchError> {
    network.map_or(Ok(()), PendingNetwork::finish).map_err(|error| {
        let step = plan.host.iter().find(|step| host::network_of(step).is_some());
        LaunchError::Host {
            step: step.map(ToString::to_string).unwrap_or_default(),
            source: error.into(),
        }
    })
}

fn dispatch_events(queue: &Receiver<KeeperEvent>, mut on_report: impl FnMut(KeeperEvent)) {
    while let Ok(report) = queue.recv() {
        on_report(report);
    }
}

fn expect_done(response: &Response) -> Result<(), ExecError> {
    if *response == Response::Done {
        Ok(())
    } else {
        Err(ExecError::Malformed)
    }
}

/// The keeper's messages have room for ids of this length only.
fn checked_id(id: &str) -> Result<String, ExecError> {
    if id.len() > MAX_ID_BYTES {
        return Err(ExecError::NotRunning { id: id.to_owned() });
    }
    Ok(id.to_owned())
}

fn adopted(state: ContainerRecord) -> AdoptedContainer {
    AdoptedContainer {
        id: state.id,
        pid: state.pid.cast_unsigned(),
        started_at: from_nanos(state.started_at),
        exit: state.exit.map(exit),
        parent_container: state.inside,
    }
}

fn exit(ended: ExitRecord) -> Exit {
    Exit {
        code: ended.code,
        signal: ended.signal,
        oom_killed: ended.oom_killed,
        finished_at: from_nanos(ended.at),
    }
}

/// The plan as a file in memory: messages have no room for it.
fn plan_memfd(plan: &Plan) -> Result<OwnedFd, ExecError> {
    let write = || -> std::io::Result<OwnedFd> {
        let bytes = serde_json::to_vec(plan)?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let mut file = fs::File::from(rustix::fs::memfd_create("plan", flags)?);
        file.write_all(&bytes)?;
        file.rewind()?;
        seal(&file)?;
        Ok(file.into())
    };
    write().map_err(ExecError::io("writing the plan"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launcher_is_send_and_sync() {
        fn check<T: Send + Sync + std::fmt::Debug>() {}
        check::<Launcher>();
    }
}
