//! Slow or host-modifying operations. Each runs outside the event loop and reports back to it.

pub(crate) mod backups;
mod cleanup;
pub(crate) mod cluster_network;
mod data_check;
mod deadlines;
mod disk;
mod drain;
mod exec;
mod freeze;
mod image_mounts;
mod images;
mod interpreter;
mod keys;
mod kill_timeout;
mod launch;
mod layers;
mod memory_kills;
pub(crate) mod mount_sources;
mod mounts;
mod networks;
pub(crate) mod orphans;
mod overlays;
mod ports;
mod probe;
mod registration_wait;
mod resources;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use berth_exec::{AttachStreams, ContainerExit, ExecError, Launcher, UserRemap};
use berth_futures::{boxed, boxed_fn};
use berth_images::ImageStore;
use berth_plan::{HostFeatures, Network, PlanError, ResolveContext, Spec};
use berth_wire::docker::{ContainerConfig, CreateRequest, HostConfig, ImageConfig};
use berth_wire::message::Message;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, watch};

use crate::host::attached::AttachedStdio;
use crate::host::directories::{ContainerPaths, Directories};
use crate::host::dns::Resolvers;
use crate::host::freezes::Freezes;
use crate::host::keys_sockets::KeysSockets;
use crate::host::logs::{KeptLogs, LogTarget, forward_log};
use crate::host::memory_kills::MemoryKills;
use crate::host::meter::Meter;
use crate::host::relays::PortProxies;
use crate::host::rootfs_locks::RootfsLocks;
use crate::host::roots::RootfsMounts;
use crate::host::service_links::ServiceLinks;
use crate::host::start_priority::StartTracker;
use crate::host::volumes::Volumes;
use crate::model::clock;
use crate::model::container::{Container, RunState};
use crate::model::error::Failure;
use crate::model::inputs::{Input, ProcessExit, Reply};
use crate::model::lifecycle::Outcome;
use crate::model::log_defaults::LogDefaults;
use crate::model::merge;
use crate::model::start_gate::ClusterHooks;

use cluster_network::ClusterHost;
pub(crate) use mounts::InitProgram;
pub(crate) use networks::NameServers;
pub(crate) use networks::host_network_config;
pub(crate) use ports::PortAllocator;
pub(crate) use probe::DueProbe;

/// How long container state changes may stay unsaved, so that they can be written to disk together with a
/// later API request's changes.
const RECORD_FLUSH_DELAY: Duration = Duration::from_millis(100);

/// How long a restarting container stays registered for service discovery.
const RESTART_REGISTRATION_GRACE: Duration = Duration::from_secs(1);

/// Signal 0 only checks that the process exists.
const EXISTENCE_CHECK_SIGNAL: i32 = 0;

/// Performs the engine's side effects on the host, such as starting containers and creating networks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Actions {
    pub(crate) shared: Arc<SharedHostState>,
}

/// State shared by all clones of `Actions`.
#[derive(Debug)]
pub(crate) struct SharedHostState {
    pub(crate) launcher: Launcher,
    pub(crate) cluster: ClusterHost,
    /// The cluster's hooks, which can delay or forbid a container's start. `None` for an engine that runs on its own.
    pub(crate) gate: Option<Arc<dyn ClusterHooks>>,
    /// IDs of containers started with a fencing deadline, at which they are killed unless the host renews its
    /// cluster lease.
    pub(crate) with_deadline: Mutex<BTreeSet<String>>,
    pub(crate) images: ImageStore,
    /// The user namespace for containers with remapped users.
    pub(crate) users: Option<UserRemap>,
    pub(crate) volumes: Volumes,
    pub(crate) freezes: Freezes,
    pub(crate) rootfs_locks: RootfsLocks,
    pub(crate) roots: RootfsMounts,
    pub(crate) starts: Arc<StartTracker>,
    pub(crate) init: InitProgram,
    pub(crate) facts: Arc<HostFeatures>,
    pub(crate) resolvers: Resolvers,
    pub(crate) port_proxies: PortProxies,
    pub(crate) service_links: ServiceLinks,
    pub(crate) keys: KeysSockets,
    pub(crate) ports: PortAllocator,
    pub(crate) runtime: Runtime,
    pub(crate) inputs: mpsc::WeakSender<Input>,
    pub(crate) directories: Directories,
    pub(crate) bridge: String,
    /// The default bridge's IP address, at which containers reach the host.
    pub(crate) host: Ipv4Addr,
    pub(crate) cgroup_parent: String,
    /// Default MTU of networks, in bytes.
    pub(crate) mtu: Option<u32>,
    pub(crate) logs: LogDefaults,
    pub(crate) kept_logs: Arc<KeptLogs>,
    pub(crate) memory_kills: MemoryKills,
    pub(crate) meter: Meter,
    /// Set by the recovery at the engine's start.
    pub(crate) orphans: OnceLock<Vec<orphans::Orphan>>,
}

