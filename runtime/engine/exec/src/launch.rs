//! The daemon's side of a container start: runs the launch plan's host setup steps, sends the remaining steps
//! to the keeper, and receives exit events.
//!
//! ```text
//!   engine ── host steps ──► bridge, nftables, cgroups, ports     (undone here if anything fails)
//!      │
//!      └── plan, descriptors ──► keeper ── clone ──► stage ── exec ──► process 1
//!                                  │
//!      ◄──────── Started, Exited ──┘
//! ```
//!
//! The engine never clones a container itself: children are killed or orphaned when their parent dies, so the
//! engine could not restart while containers run. The single keeper is small, has a versioned protocol and
//! outlives engine restarts; each new engine connects to it and adopts the running containers. A shim per
//! container, as in other runtimes, would cost one process each.

pub(crate) mod cgroups;
mod cluster_rules;
mod confinement;
mod connection;
mod failures;
pub(crate) mod keeper_process;
mod lookup_sockets;
mod network_repair;
mod networks;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Seek, Write};
use std::net::TcpListener;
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
use crate::https::{HttpsConfig, Supervisor};
use crate::keeper_discovery::RunningKeeper;
use crate::log::time_from_unix_nanos;
use crate::memfd::seal;
use crate::netlink::BridgeConfig;
use crate::ports::Reservation;
use crate::protocol::{ContainerRecord, ExitRecord, HeldKind, KeeperCommand, MAX_ID_BYTES, Response};
use crate::published_ports::PublishedPorts;
use crate::root::RootfsMount;
use crate::service_sockets::ServiceSocket;
use crate::{nft, reexec, rollback, timed_freeze};
use cluster_rules::ClusterResources;
use confinement::Confinement;
use connection::Connection;
use failures::launch_error;
use keeper_process::KeeperProcess;
use network_repair::Bridges;
pub use network_repair::NetworkRepairState;

/// Capacity of the queue of exit events to the engine. When it is full, the keeper buffers
/// further events.
const EVENT_QUEUE_CAPACITY: usize = 1024;

const SIGKILL: i32 = 9;

/// Signal 0, which only checks that the process exists.
const LIVENESS_PROBE_SIGNAL: i32 = 0;

/// The paths and host resource names that an engine uses.
#[derive(Debug, Clone)]
pub struct HostConfig {
    /// Directory for the socket of the keeper. It must be owned by this user and
    /// inaccessible to others.
    pub run_dir: PathBuf,
    /// The executable of the keeper. When run as `EXECUTABLE __keeper` it must call
    /// [`crate::keeper::run`].
    pub executable: PathBuf,
    /// The default bridge for containers.
    pub bridge: BridgeConfig,
    /// Name of the engine's nftables table.
    pub table: String,
    /// The engine's own directory in each cgroup hierarchy.
    pub cgroup_parent: String,
    /// The other networks to restore. The first table includes them, so that a restart drops no packet.
    pub networks: Vec<nft::NetworkConfig>,
    /// The cluster network's rules to start with, for the same reason.
    pub cluster: nft::ClusterRules,
}

/// A container event from the keeper.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeeperEvent {
    /// The container has exited and its log is complete. The keeper retains the exit status
    /// until [`Launcher::forget_container`].
    Exited {
        /// The container ID.
        id: String,
        /// The exit status.
        exit: ContainerExit,
    },
}

/// A container's exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerExit {
    /// The exit code, 128 plus the signal number, or 255 if unknown.
    pub code: i32,
    /// The signal that killed the process.
    pub signal: Option<i32>,
    /// The OOM killer killed one of the container's processes.
    pub oom_killed: bool,
    /// When the container exited.
    pub finished_at: SystemTime,
}

/// A container taken over from a previous daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptedContainer {
    /// The container ID.
    pub id: String,
    /// PID of the main process.
    pub pid: u32,
    /// When the container started.
    pub started_at: SystemTime,
    /// The container's exit status, if it has exited.
    pub exit: Option<ContainerExit>,
    /// For a process started by [`Launcher::exec`], its container's ID. `None` for a container.
    pub parent_container: Option<String>,
}

/// A container that has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartedProcess {
    /// PID of the main process.
    pub pid: u32,
    /// When the process started.
    pub started_at: SystemTime,
}

