//! Words the errors and warnings about two tasks that would write the same data.

use berth_wire::remedy;

/// The service label that lets two tasks write a volume at once.
pub(crate) const OVERLAP_LABEL: &str = "berth.overlap";

causes! {
    /// How a volume or host path, the `source`, could get a second writer.
    WriterCause {
        SecondWriter { service_name: String, other: String, source: String } => (
            "service {other} writes {source} with the same image and command as {service_name}, and two databases \
             would corrupt it. Use another volume, or allow both with the service label {}=true. If {service_name} is \
             its new name, remove {other}, with --prune for a Docker stack, or else: {}",
            OVERLAP_LABEL, remedy::deploy(&["--remove-orphans"])
        ),
        WriterInOtherProject { service_name: String, other: String, project: String, source: String } => (
            "service {other} writes {source} with the same image and command as {service_name}, and two databases \
             would corrupt it. That service belongs to another project, {project}: give each project a volume of its \
             own, or allow both with the service label {}=true",
            OVERLAP_LABEL
        ),
        StopsFirst { service_name: String, source: String } => (
            "{service_name} uses stop-first instead of start-first, so that two tasks never write {source} at once: \
             mount it read-only, or allow that with the service label {}=true",
            OVERLAP_LABEL
        ),
        TooFewHosts { service_name: String, volume: String, hosts: u64, replicas: u64 } => (
            "only {hosts} of {replicas} replicas of {service_name} can run, since each needs its own host for volume \
             {volume}: mount it read-only, or let replicas write one copy with the service label {}=true",
            OVERLAP_LABEL
        ),
        ReplicasShareCopy { service_name: String, volume: String } => (
            "replicas of {service_name} on the same host all write to one copy of volume {volume}, which corrupts a \
             database: run one replica, or silence this warning with the service label {}=true",
            OVERLAP_LABEL
        ),
    }
}