/// Docker's warning when the host does not support block I/O weight.
pub(crate) const IO_WEIGHT_UNSUPPORTED_WARNING: &str =
    "Your kernel does not support Block I/O weight or the cgroup is not mounted. Weight discarded.";

/// Docker's warning for a kernel memory limit, which kernels no longer support.
pub(crate) const KERNEL_MEMORY_DEPRECATED_WARNING: &str =
    "Specifying a kernel memory limit is deprecated and will be removed in a future release.";

impl SharedHostState {
    /// See [`LogDefaults::warning`].
    pub(crate) fn log_warning(&self) -> Option<Message> {
        let cluster = self.gate.as_ref().and_then(|gate| gate.log_options());
        let is_in_cluster = cluster.is_some();
        self.logs.warning(&cluster.unwrap_or_default(), is_in_cluster)
    }

    /// The host's capabilities, with a fresh list of the loaded AppArmor profiles.
    pub(crate) fn current_host_info(&self) -> Cow<'_, HostFeatures> {
        match &self.facts.apparmor {
            None => Cow::Borrowed(&*self.facts),
            Some(_) => Cow::Owned(HostFeatures {
                apparmor: berth_exec::detect_apparmor(),
                ..(*self.facts).clone()
            }),
        }
    }
}

/// A validated create request, merged with the image's configuration.
#[derive(Debug)]
pub(crate) struct ResolvedRequest {
    pub(crate) spec: Spec,
    pub(crate) config: ContainerConfig,
    pub(crate) host_config: HostConfig,
    pub(crate) warnings: Vec<String>,
}

impl Actions {
    /// Validates and resolves a create request. Pure and fast, so the event loop calls it directly.
    pub(crate) fn resolve_create_request(
        &self,
        request: &CreateRequest,
        image: &ImageConfig,
        id: &str,
        name: &str,
        given: &ResolveContext,
    ) -> Result<ResolvedRequest, PlanError> {
        let facts = self.shared.current_host_info();
        let image = &*merge::inheritable(request, image);

        // Only the spec gets the built-in rotation, so that `docker inspect` does not show it.
        let cluster_log_options = self.shared.gate.as_ref().and_then(|gate| gate.log_options());
        let log = self.shared.logs.inherit(
            &request.host_config.log_config,
            &cluster_log_options.unwrap_or_default(),
        );
        let mut limited = request.clone();
        limited.host_config.log_config = self.shared.logs.limit(log.clone());
        let spec = berth_plan::resolve_with_context(&limited, image, id, name, &facts, given)?;

        let mut config = merge::merge_config(request, image, id);
        if config.hostname.is_empty() {
            config.hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        }
        let mut host_config = merge::host_config_with_defaults(request);
        host_config.log_config = log;

        let mut warnings = Vec::new();
        if spec.network == Network::Host && !host_config.port_bindings.is_empty() {
            warnings.push("Published ports are discarded when using host network mode".to_owned());
        }
        if host_config.kernel_memory != 0 {
            warnings.push(KERNEL_MEMORY_DEPRECATED_WARNING.to_owned());
        }
        if host_config.oom_kill_disable == Some(true) && host_config.memory == 0 {
            warnings.push("OOM killer is disabled for the container, but no memory limit is set, this can result in the system running out of resources.".to_owned());
        }
        if host_config.blkio_weight != 0 && facts.io_weight.is_none() {
            host_config.blkio_weight = 0;
            warnings.push(IO_WEIGHT_UNSUPPORTED_WARNING.to_owned());
        }

        let unknown = berth_plan::unknown_syscalls(&spec, &facts);
        if !unknown.is_empty() {
            let names = unknown.join(", ");
            warnings.push(format!(
                "the seccomp profile forbids unknown system calls, so it has no effect on them: {names}"
            ));
        }

        Ok(ResolvedRequest {
            spec,
            config,
            host_config,
            warnings,
        })
    }

