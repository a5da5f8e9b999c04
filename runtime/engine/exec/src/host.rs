//! Host-side setup steps that run before the container's process starts.

mod cgroup;
mod delegation;
mod device;
mod freezer;
mod network;
mod relabel;
mod usage;

use std::fs::{File, OpenOptions, Permissions};
use std::io::Write;
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use berth_plan::{DeviceRuleBackend, Endpoint, HostStep, IdMap};
use rustix::fs::OFlags;

use crate::dns_sockets::{self, DnsSockets};
use crate::error::ExecError;
use crate::keys_socket::open_keys_socket;
use crate::netlink::{self, Protocol};
use crate::nft::PortForward;
use crate::ports::{self, Reservation};
use crate::published_ports::{PublishedPorts, PublishedRange};
use crate::service_sockets::{ServiceSocket, open_service_sockets};

pub(crate) use cgroup::{kill_and_remove, list_pids, remove_parent_cgroup};
pub(crate) use delegation::move_to_cgroup;
pub(crate) use freezer::Freezer;
pub use network::PendingNetwork;
pub use usage::{CpuUsage, IoCount, Load, MemoryUsage, Usage};
pub(crate) use usage::{read_cgroup_load, read_cgroup_peak, read_cgroup_usage as usage};

/// The cgroup v2 file that enables controllers for child cgroups.
const SUBTREE_CONTROL: &str = "cgroup.subtree_control";

/// A container can enlarge its own files at will. What lies beyond this much is cut off without being blanked first.
const MAX_PADDING_BYTES: usize = 64 << 10;

/// Namespaces and sockets that the host setup steps create and this process holds open.
#[derive(Debug, Default)]
pub(crate) struct HostResources {
    /// The container's network namespace. Its veth may not be attached to the bridge yet.
    pub(crate) network: Option<PendingNetwork>,
    pub(crate) ports: Vec<Reservation>,
    pub(crate) dns_sockets: Option<DnsSockets>,
    pub(crate) keys: Option<TcpListener>,
    pub(crate) services: Vec<ServiceSocket>,
}

/// A failed host setup step.
#[derive(Debug)]
pub(crate) struct StepFailure {
    /// Index of the host setup step that failed.
    pub(crate) index: usize,
    /// How many host setup steps were started, and so may need to be rolled back.
    pub(crate) started: usize,
    pub(crate) source: ExecError,
}

/// Runs the host setup steps. The network is created in parallel, unless the caller has already started creating it.
///
/// # Errors
/// Returns the setup step that failed. Earlier steps are not undone.
pub(crate) fn run_setup_steps(
    steps: &[HostStep],
    table: &PublishedPorts,
    early_network: Option<PendingNetwork>,
) -> Result<HostResources, StepFailure> {
    let users = steps.iter().find_map(user_namespace_id_map);
    let network_step = steps
        .iter()
        .enumerate()
        .find_map(|(index, step)| Some((index, step_network_endpoint(step)?)));
    let mut network = network_step.map(|(_, endpoint)| {
        let reusable = early_network.filter(|network| network.matches(endpoint, users));
        reusable.unwrap_or_else(|| PendingNetwork::start(endpoint.cloned(), users))
    });

    // The network's step is already running, so it needs a rollback even if an earlier step fails.
    let steps_through_network = network_step.map_or(0, |(index, _)| index + 1);
    let failed = |index: usize, source: ExecError| StepFailure {
        index,
        started: steps_through_network.max(index + 1),
        source,
    };

    let mut resources = HostResources::default();
    let mut index = 0;
    while let Some(step) = steps.get(index) {
        let ports: Vec<PublishedRange> = steps[index..].iter().map_while(published_range).collect();
        if ports.is_empty() {
            run_step(step, &mut resources, &mut network).map_err(|error| failed(index, error))?;
            index += 1;
        } else {
            // Publish consecutive ports in one batch.
            let free = ports.iter().try_for_each(PublishedRange::check_free);
            free.and_then(|()| table.publish(&ports))
                .map_err(|error| failed(index, error.into()))?;
            index += ports.len();
        }
    }
    Ok(resources)
}

