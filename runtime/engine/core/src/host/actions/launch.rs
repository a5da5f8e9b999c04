//! Starts a container: mounts the rootfs, assigns ports and addresses, builds the launch plan and passes it
//! to the keeper.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;

use berth_dns_protocol::{resolv_conf, resolv_conf_with_server};
use berth_exec::{AccountFiles, ExecError, FileType, LaunchError, PendingNetwork, RootfsMount, UserRemap};
use berth_futures::boxed_fn;
use berth_images::{ContainerLayers, IdMapping, ImageError};
use berth_plan::{Network, Plan, PlanError, PublishedPort, StartResources};
use berth_wire::failure::chain;
use berth_wire::message;
use berth_wire::message::Fragment;

use super::Actions;
use super::image_mounts::AttachedImages;
use super::ports::PortAllocation;
use crate::host::logs::LogTarget;
use crate::model::build::BUILD_CONTAINER_LABEL;
use crate::model::clock;
use crate::model::container::{Container, NetworkState, PortMapping};
use crate::model::endpoints::to_published_ports;
use crate::model::error::{Failure, LaunchFailure, LaunchFailureKind};
use crate::model::inputs::{Input, LaunchedContainer, PersistedLaunch};

const ETC_HOSTS_PATH: &str = "/etc/hosts";

/// The wildcard bind addresses, `0.0.0.0` and `::`.
const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
const ANY_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

impl Actions {
    /// Starts the container, then sends `Launched`. External access to its files is locked until then.
    pub(crate) fn launch(&self, container: &Arc<Container>) {
        let actions = self.clone();
        let container = Arc::clone(container);
        self.shared.runtime.spawn_blocking(boxed_fn(move || {
            let shared = &actions.shared;
            let rootfs_lock = shared
                .runtime
                .block_on(shared.rootfs_locks.lock_exclusive(&container.id));
            let (result, recorded) = match actions.launch_blocking(&actions.redirect_binds(&container)) {
                Ok((launched, recorded)) => (Ok(launched), Some(recorded)),
                Err(failure) => (Err(failure), None),
            };
            if result.is_err() {
                shared.volumes.release(&container.id);
            }

            let input = Input::Launched {
                id: container.id.clone(),
                result,
            };
            actions.notify_event_loop_blocking(input);

            if let Some((container, networks)) = recorded
                && let Err(error) = shared.directories.write_record_backup(&container, &networks)
            {
                tracing::debug!(container = container.id, %error, "cannot back up the container record");
            }
            drop(rootfs_lock);
        }));
    }

    /// Runs all steps of a start. Returns the running process, and the record that was saved before it started.
    fn launch_blocking(&self, container: &Container) -> Result<(LaunchedContainer, PersistedLaunch), LaunchFailure> {
        let shared = &self.shared;
        let _no_volume_freezes = self.exclude_freezes(container);
        let deadline = self.check_start_allowed(&container.id)?;
        let _start_in_progress = shared.starts.begin();
        let directory = self.container_dir(&container.id);

        if let Some(target) = LogTarget::for_container(container) {
            target.check().map_err(|reason| LaunchFailure {
                message: message!("failed to initialize logging driver: {reason}"),
                kind: LaunchFailureKind::Host,
            })?;
        }

        let network = self.begin_netns_creation(container);
        let layers = shared
            .images
            .container_layers(&container.image_id, &directory)
            .map_err(failure_from_image_error)?;
        let root = self.mount_layers(container, layers).map_err(failure_from_host_error)?;
        let root_handle = if is_volatile(container) {
            None
        } else {
            Some(root.try_clone().map_err(failure_from_host_error)?)
        };
        let accounts = root.account_files().map_err(failure_from_host_error)?;

        let mut allocation = self.begin_port_allocation();
        let ports = choose_ports(container, shared.facts.ipv6, &mut allocation)?;
        self.prepare_mounts(container, &root)?;
        let images = self.attach_images(container)?;

        let resources = self.gather_start_resources(container, directory, accounts, &ports, &images)?;
        let facts = shared.current_host_info();
        let plan = berth_plan::plan(&container.spec, &facts, &resources).map_err(failure_from_plan_error)?;
        let recorded = self.persist_launch_plan(&container.id, &plan, ports.clone())?;

        // Keep a handle to the rootfs mount before starting the container, since it may exit immediately.
        if let Some(root_handle) = root_handle {
            shared.roots.keep_open(&container.id, root_handle);
        }
        let started = shared.launcher.start_with_deadline(&plan, root, network, deadline);
        drop(images);
        let started = started.map_err(|error| {
            shared.roots.close(&container.id);
            self.explain_start_failure(error, container, &plan)
        })?;
        // The container now holds its host ports, so release the port allocator's temporary claim on them.
        drop(allocation);

        if resources.resolver {
            self.serve_dns(&container.id);
        } else if container.spec.network == Network::Bridge {
            self.note_resolv_conf(container, &resources.resolv_conf);
        }
        if let Some(listener) = shared.launcher.take_keys_socket(&container.id) {
            shared.keys.serve(
                container,
                &self.container_dir(&container.id),
                listener,
                Some(started.pid.into()),
            );
        }

        let services = shared.launcher.take_service_sockets(&container.id);
        shared
            .service_links
            .serve(&container.id, services, shared.port_proxies.connection_limits());
        self.start_port_proxies(container, &ports);

        let launched = LaunchedContainer {
            pid: i64::from(started.pid),
            started_at: clock::unix_nanos(started.started_at),
        };
        Ok((launched, recorded))
    }