/// Which streams a client attaches to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachStreams {
    /// Forward the client's input to stdin.
    pub stdin: bool,
    /// Send stdout to the client.
    pub stdout: bool,
    /// Send stderr to the client.
    pub stderr: bool,
    /// Send output without multiplexing headers, as needed for a TTY.
    pub raw: bool,
}

/// The daemon's end of an attach connection. Reads return output in Docker's multiplexed format, or raw if
/// requested; writes go to stdin.
#[derive(Debug)]
pub struct AttachedSocket {
    /// The Unix stream socket that carries the process's stdio.
    pub socket: OwnedFd,
    /// Whether a slow reader blocks the process's output. False with an older keeper, which
    /// instead disconnects a reader after 10 seconds without progress.
    pub has_backpressure: bool,
}

/// Starts and manages containers. Dropping it leaves them running, as a crash does.
#[derive(Debug)]
pub struct Launcher {
    config: HostConfig,
    reports: SyncSender<KeeperEvent>,
    keeper: Mutex<KeeperProcess>,
    connection: Mutex<Arc<Connection>>,
    /// The reserved ports of each container.
    ports: Mutex<BTreeMap<String, Vec<Reservation>>>,
    /// All networks, the default network first.
    networks: Mutex<Vec<nft::NetworkConfig>>,
    /// Locked after `networks`.
    cluster: Mutex<ClusterResources>,
    bridges: Bridges,
    /// The containers' network endpoints.
    endpoints: EndpointRegistry,
    published: PublishedPorts,
    forwarding_filters: Mutex<nft::ForwardingFilterTables>,
    /// The DNS sockets of each newly started container, held until the engine takes them.
    dns_sockets: Mutex<BTreeMap<String, DnsSockets>>,
    confinement: Mutex<Confinement>,
    /// The keys socket of each newly started container, held until the engine takes it.
    keys_sockets: Mutex<BTreeMap<String, TcpListener>>,
    /// Proxy sockets for each newly started container's links to remote services, held until the engine takes them.
    services: Mutex<BTreeMap<String, Vec<ServiceSocket>>>,
    /// Addresses recently released by exited containers.
    released_addresses: ReleasedAddresses,
    /// Whether the keeper is from an earlier release, which disconnects slow attached
    /// clients instead of waiting for them.
    keeper_lacks_backpressure: AtomicBool,
}

