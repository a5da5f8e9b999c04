//! What the filters and preferences of host selection ask of a host, and how an explanation lists whom they exclude.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use berth_wire::reasons::Pin;
use berth_wire::size;

/// Maximum number of hosts or ports listed by name in a reason; the rest are only counted.
const MAX_LISTED_NAMES: usize = 8;
const NANO_CPUS_PER_CPU: u64 = 1_000_000_000;

/// What a host must be or have to pass a filter. It only borrows its facts, so that a filter which excludes no host
/// allocates nothing. Hosts are given by name.
#[derive(Clone, Copy)]
pub(crate) enum Requirement<'a> {
    /// A check of a selection whose explanation nobody reads. Its text is empty.
    Unexplained,

    // For every container and task.
    Responds,
    Active,
    Architecture(&'a [&'a str]),
    InClusterNetwork,
    /// In bytes.
    FreeMemory(u64),
    FreeNanoCpus(u64),
    FreePorts(&'a [&'a str]),
    /// A container's or service's constraint, in the user's syntax.
    Constraint(&'a dyn fmt::Display),

    // For placed containers.
    Affinity(&'a dyn fmt::Display),
    FreeContainerSlot,
    FreeDiskSpace,
    HasImage,
    CanFetchImage {
        error: &'a str,
    },
    NoOldInstance,
    ReachedByOtherHosts,
    ReachesOverlay {
        network: &'a str,
        udp_ports: &'a BTreeSet<u16>,
    },
    ReachesRelatedContainers,
    /// The host has a network, container or volume that the request names.
    LocalResource {
        subject: &'a Pin,
    },
    /// The host has these paths of a Compose project, each of which is given with a host that has it. `common_host` has
    /// them all.
    SharedHostPaths {
        locations: &'a [(&'a Path, &'a str)],
        common_host: Option<&'a str>,
    },
    HasProjectPaths,
    ReceivedRequest,

    // For moves of containers and volumes.
    AnotherHost,
    OrderedTarget,
    Standby,
    HasPartOfGroup,
    HasNotFailed,
    /// The host is not among those that have failed. The last one's error is the whole text.
    NotFailedWith {
        error: &'a str,
    },
    CanRunContainer {
        error: &'a str,
    },
    CanTakeVolume {
        error: &'a str,
    },
    ConfirmedSinceRestore,
    HasCopy,
    LacksVolume {
        volume: &'a str,
    },
    FitsTasks,
    ServiceConstraints {
        service_name: &'a str,
    },

    // For restores.
    RestoreTarget,
    LacksNamesake,
    ActiveAndFitsTasks,

    // For tasks.
    HadBindFiles,
    MaxReplicas(u64),
    ImageOrDiskSpace,
    NoExplicitSubnet,
    SlotHost,
    HasVolume {
        volume: &'a str,
    },
    HasVolumeSinceBackup {
        volume: &'a str,
        restored_host: &'a str,
    },
    HasCurrentCopy {
        volume: &'a str,
    },
    NoOldCopy {
        volume: &'a str,
    },
    NoOtherReplicasVolume {
        volume: &'a str,
        sharing_label: &'a str,
    },
}

impl fmt::Display for Requirement<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Unexplained => Ok(()),

            Self::Responds => f.write_str("answers"),
            Self::Active => f.write_str("neither drained nor paused"),
            Self::Architecture(names) => write!(f, "architecture {}", names.join(" or ")),
            Self::InClusterNetwork => f.write_str("in the cluster network"),
            Self::FreeMemory(bytes) => write!(f, "{} free", size::memory(bytes)),
            Self::FreeNanoCpus(nano_cpus) => write!(f, "{} CPUs free", cpu_count(nano_cpus)),
            Self::FreePorts([port]) => write!(f, "port {port} free"),
            Self::FreePorts(ports) => write!(f, "ports {} free", truncated_list(ports)),
            Self::Constraint(constraint) => constraint.fmt(f),

            Self::Affinity(rule) => write!(f, "affinity {rule}"),
            Self::FreeContainerSlot => f.write_str("a free container slot"),
            Self::FreeDiskSpace => f.write_str("has free disk space"),
            Self::HasImage => f.write_str("has the image"),
            Self::CanFetchImage { error } => write!(f, "can fetch its image ({error})"),
            Self::NoOldInstance => f.write_str("has no old copy of it"),
            Self::ReachedByOtherHosts => f.write_str("reached by the other hosts"),
            Self::ReachesOverlay { network, udp_ports } => write_overlay(f, network, udp_ports),
            Self::ReachesRelatedContainers => f.write_str("reaches the related containers"),
            Self::LocalResource { subject } if subject.is_host_file() => {
                write!(f, "{subject} of the host that was asked")
            }
            Self::LocalResource { subject } => write!(f, "{subject}"),
            Self::SharedHostPaths { locations, common_host } => write_host_paths(f, locations, common_host),
            Self::HasProjectPaths => f.write_str("has the project's host paths"),
            Self::ReceivedRequest => f.write_str("received the request for its port"),

            Self::AnotherHost => f.write_str("another host"),
            Self::OrderedTarget => f.write_str("the host that was asked for"),
            Self::Standby => f.write_str("stand-by"),
            Self::HasPartOfGroup => f.write_str("has a part of its group"),
            Self::HasNotFailed => f.write_str("has not failed with it"),
            Self::NotFailedWith { error } => f.write_str(error),
            Self::CanRunContainer { error } => write!(f, "can run it ({error})"),
            Self::CanTakeVolume { error } => write!(f, "can take it ({error})"),
            Self::ConfirmedSinceRestore => f.write_str("confirmed since the restore"),
            Self::HasCopy => f.write_str("has the copy"),
            Self::LacksVolume { volume } => write!(f, "has no volume {volume}"),
            Self::FitsTasks => f.write_str("fits its tasks"),
            Self::ServiceConstraints { service_name } => write!(f, "the constraints of service {service_name}"),

            Self::RestoreTarget => f.write_str("--to"),
            Self::LacksNamesake => f.write_str("has no volume of that name"),
            Self::ActiveAndFitsTasks => f.write_str("is active and fits its tasks"),

            Self::HadBindFiles => f.write_str("had the files of its binds at the last deploy"),
            Self::MaxReplicas(limit) => write!(f, "max replicas per node {limit}"),
            Self::ImageOrDiskSpace => f.write_str("has the image, or 1 GiB of disk free to fetch it"),
            Self::NoExplicitSubnet => f.write_str("runs without --subnet, as ingress ports need outside an overlay"),
            Self::SlotHost => f.write_str("the slot's host"),
            Self::HasVolume { volume } => write!(f, "has volume {volume}"),
            Self::HasVolumeSinceBackup { volume, restored_host } => {
                write!(
                    f,
                    "has volume {volume}, which {restored_host} may have got since the backup"
                )
            }
            Self::HasCurrentCopy { volume } => {
                write!(
                    f,
                    "known to have the current copy of volume {volume} (choose its host with a constraint)"
                )
            }
            Self::NoOldCopy { volume } => write!(f, "has no old copy of volume {volume}"),
            Self::NoOtherReplicasVolume { volume, sharing_label } => {
                write!(
                    f,
                    "has no other replica's volume {volume} (the service label {sharing_label}=true shares it)"
                )
            }
        }
    }
}