/// The bridge endpoint of the network namespace that `step` creates: `None` if it creates none, `Some(None)`
/// if the namespace has only loopback.
pub(crate) fn step_network_endpoint(step: &HostStep) -> Option<Option<&Endpoint>> {
    if let HostStep::Network { endpoint } = step {
        Some(Some(endpoint))
    } else {
        matches!(step, HostStep::LonelyNetwork).then_some(None)
    }
}

/// The UID/GID mapping, if this host setup step creates a user namespace.
fn user_namespace_id_map(step: &HostStep) -> Option<IdMap> {
    if let HostStep::Users { map } = step {
        Some(*map)
    } else {
        None
    }
}

/// Runs one host setup step and adds what it opens to `resources`. `network` is the network that is being created in
/// parallel, which the network's step takes over.
fn run_step(
    step: &HostStep,
    resources: &mut HostResources,
    network: &mut Option<PendingNetwork>,
) -> Result<(), ExecError> {
    match step {
        HostStep::Relabel { path, label } => relabel::relabel(path, label),
        HostStep::WriteFile {
            path,
            mode,
            content,
            owner,
        } => {
            write_file(path, *mode, content)?;
            match owner {
                Some((user, group)) => std::os::unix::fs::lchown(path, Some(*user), Some(*group))
                    .map_err(ExecError::path("changing the owner of", path)),
                None => Ok(()),
            }
        }

        HostStep::MakeCgroup { path, shared } => cgroup::create(path, *shared),
        HostStep::InheritCpuset { path } => cgroup::inherit_cpuset(path),
        HostStep::WriteCgroup { path, value } if path.ends_with(SUBTREE_CONTROL) => {
            delegation::enable_controllers(path, value)
        }
        HostStep::WriteCgroup { path, value } => cgroup::write_control_file(path, value),
        HostStep::DeviceRules { path, by, rules } => match by {
            DeviceRuleBackend::V1Files => device::write_rules(path, rules),
            DeviceRuleBackend::V2Program => device::attach_program(path, rules),
        },

        HostStep::ReservePort { .. } => {
            resources.ports.extend(reserve_port(step)?);
            Ok(())
        }
        HostStep::Network { .. } | HostStep::LonelyNetwork => {
            resources.network = network.take();
            if let Some(network) = &mut resources.network {
                network.wait_for_namespaces()?;
            }
            Ok(())
        }
        HostStep::Join { endpoint } => {
            // Finish attaching the container's first network interface before adding another.
            if let Some(network) = &mut resources.network {
                network.finish()?;
            }
            netlink::add_veth_to_namespace(network_namespace_fd(resources)?, endpoint)?;
            Ok(())
        }
        HostStep::Names => {
            resources.dns_sockets = Some(dns_sockets::open_dns_sockets(network_namespace_fd(resources)?)?);
            Ok(())
        }
        HostStep::Keys => {
            resources.keys = Some(open_keys_socket(network_namespace_fd(resources)?)?);
            Ok(())
        }
        HostStep::Services { ports } => {
            resources.services = open_service_sockets(network_namespace_fd(resources)?, ports)?;
            Ok(())
        }

        // The caller handles these steps itself: it creates the user namespace, and publishes ports in batches.
        HostStep::Users { .. } | HostStep::Publish { .. } => Ok(()),
    }
}

fn network_namespace_fd(resources: &HostResources) -> Result<BorrowedFd<'_>, ExecError> {
    let missing = || ExecError::Io {
        doing: "joining a network before the network namespace was created".to_owned(),
        source: std::io::ErrorKind::NotFound.into(),
    };
    let namespaces = resources.network.as_ref().and_then(PendingNetwork::namespaces);
    Ok(namespaces.ok_or_else(missing)?.network.as_fd())
}