    /// Whether the container's network mode needs an IP address on a bridge network.
    pub(crate) fn needs_bridge_address(&self, spec: &Spec) -> bool {
        match spec.network {
            Network::Bridge => true,
            Network::None | Network::Host | Network::Joined => false,
        }
    }

    /// Host paths of a container's files.
    pub(crate) fn paths(&self, id: &str) -> ContainerPaths {
        let directory = self.container_dir(id);
        let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
        ContainerPaths {
            log: path(&format!("{id}-json.log")),
            hosts: path("hosts"),
            hostname: path("hostname"),
            resolv_conf: path("resolv.conf"),
            upper: path("upper"),
            work: path("work"),
        }
    }

    pub(crate) fn container_dir(&self, id: &str) -> PathBuf {
        self.shared.directories.path_of(id)
    }

    /// Sends a signal, then completes `reply` if there is one.
    pub(crate) fn signal(&self, id: &str, signal: i32, reply: Option<Reply<Outcome>>) {
        let shared = Arc::clone(&self.shared);
        let id = id.to_owned();
        self.shared.runtime.spawn_blocking(boxed_fn(move || {
            shared.freezes.interrupt(&id);
            let sent = shared.launcher.signal(&id, signal);
            match (reply, sent) {
                (Some(reply), sent) => drop(reply.send(sent.map(|()| Outcome::Done).map_err(Failure::from))),
                (None, Ok(())) => {}
                // A failed signal is harmless here: the process may have just exited, which is reported separately.
                (None, Err(error)) => tracing::debug!(container = id, signal, %error, "signal was not sent"),
            }
        }));
    }