    /// Starts a host port allocation. Ports in a large published range count as taken even though `bind` would succeed.
    pub(super) fn begin_port_allocation(&self) -> PortAllocation {
        let shared = Arc::clone(&self.shared);
        let is_taken =
            move |protocol: &str, address, port| shared.launcher.is_in_published_range(protocol, address, port);
        self.shared.ports.begin(is_taken)
    }

    /// Starts creating the container's network namespace, if it needs one. This comes first because it is the
    /// slowest step and has no dependencies.
    fn begin_netns_creation(&self, container: &Container) -> Option<PendingNetwork> {
        let state = container.run.place.iter();
        let endpoint = state.flat_map(NetworkState::endpoints).next().cloned();
        let needs_namespace = matches!(container.spec.network, Network::Bridge | Network::None);
        let users = self.user_namespace_of(container).map(UserRemap::id_map);
        needs_namespace.then(|| PendingNetwork::start(endpoint, users))
    }

    /// Mounts a container's rootfs, ID-mapped if it has a user namespace.
    pub(crate) fn mount_layers(
        &self,
        container: &Container,
        layers: ContainerLayers,
    ) -> Result<RootfsMount, ExecError> {
        self.mount_overlay(container, layers, is_volatile(container))
    }

    fn mount_overlay(
        &self,
        container: &Container,
        layers: ContainerLayers,
        volatile: bool,
    ) -> Result<RootfsMount, ExecError> {
        self.shared.roots.close(&container.id);
        if container.run.started_at == 0 {
            berth_exec::clear_volatile_marker(&layers.work)?;
        }
        self.mount_for(container, layers, volatile)
    }

    /// Mounts any layers with the container's SELinux label and ID mapping.
    pub(super) fn mount_for(
        &self,
        container: &Container,
        layers: ContainerLayers,
        volatile: bool,
    ) -> Result<RootfsMount, ExecError> {
        let layers = berth_exec::RootLayers {
            lower: layers.lower,
            upper: layers.upper,
            work: layers.work,
            volatile,
            label: berth_plan::mount_label(&container.spec, &self.shared.facts).map(ToOwned::to_owned),
        };
        match self.user_namespace_of(container) {
            Some(users) => RootfsMount::mount_idmapped(&layers, users),
            None => RootfsMount::mount(&layers),
        }
    }

    /// Mounts the rootfs of a stopped container.
    pub(crate) fn mount_root(&self, container: &Container) -> Result<RootfsMount, Failure> {
        let directory = self.container_dir(&container.id);
        let layers = self.shared.images.container_layers(&container.image_id, &directory)?;
        Ok(self.mount_layers(container, layers)?)
    }