impl fmt::Debug for Requirement<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Requirement({self})")
    }
}

impl Requirement<'_> {
    /// The requirement as an obstacle in a forecast.
    pub(crate) fn passed_by_no_host(self) -> String {
        format!("no host passes \"{self}\"")
    }
}

/// The entry of an explanation for a requirement that these hosts do not meet.
pub(crate) fn exclusion(requirement: &str, hosts: Vec<&str>) -> String {
    format!("{requirement}: not {}", host_list(hosts))
}

/// The entry of an explanation for a strategy's choice among the hosts that have met all requirements.
pub(crate) fn choice(strategy: &str, chosen: &str, hosts: Vec<&str>) -> String {
    format!("{strategy}: {chosen} of {}", host_list(hosts))
}

fn host_list(mut names: Vec<&str>) -> String {
    if names.len() <= MAX_LISTED_NAMES {
        names.sort_unstable();
    }
    truncated_list(&names)
}

fn truncated_list(items: &[&str]) -> String {
    match items.split_at_checked(MAX_LISTED_NAMES) {
        None | Some((_, [])) => items.join(", "),
        Some((named, others)) => format!("{} and {} more", named.join(", "), others.len()),
    }
}

/// A decimal number without trailing zeros.
fn cpu_count(nano_cpus: u64) -> String {
    let number = format!("{}.{:09}", nano_cpus / NANO_CPUS_PER_CPU, nano_cpus % NANO_CPUS_PER_CPU);
    number.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn write_overlay(f: &mut fmt::Formatter<'_>, network: &str, udp_ports: &BTreeSet<u16>) -> fmt::Result {
    let ports = sorted_list(udp_ports.iter().map(|port| format!("{port}/udp")), ", ");
    write!(f, "reaches the containers of network {network} at {ports}")
}

fn write_host_paths(f: &mut fmt::Formatter<'_>, locations: &[(&Path, &str)], common_host: Option<&str>) -> fmt::Result {
    let locations = locations
        .iter()
        .map(|(path, host_name)| format!("{} on {host_name}", path.display()));
    write!(f, "the project has {} ", sorted_list(locations, " and "))?;
    match common_host {
        Some(host_name) => write!(f, "(run Compose there, or add constraint:node=={host_name})"),
        None => f.write_str("(no host has them all: choose one with constraint:node==HOST)"),
    }
}

/// Joins texts in alphabetical order, each once.
fn sorted_list(texts: impl Iterator<Item = String>, separator: &str) -> String {
    Vec::from_iter(BTreeSet::from_iter(texts)).join(separator)
}