    /// Starts a timer that tells the event loop to restart the container (`RestartDue`).
    pub(crate) fn schedule_restart(&self, id: &str, number: u64, milliseconds: u64) {
        let inputs = self.shared.inputs.clone();
        let id = id.to_owned();
        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            send_to_event_loop(&inputs, Input::RestartDue { id, number }).await;
        }));
    }

    /// Starts a timer that notifies the event loop (`ReturnOverdue`) when a restarting container may no
    /// longer stay registered for service discovery.
    pub(crate) fn schedule_deregistration(&self, id: &str, exits: u64) {
        let inputs = self.shared.inputs.clone();
        let id = id.to_owned();
        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(RESTART_REGISTRATION_GRACE).await;
            send_to_event_loop(&inputs, Input::ReturnOverdue { id, exits }).await;
        }));
    }

    /// Starts a timer that tells the event loop to save pending container state (`RecordsDue`).
    pub(crate) fn schedule_record_flush(&self) {
        let inputs = self.shared.inputs.clone();
        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(RECORD_FLUSH_DELAY).await;
            send_to_event_loop(&inputs, Input::RecordsDue).await;
        }));
    }

    /// Starts a timer that notifies the event loop (`GraceOver`) when the container's stop timeout expires.
    pub(crate) fn schedule_stop_timeout(&self, id: &str, number: u64, seconds: u64) {
        let inputs = self.shared.inputs.clone();
        let id = id.to_owned();
        let shared = Arc::downgrade(&self.shared);
        let grace = Duration::from_secs(seconds);

        self.shared.runtime.spawn(boxed(async move {
            tokio::time::sleep(grace).await;

            // The container gets back the time that a backup has taken from its shutdown.
            let lost = shared
                .upgrade()
                .map_or(Duration::ZERO, |shared| shared.freezes.frozen_within(&id, grace));
            if !lost.is_zero() {
                if let Some(shared) = shared.upgrade() {
                    shared.freezes.interrupt(&id);
                }
                tokio::time::sleep(lost).await;
            }

            send_to_event_loop(&inputs, Input::GraceOver { id, number }).await;
        }));
    }

    /// A live connection to the container's input and output.
    pub(crate) async fn attach(&self, id: &str, attach: AttachStreams) -> Result<AttachedStdio, Failure> {
        let shared = Arc::clone(&self.shared);
        let id = id.to_owned();
        let attached = self.run_blocking(move || shared.launcher.attach(&id, attach));
        Ok(AttachedStdio::new(attached.await??)?)
    }

    /// Tells the keeper to discard a process's exit status, now or when it exits.
    pub(crate) fn discard_exit_status(&self, id: &str) {
        let shared = Arc::clone(&self.shared);
        let id = id.to_owned();
        self.shared.runtime.spawn_blocking(boxed_fn(move || {
            if let Err(error) = shared.launcher.forget_container(&id) {
                tracing::debug!(id, %error, "cannot drop the process from the keeper");
            }
        }));
    }

    /// Sets the size of the terminal of a container or an exec.
    pub(crate) async fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<(), Failure> {
        let shared = Arc::clone(&self.shared);
        let id = id.to_owned();
        let resized = self.run_blocking(move || shared.launcher.resize(&id, rows, columns));
        Ok(resized.await??)
    }

    /// Checks that the keeper still has the container's process. Call it after a lookup by
    /// PID to rule out PID reuse, since the exit event may not have arrived yet.
    pub(crate) fn check_running(&self, id: &str) -> Result<(), ExecError> {
        self.shared.launcher.signal(id, EXISTENCE_CHECK_SIGNAL)
    }

    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.shared
            .runtime
            .spawn_blocking(boxed_fn(work))
            .await
            .map_err(|_| Failure::Stopping)
    }

    fn spawn(&self, work: impl FnOnce(&Self) -> Input + Send + 'static) {
        let actions = self.clone();
        self.shared.runtime.spawn_blocking(boxed_fn(move || {
            let input = work(&actions);
            actions.notify_event_loop_blocking(input);
        }));
    }

    /// Sends a message to the engine's event loop from a blocking thread.
    fn notify_event_loop_blocking(&self, input: Input) {
        if let Some(inputs) = self.shared.inputs.upgrade() {
            // The send fails only if the event loop has stopped.
            drop(inputs.blocking_send(input));
        }
    }
}

pub(super) async fn send_to_event_loop(inputs: &mpsc::WeakSender<Input>, input: Input) {
    if let Some(inputs) = inputs.upgrade() {
        drop(inputs.send(input).await);
    }
}

impl Actions {
    pub(crate) fn start_log_forwarding(&self, container: &Arc<Container>, run: watch::Receiver<RunState>) {
        if LogTarget::for_container(container).is_some() {
            let log = self.paths(&container.id).log.into();
            self.shared
                .runtime
                .spawn(boxed(forward_log(Arc::clone(container), log, run)));
        }
    }
}

/// Converts an exit status reported by the keeper to the stored form.
pub(crate) fn convert_exit_status(exit: &ContainerExit) -> ProcessExit {
    ProcessExit {
        code: i64::from(exit.code),
        oom_killed: exit.oom_killed,
        finished_at: clock::unix_nanos(exit.finished_at),
    }
}