    /// Creates a new container's working directory, so that files can be copied there before it starts. No
    /// fsync is needed: a start creates it too.
    ///
    /// # Errors
    /// [`Failure::Launch`] if the path exists and is not a directory.
    pub(crate) async fn create_working_dir(&self, container: Arc<Container>) -> Result<(), Failure> {
        let path = &container.spec.working_dir;
        let is_mounted = container
            .spec
            .mounts
            .iter()
            .any(|mount| path.starts_with(&mount.target));
        if is_mounted {
            return Ok(());
        }

        let rootfs_lock = self.shared.rootfs_locks.lock_exclusive(&container.id).await;
        let actions = self.clone();
        let result = self.run_blocking(move || {
            let directory = actions.container_dir(&container.id);
            let images = &actions.shared.images;
            let layers = images.container_layers(&container.image_id, &directory)?;
            let is_volatile = true;
            // Dropping `root` unmounts it, at the end of this closure and so before the lock is released.
            let root = actions.mount_overlay(&container, layers, is_volatile)?;

            let path = &container.spec.working_dir;
            let follow_symlink = true;
            match root.metadata(path, follow_symlink)? {
                None => {
                    let users = actions.user_namespace_of(&container);
                    let owner = users.map_or((0, 0), |users| users.id_map().root_host_ids());
                    root.create_dir_all(path, owner)?;
                    Ok(())
                }
                Some(metadata) if metadata.kind() == FileType::Directory => Ok(()),
                Some(_) => {
                    let reason = LaunchError::NotADirectory(path.clone());
                    Err(Failure::Launch(launch_failure(reason)))
                }
            }
        });
        let result = result.await?;
        drop(rootfs_lock);
        result
    }

    /// The container's user namespace, if its users are remapped.
    pub(crate) fn user_namespace_of(&self, container: &Container) -> Option<&UserRemap> {
        let users = self.shared.users.as_ref();
        users.filter(|_| !container.spec.host_users)
    }

    /// The container's remapped UID and GID ranges, for file ownership on disk.
    pub(crate) fn id_mapping_of(&self, container: &Container) -> Option<IdMapping> {
        let map = self.user_namespace_of(container)?.id_map();
        Some(IdMapping {
            first_user: map.users.first,
            users: map.users.count,
            first_group: map.groups.first,
            groups: map.groups.count,
        })
    }

    /// Saves the host changes that this launch will make, so that they can be undone later, and waits for the write.
    fn persist_launch_plan(
        &self,
        id: &str,
        plan: &Plan,
        ports: Vec<PortMapping>,
    ) -> Result<PersistedLaunch, LaunchFailure> {
        let stopping = || LaunchFailure {
            message: message!("the engine is shutting down"),
            kind: LaunchFailureKind::Host,
        };
        let (recorded, done) = std::sync::mpsc::sync_channel(1);
        let input = Input::Planned {
            id: id.to_owned(),
            plan: Box::new(plan.with_host_steps_only()),
            ports,
            recorded,
        };
        let inputs = self.shared.inputs.upgrade().ok_or_else(stopping)?;
        inputs.blocking_send(input).map_err(|_| stopping())?;
        drop(inputs);
        let recorded = done.recv().map_err(|_| stopping())?;
        recorded.map_err(|error| LaunchFailure {
            message: Failure::from(error).to_message(),
            kind: LaunchFailureKind::Host,
        })
    }