/// Reserves the port if this is a `ReservePort` step.
pub(crate) fn reserve_port(step: &HostStep) -> Result<Option<Reservation>, ExecError> {
    let HostStep::ReservePort {
        protocol,
        address,
        port,
    } = step
    else {
        return Ok(None);
    };
    Ok(Some(ports::reserve(convert_protocol(*protocol), *address, *port)?))
}

/// The published port range, if this is a `Publish` step.
pub(crate) fn published_range(step: &HostStep) -> Option<PublishedRange> {
    let HostStep::Publish {
        protocol,
        host_address,
        host_port,
        address,
        port,
        more,
    } = step
    else {
        return None;
    };
    let first = PortForward {
        protocol: convert_protocol(*protocol),
        host_address: *host_address,
        host_port: *host_port,
        address: *address,
        port: *port,
    };
    Some(PublishedRange { first, more: *more })
}

pub(crate) fn convert_protocol(protocol: berth_plan::Protocol) -> Protocol {
    match protocol {
        berth_plan::Protocol::Tcp => Protocol::Tcp,
        berth_plan::Protocol::Udp => Protocol::Udp,
    }
}

/// Writes a container's file with the given mode. Keeps the inode, because the file may be bind-mounted. The
/// container may be reading it, so it is overwritten before it is cut, and is never empty in between.
///
/// # Errors
/// When the file cannot be written.
pub fn write_file(path: &Path, mode: u32, content: impl AsRef<[u8]>) -> Result<(), ExecError> {
    let content = content.as_ref();
    let write = || -> std::io::Result<()> {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(mode)
            .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
            .open(path)?;

        // Empty lines cover the end of a longer text, whose last part of a line could read as another address.
        let length = content.len() as u64;
        let excess = file.metadata()?.len().saturating_sub(length);
        let padding = "\n".repeat(usize::try_from(excess).unwrap_or(usize::MAX).min(MAX_PADDING_BYTES));
        file.write_all(&[content, padding.as_bytes()].concat())?;
        if excess > 0 {
            file.set_len(length)?;
        }

        // Set the mode regardless of the umask and the previous mode.
        File::set_permissions(&file, Permissions::from_mode(mode))
    };
    write().map_err(ExecError::path("writing", path))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn write_file_keeps_inode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        write_file(&path, 0o644, "a long text").unwrap();
        let before = fs::metadata(&path).unwrap();
        write_file(&path, 0o600, "short").unwrap();
        let after = fs::metadata(&path).unwrap();
        assert_eq!(before.ino(), after.ino());
        assert_eq!((before.mode() & 0o777, after.mode() & 0o777), (0o644, 0o600));
        assert_eq!(fs::read_to_string(&path).unwrap(), "short");
        std::os::unix::fs::symlink(&path, dir.path().join("link")).unwrap();
        write_file(&dir.path().join("link"), 0o600, "").unwrap_err();
    }

    #[test]
    fn rewritten_file_never_lacks_the_lines_that_stay() {
        const KEPT: &str = "127.0.0.1\tlocalhost\n";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        let longer = format!("{KEPT}172.29.0.2\tweb\n");
        write_file(&path, 0o644, KEPT).unwrap();

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for text in [longer.as_str(), KEPT].repeat(1000) {
                    write_file(&path, 0o644, text).unwrap();
                }
            });
            while !writer.is_finished() {
                let text = fs::read_to_string(&path).unwrap();
                assert!(text.starts_with(KEPT), "{text:?}");
            }
        });
        assert_eq!(fs::read_to_string(&path).unwrap(), KEPT);
    }

    #[test]
    fn failure_identifies_the_step() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &Path| HostStep::WriteFile {
            path: path.to_owned(),
            mode: 0o600,
            content: String::new(),
            owner: None,
        };
        let steps = [write(&dir.path().join("file")), write(Path::new("/nowhere/file"))];
        let failed = run_setup_steps(&steps, &PublishedPorts::new("none"), None).unwrap_err();
        assert_eq!((failed.index, failed.started), (1, 2));
        assert_eq!(failed.source.to_string(), "writing /nowhere/file");
    }
}