/// Ignores lock poisoning: every update is a single insertion or removal, so the data stays consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Launcher {
    /// Prepares the host and connects to the keeper, starting one if needed. `lost` is a
    /// running keeper whose socket file was deleted. `on_report` receives the keeper's events one at a time
    /// on a dedicated thread.
    ///
    /// # Errors
    /// When the host lacks a required feature or a system call fails.
    pub fn open(
        mut config: HostConfig,
        lost: Option<RunningKeeper>,
        on_report: impl FnMut(KeeperEvent) + Send + 'static,
    ) -> Result<(Self, Vec<AdoptedContainer>), ExecError> {
        timed_freeze::thaw_leftovers(&config.run_dir);

        let mut networks = vec![nft::NetworkConfig::new(config.bridge.clone())];
        let bridges = Bridges::default();
        let is_new_bridge = bridges.ensure(&networks[0])?;
        // Check only the default network, since the rest may have changed without a flush.
        let was_intact = nft::has_rules_for(&config.table, &networks)?;
        for network in std::mem::take(&mut config.networks) {
            match bridges.ensure(&network) {
                Ok(_) => networks.push(network),
                Err(error) => {
                    tracing::error!(bridge = network.bridge.name, %error, "cannot restore network");
                    lock(&bridges.unrestored).insert(network.bridge.name.clone(), network);
                }
            }
        }

        let rules = std::mem::take(&mut config.cluster);
        let published = PublishedPorts::new(&config.table);
        let cluster = ClusterResources::open(&config, rules, &networks, &published)?;
        if !was_intact {
            // Also restore the tables that restrict IP forwarding: the nftables ruleset may have been flushed
            // while no engine was running.
            nft::ForwardingFilterTables::load_saved(&config.run_dir).restore()?;
        }
        let forwarding_filters = nft::ForwardingFilterTables::find()?;
        forwarding_filters.save(&config.run_dir);

        let (reports, queue) = sync_channel(EVENT_QUEUE_CAPACITY);
        thread::Builder::new()
            .name("reports".to_owned())
            .spawn(move || dispatch_events(&queue, on_report))
            .map_err(ExecError::io("starting a thread"))?;
        let mut keeper = KeeperProcess::new(lost);
        let (connection, containers) = keeper.connect(&config, &reports)?;

        // Configure firewalld now, so that the first container has outbound access. If there is only the default
        // network, other firewall rules are reconciled in the background.
        let admitted = match (networks.len(), cluster.state.rules.device()) {
            (1, None) => firewall::add_to_trusted_zone(&networks, None),
            (_, tunnel) => firewall::allow_networks(&config.table, &networks, tunnel),
        };
        if let Err(error) = admitted {
            tracing::warn!(%error, "the host's firewall may drop packets of containers");
        }

        let launcher = Self {
            published,
            cluster: Mutex::new(cluster),
            forwarding_filters: Mutex::new(forwarding_filters),
            config,
            reports,
            keeper: Mutex::new(keeper),
            connection: Mutex::new(connection),
            ports: Mutex::new(BTreeMap::new()),
            networks: Mutex::new(networks),
            bridges,
            endpoints: EndpointRegistry::default(),
            dns_sockets: Mutex::new(BTreeMap::new()),
            confinement: Mutex::default(),
            keys_sockets: Mutex::default(),
            services: Mutex::new(BTreeMap::new()),
            released_addresses: if is_new_bridge {
                // A bridge that did not exist has had no containers whose addresses could have stale flows.
                ReleasedAddresses::default()
            } else {
                ReleasedAddresses::after_daemon_restart(Instant::now())
            },
            keeper_lacks_backpressure: AtomicBool::new(false),
        };
        Ok((launcher, containers.into_iter().map(to_adopted_container).collect()))
    }

    /// Whether a new keeper had to be started because none was running. The exit statuses of
    /// any earlier containers are then unknown.
    #[must_use]
    pub fn has_new_keeper(&self) -> bool {
        lock(&self.keeper).is_new()
    }

    /// Returns the connection to the keeper, starting a new keeper if the last one has exited.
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

    fn send_keeper_request(
        &self,
        ask: KeeperCommand,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(Response, Option<OwnedFd>), ExecError> {
        self.connection()?.request(ask, descriptors)
    }

    /// Starts a container and returns once its command is running. `network` is an optional network namespace
    /// created in advance; it is discarded if it does not match `plan`.
    ///
    /// # Errors
    /// The error names the setup step that failed and its cause. Completed steps are rolled back.
    pub fn start(
        &self,
        plan: &Plan,
        root: RootfsMount,
        network: Option<PendingNetwork>,
    ) -> Result<StartedProcess, LaunchError> {
        self.start_with_deadline(plan, root, network, None)
    }

    /// Like [`Launcher::start`], but the keeper kills the container at `deadline`, on the
    /// [`crate::keeper::time_since_boot`] clock, even if the daemon dies.
    ///
    /// # Errors
    /// As [`Launcher::start`], or if the deadline has passed or the keeper is too old to
    /// support deadlines.
    pub fn start_with_deadline(
        &self,
        plan: &Plan,
        root: RootfsMount,
        network: Option<PendingNetwork>,
        deadline: Option<Duration>,
    ) -> Result<StartedProcess, LaunchError> {
        if plan.id.len() > MAX_ID_BYTES {
            return Err(LaunchError::Malformed {
                step: "the plan".to_owned(),
                reason: "the id is too long".to_owned(),
            });
        }

        let HostResources {
            mut network,
            ports,
            dns_sockets,
            keys,
            services,
        } = self.prepare_host(plan, network)?;
        self.flush_stale_flows(rollback::container_addresses(&plan.host));

        let confined = self.confine_new(plan, network.as_ref());
        let started = confined.and_then(|()| self.send_to_keeper(plan, Some(&root), network.as_mut(), deadline));
        // If both failed, report the network setup error. It has the cause, whereas the start error only says
        // that the interface never became ready.
        let started = wait_for_network(network.as_mut(), plan).and(started);
        drop(network);
        drop(root);

        let started = match started {
            Ok(started) => started,
            Err(error) => {
                drop(ports);
                self.roll_back_host_steps(plan, plan.host.len());
                return Err(error);
            }
        };

        let endpoints = rollback::container_endpoints(&plan.host).cloned().collect();
        self.endpoints
            .set(&plan.id, NetnsOwner::Container(started.pid), endpoints);
        lock(&self.ports).insert(plan.id.clone(), ports);

        if let Some(keys) = &keys {
            self.hold(Some(&plan.id), HeldKind::Keys, keys.as_fd());
        }
        if let Some(dns_sockets) = dns_sockets {
            self.hold_dns(Some(&plan.id), &dns_sockets);
            lock(&self.dns_sockets).insert(plan.id.clone(), dns_sockets);
        }
        lock(&self.keys_sockets).extend(keys.map(|keys| (plan.id.clone(), keys)));
        if !services.is_empty() {
            lock(&self.services).insert(plan.id.clone(), services);
        }
        Ok(started)
    }

    /// Runs the launch plan's host-side setup steps. If a shared bridge or nftables table was deleted,
    /// recreates it and retries.
    fn prepare_host(&self, plan: &Plan, network: Option<PendingNetwork>) -> Result<HostResources, LaunchError> {
        for endpoint in rollback::container_endpoints(&plan.host) {
            self.ensure_restored(endpoint).map_err(|source| LaunchError::Host {
                step: format!("restoring the bridge {:?}", endpoint.bridge),
                source,
            })?;
        }

        let run_steps = |network| {
            let result = host::run_setup_steps(&plan.host, &self.published, network);
            result.inspect_err(|failed| self.roll_back_host_steps(plan, failed.started))
        };
        let result = match run_steps(network) {
            Err(failed) if failed.source.is_missing_interface_or_table() => {
                self.repair_networks();
                run_steps(None)
            }
            result => result,
        };
        result.map_err(|failed| LaunchError::Host {
            step: plan.host.get(failed.index).map(ToString::to_string).unwrap_or_default(),
            source: failed.source,
        })
    }

    /// Runs a process in a running container, as described by a plan from [`berth_plan::plan_exec`]. The
    /// process is identified by the plan's ID and dies with the container. Returns once the command is
    /// running.
    ///
    /// # Errors
    /// When a setup step fails (the error names it and the cause); [`ExecError::NotRunning`] if the container
    /// is not running.
    pub fn exec(&self, plan: &Plan) -> Result<StartedProcess, LaunchError> {
        check_id_length(&plan.id)?;
        self.send_to_keeper(plan, None, None, None)
    }

    fn roll_back_host_steps(&self, plan: &Plan, count: usize) {
        if let Err(error) = rollback::undo_host_setup(&plan.host[..count], &self.published) {
            tracing::error!(container = plan.id, %error, "cannot release host resources after a failed container start");
        }
    }

    /// Sends the launch plan to the keeper, which starts the process. Afterwards only the
    /// container holds its network and user namespaces open. A user namespace is sent only together with a
    /// network namespace.
    fn send_to_keeper(
        &self,
        plan: &Plan,
        root: Option<&RootfsMount>,
        mut network: Option<&mut PendingNetwork>,
        deadline: Option<Duration>,
    ) -> Result<StartedProcess, LaunchError> {
        let plan_file = plan_memfd(plan)?;
        let connection = self.connection()?;

        // Without a gate, the network must be ready before the start. Older keepers know no gates, and a stage that
        // re-executes itself cannot wait on one.
        let can_use_gate = connection.features.gates && !reexec::may_be_traced(plan);
        if !can_use_gate {
            wait_for_network(network.as_deref_mut(), plan)?;
        }

        // The keeper recognizes the descriptors by their order.
        let gate = network.as_deref().and_then(PendingNetwork::ready_pipe);
        let mut descriptors = Vec::from_iter(gate);
        descriptors.push(plan_file.as_fd());
        descriptors.extend(root.map(RootfsMount::as_fd));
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

        // Track the container before the request, because its exit may be reported right after the response.
        connection.track_container(&plan.id);
        let response = connection.request(ask, &descriptors);
        let failed = match response {
            Ok((Response::Started { pid, at }, _)) => {
                return Ok(StartedProcess {
                    pid: pid.cast_unsigned(),
                    started_at: time_from_unix_nanos(at),
                });
            }
            Ok((Response::Failed(failure), _)) => launch_error(plan, failure),
            Ok(_) => ExecError::Malformed.into(),
            Err(error) => {
                cancel_start(&connection, &plan.id);
                error.into()
            }
        };
        connection.untrack_container(&plan.id);
        Err(failed)
    }

    /// Extends or clears the kill deadline set by [`Launcher::start_with_deadline`]. An earlier deadline has no effect.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn extend_deadline(&self, id: &str, deadline: Option<Duration>) -> Result<(), ExecError> {
        let id = check_id_length(id)?;
        let connection = self.connection()?;
        if !connection.features.deadlines {
            return Ok(());
        }
        connection.send(KeeperCommand::Postpone { id, deadline })
    }

    /// Sends a signal to the container's main process.
    ///
    /// # Errors
    /// [`ExecError::NotRunning`] if the container is not running.
    pub fn signal(&self, id: &str, signal: i32) -> Result<(), ExecError> {
        let ask = KeeperCommand::Signal {
            id: check_id_length(id)?,
            signal,
        };
        let (response, _) = self.send_keeper_request(ask, &[])?;
        if response == Response::NotRunning {
            return Err(ExecError::NotRunning { id: id.to_owned() });
        }
        expect_done(&response)
    }

    /// Disconnects the clients attached to a container that is being removed.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn disconnect_clients(&self, id: &str, has_run: bool) -> Result<(), ExecError> {
        // Leave the clients connected if the keeper is an older release, which would discard
        // the output that they have not read yet.
        if has_run && self.keeper_lacks_backpressure.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.forget_container(id)
    }

    /// Discards a container's exit record. If the keeper does not know the container,
    /// disconnects the clients waiting for it.
    ///
    /// # Errors
    /// When the keeper cannot be reached.
    pub fn forget_container(&self, id: &str) -> Result<(), ExecError> {
        let (response, _) = self.send_keeper_request(
            KeeperCommand::Forget {
                id: check_id_length(id)?,
            },
            &[],
        )?;
        expect_done(&response)
    }

    /// Sets the size of a terminal, in characters.
    ///
    /// # Errors
    /// [`ExecError::NotRunning`], or [`ExecError::NoTerminal`] if the process has no TTY.
    pub fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<(), ExecError> {
        let ask = KeeperCommand::Resize {
            id: check_id_length(id)?,
            rows,
            columns,
        };
        let (response, _) = self.send_keeper_request(ask, &[])?;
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

    /// Attaches to a process's standard streams. If the process has not started yet, the attachment waits for it.
    ///
    /// # Errors
    /// [`ExecError::TooManyClients`] if the keeper has reached its limit of attached clients.
    pub fn attach(&self, id: &str, attach: AttachStreams) -> Result<AttachedSocket, ExecError> {
        let AttachStreams {
            stdin,
            stdout,
            stderr,
            raw,
        } = attach;
        let ask = KeeperCommand::Attach {
            id: check_id_length(id)?,
            stdin,
            stdout,
            stderr,
            raw,
            patient: true,
        };
        match self.send_keeper_request(ask, &[])? {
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

    /// Releases a container's host resources, even after a partial setup, and kills any remaining processes.
    ///
    /// # Errors
    /// The first cleanup step that failed; the other steps still run.
    pub fn cleanup(&self, plan: &Plan) -> Result<(), ExecError> {
        self.endpoints.remove(&plan.id);
        drop(lock(&self.ports).remove(&plan.id));
        let undone = rollback::undo_host_setup(&plan.host, &self.published);
        self.released_addresses
            .add(rollback::container_addresses(&plan.host), Instant::now());
        undone
    }

    /// The fast part of [`Launcher::cleanup`]: everything except the network, which the kernel destroys
    /// shortly after the last process exits. Must be followed by [`Launcher::finish_network_teardown`].
    ///
    /// # Errors
    /// The first cleanup step that failed; the other steps still run.
    pub fn release_ports_and_cgroups(&self, plan: &Plan) -> Result<(), ExecError> {
        self.endpoints.remove(&plan.id);
        drop(lock(&self.ports).remove(&plan.id));
        rollback::release_ports_and_cgroups(&plan.host, &self.published)
    }

    /// Waits until an exited container's interfaces are gone, so that its addresses can be reused.
    ///
    /// # Errors
    /// When an interface cannot be deleted.
    pub fn finish_network_teardown(&self, plan: &Plan) -> Result<(), ExecError> {
        let disconnected = rollback::finish_network_teardown(&plan.host);
        self.released_addresses
            .add(rollback::container_addresses(&plan.host), Instant::now());
        disconnected
    }

    /// Disconnects from the keeper. With `keep`, containers keep running and the next
    /// launcher for this run directory adopts them. Otherwise they are killed and the keeper exits.
    ///
    /// # Errors
    /// When the keeper does not exit.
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

    /// Whether an HTTPS proxy was started and not removed.
    pub fn has_proxy(&self) -> bool {
        crate::https::has_socket(&self.config.run_dir)
    }

    /// Undoes [`Launcher::open`]: stops the keeper and the HTTPS proxy, and removes the bridge,
    /// nftables tables and cgroups.
    ///
    /// # Errors
    /// The first removal that failed; the others are still attempted.
    pub fn teardown(&self) -> Result<(), ExecError> {
        let mut proxy = Supervisor::new(HttpsConfig {
            bridge: self.config.bridge.name.clone(),
            run_dir: self.config.run_dir.clone(),
            executable: self.config.executable.clone(),
            cgroup_parent: self.config.cgroup_parent.clone(),
        });
        let ended = proxy.remove().and(self.shutdown(false));
        lock(&self.ports).clear();
        let networks = std::mem::take(&mut *lock(&self.networks));
        self.published.clear();
        let table = nft::remove_table(&self.config.table).map_err(ExecError::from);
        let firewall = firewall::remove_rules(&self.config.table).map_err(ExecError::from);
        let cluster = lock(&self.cluster)
            .release(&self.config.bridge)
            .map_err(ExecError::from);
        ended
            .and(table)
            .and(cluster)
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

/// Kills and discards a container whose start request got no response, since it may start all the same.
fn cancel_start(connection: &Connection, id: &str) {
    let killed = connection.send(KeeperCommand::Signal {
        id: id.to_owned(),
        signal: SIGKILL,
    });
    let forgotten = killed.and_then(|()| connection.send(KeeperCommand::Forget { id: id.to_owned() }));
    if let Err(error) = forgotten {
        tracing::debug!(container = id, %error, "cannot cancel a container start");
    }
}

/// Waits until the container's network interface is attached.
fn wait_for_network(network: Option<&mut PendingNetwork>, plan: &Plan) -> Result<(), LaunchError> {
    network.map_or(Ok(()), PendingNetwork::finish).map_err(|error| {
        let step = plan
            .host
            .iter()
            .find(|step| host::step_network_endpoint(step).is_some());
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

/// Rejects container IDs that are too long for messages to the keeper.
fn check_id_length(id: &str) -> Result<String, ExecError> {
    if id.len() > MAX_ID_BYTES {
        return Err(ExecError::NotRunning { id: id.to_owned() });
    }
    Ok(id.to_owned())
}

fn to_adopted_container(state: ContainerRecord) -> AdoptedContainer {
    AdoptedContainer {
        id: state.id,
        pid: state.pid.cast_unsigned(),
        started_at: time_from_unix_nanos(state.started_at),
        exit: state.exit.map(exit_from_record),
        parent_container: state.inside,
    }
}

fn exit_from_record(ended: ExitRecord) -> ContainerExit {
    ContainerExit {
        code: ended.code,
        signal: ended.signal,
        oom_killed: ended.oom_killed,
        finished_at: time_from_unix_nanos(ended.at),
    }
}

/// Serialises a launch plan into a sealed memfd, because it can be too large for a socket message.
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
        fn assert_send_sync<T: Send + Sync + std::fmt::Debug>() {}
        assert_send_sync::<Launcher>();
    }
}