    /// Gathers what the launch plan needs besides the spec: devices, endpoints, ports and the contents of host files.
    fn gather_start_resources(
        &self,
        container: &Container,
        container_dir: PathBuf,
        accounts: AccountFiles,
        ports: &[PortMapping],
        images: &AttachedImages,
    ) -> Result<StartResources, LaunchFailure> {
        let shared = &self.shared;
        let devices = if container.spec.privileged {
            privileged_devices(&container.spec.devices)
        } else {
            berth_exec::find_devices(&container.spec.devices)
        };
        let devices = devices.map_err(failure_from_host_error)?;

        let state = container.run.place.as_ref();
        let mut endpoints = state.into_iter().flat_map(NetworkState::endpoints).cloned();
        let has_named_network =
            state.is_some_and(|state| state.addresses().any(|address| !address.is_default_bridge()));
        let is_only_on_default_bridge = !has_named_network && state.is_some_and(|state| state.endpoint.is_some());

        Ok(StartResources {
            container_dir,
            passwd: accounts.passwd,
            group: accounts.group,
            network: endpoints.next(),
            more_networks: endpoints.collect(),
            resolver: has_named_network,
            keys: shared.keys.address_for(container),
            links: state.map(|state| state.links.clone()).unwrap_or_default(),
            services: state.map(|state| state.services.clone()).unwrap_or_default(),
            link_env: state.map(|state| state.link_env.clone()).unwrap_or_default(),
            host: shared.host,
            resolv_conf: match shared.resolvers.bridge_resolver() {
                Some(server) if is_only_on_default_bridge => resolv_conf_with_server(server),
                Some(_) | None => resolv_conf(container.spec.network == Network::Host),
            },
            hosts: match container.spec.network {
                Network::Host => std::fs::read_to_string(ETC_HOSTS_PATH).unwrap_or_default(),
                Network::Bridge | Network::None | Network::Joined => String::new(),
            },
            cgroup_parent: self.shared.cgroup_parent.clone(),
            ports: to_published_ports(ports),
            devices,
            joined_dir: container.spec.network_of.as_ref().map(|id| self.container_dir(id)),
            volumes_dir: shared.volumes.root().to_owned(),
            init_dir: shared.init.directory().to_owned(),
            image_sources: images.sources.clone(),
        })
    }
}

/// Whether the container's files need not survive a host crash: it is auto-removed, or is a build step whose
/// layer is synced separately.
fn is_volatile(container: &Container) -> bool {
    container.host_config.auto_remove || container.config.labels.contains_key(BUILD_CONTAINER_LABEL)
}

/// Picks a free host port for each published port that does not specify one. The ports are reserved later in
/// the container start, which fails if one has been taken by then.
///
/// No ports are published for a container without an externally routed network endpoint.
pub(super) fn choose_ports(
    container: &Container,
    host_has_ipv6: bool,
    allocation: &mut PortAllocation,
) -> Result<Vec<PortMapping>, LaunchFailure> {
    let Some(primary) = container.run.place.as_ref().and_then(|state| state.endpoint.as_ref()) else {
        return Ok(Vec::new());
    };
    let Some(endpoint) = primary.endpoint.as_ref().filter(|endpoint| endpoint.routed) else {
        return Ok(Vec::new());
    };
    let default_ip = primary.host_ip.map(IpAddr::V4);
    let has_ipv6 = endpoint.ipv6.is_some();

    let requested = &container.spec.published;
    let mut ports: Vec<PortMapping> = Vec::new();
    for (index, port) in requested.iter().enumerate() {
        let Some(host_ip) = host_address(requested, index, default_ip, has_ipv6)? else {
            continue;
        };
        let protocol = port.protocol.to_string();

        // A wildcard port has the same number for IPv4 and IPv6, and is IPv4-only on a host without IPv6.
        let ipv4_port = ports.last().filter(|previous| {
            let key = (previous.container_port, &previous.protocol);
            port.host_ip == ANY_IPV6 && previous.host_ip == ANY_IPV4 && key == (port.container_port, &protocol)
        });
        if ipv4_port.is_some() && !host_has_ipv6 {
            continue;
        }

        let is_dynamic = port.host_port == 0 || port.last_port > 0;
        let host_port = match ipv4_port {
            _ if !is_dynamic => port.host_port,
            Some(ipv4_port) => ipv4_port.host_port,
            None => allocation
                .pick_free_port(&protocol, host_ip, port.host_port..=port.last_port)
                .map_err(|error| LaunchFailure {
                    message: format!("no free port for {}/{protocol}: {error}", port.container_port).into(),
                    kind: LaunchFailureKind::Host,
                })?,
        };

        ports.push(PortMapping {
            container_port: port.container_port,
            protocol,
            host_ip,
            host_port,
            more: port.more,
        });
    }
    Ok(ports)
}

/// The host IP on which to publish port `requested[index]`; `None` if it is an IPv6 binding to skip.
/// `default_ip` is the network's default bind address, and `has_ipv6` is true if the container has an IPv6
/// address.
fn host_address(
    requested: &[PublishedPort],
    index: usize,
    default_ip: Option<IpAddr>,
    has_ipv6: bool,
) -> Result<Option<IpAddr>, LaunchFailure> {
    let port = &requested[index];
    let previous = index.checked_sub(1).map(|previous| &requested[previous]);
    let is_unreachable = port.more > 0 && port.host_ip.is_ipv6() && !has_ipv6;
    let is_ipv6_half = previous.is_some_and(|previous| is_dual_stack_pair(previous, port));
    if is_ipv6_half && (default_ip.is_some() || is_unreachable) {
        return Ok(None);
    }

    if is_unreachable {
        let message = format!(
            "more than 4096 ports of [{}] require a container with an IPv6 address",
            port.host_ip
        );
        let kind = LaunchFailureKind::BadRequest;
        return Err(LaunchFailure {
            message: message.into(),
            kind,
        });
    }

    let is_wildcard = requested
        .get(index + 1)
        .is_some_and(|next| is_dual_stack_pair(port, next));
    Ok(Some(default_ip.filter(|_| is_wildcard).unwrap_or(port.host_ip)))
}

/// Whether these are the IPv4 and IPv6 wildcard entries of the same port.
fn is_dual_stack_pair(ipv4: &PublishedPort, ipv6: &PublishedPort) -> bool {
    let port = |port: &PublishedPort| (port.container_port, port.protocol, port.host_port, port.last_port);
    ipv4.host_ip == ANY_IPV4 && ipv6.host_ip == ANY_IPV6 && port(ipv4) == port(ipv6)
}

pub(super) fn failure_from_host_error(error: ExecError) -> LaunchFailure {
    LaunchFailure {
        message: error.to_message().with_text(chain(&error)),
        kind: LaunchFailureKind::Host,
    }
}

fn failure_from_image_error(error: ImageError) -> LaunchFailure {
    LaunchFailure {
        message: error.to_message().with_text(chain(&error)),
        kind: LaunchFailureKind::Host,
    }
}

pub(super) fn failure_from_plan_error(error: PlanError) -> LaunchFailure {
    LaunchFailure {
        message: chain(&error).into(),
        kind: LaunchFailureKind::BadRequest,
    }
}

pub(super) fn launch_failure(error: LaunchError) -> LaunchFailure {
    let kind = match &error {
        LaunchError::NotFound(_) => LaunchFailureKind::CommandNotFound,
        LaunchError::PermissionDenied(_) => LaunchFailureKind::CommandNotExecutable,
        LaunchError::Malformed { .. } | LaunchError::NotADirectory(_) => LaunchFailureKind::BadRequest,
        LaunchError::Host { .. }
        | LaunchError::Stage { .. }
        | LaunchError::Died(_)
        | LaunchError::StartTimeout
        | LaunchError::Keeper(_) => LaunchFailureKind::Host,
    };

    // Only an error of the host can advise a command.
    let text = chain(&error);
    let message = if let LaunchError::Host { source, .. } | LaunchError::Keeper(source) = &error {
        source.to_message().with_text(text)
    } else {
        text.into()
    };
    LaunchFailure { message, kind }
}

/// All of the host's devices, and those that are requested under another path.
fn privileged_devices(requests: &[berth_plan::DeviceRequest]) -> Result<Vec<berth_plan::ResolvedDevice>, ExecError> {
    let renamed: Vec<_> = requests
        .iter()
        .filter(|request| request.host != request.container)
        .cloned()
        .collect();
    let mut devices = berth_exec::all_devices()?;
    let renamed = berth_exec::find_devices(&renamed)?;
    devices.retain(|device| renamed.iter().all(|other| other.path != device.path));
    devices.extend(renamed);
    Ok(devices)
}
