//! Words the errors and warnings about services and projects.

use berth_wire::message::Message;
use berth_wire::remedy;

use super::{Offer, or_else};

causes! {
    /// Why a change to a service or project is refused, or needs a warning.
    ServiceCause {
        ConstraintsExcludeData { service_name: String, slot: u64, volume: String, host_name: String } => (
            "the constraints exclude {host_name}, where {service_name}.{slot} has its volume {volume}. Keep it there \
             with the constraint node.hostname=={host_name}, or first move the volume: {}. With the label \
             berth.stateless=true, it would start without its data",
            remedy::move_volumes(host_name)
        ),
        ConstraintsExcludeLostHost {
            service_name: String, slot: u64, volume: String, host_name: String, offer: Option<Offer>
        } => (
            "the constraints exclude {host_name}, where {service_name}.{slot} has its volume {volume}, and \
             {host_name} is lost. Take one of these steps, and deploy again. Start {host_name}, and move the volume: \
             {}{}. Or give up {host_name} and the data: {}",
            remedy::move_volumes(host_name), or_else(offer.as_ref()), remedy::abandon_with_host(volume, host_name)
        ),
        TasksMissing { service_name: String, running: usize, desired: usize } => (
            "only {running} of {desired} tasks run. See why: {}", remedy::list_tasks(service_name)
        ),
        FirstCrash { slot: String, time: String, error: Message, short_task_id: String } => (
            "{slot} first crashed at {time}: {}. That log is kept: {}", error, remedy::container_log(short_task_id)
        ),
        TooManyBindRecords { limit: usize, oldest: String } => (
            "a cluster remembers the binds of at most {limit} projects, of which {oldest} is the oldest. To remove \
             one: {}",
            remedy::forget_binds("NAME")
        ),
        BindRecordTooLarge { project: String, limit_kib: usize } => (
            "project {project}: the record of its binds exceeds {limit_kib} KiB"
        ),
        TooManyServices { limit: usize } => ("a cluster has at most {limit} services"),
        TooManySlots { limit: u64, wanted: u64 } => (
            "the services of a cluster have at most {limit} replicas in all, not {wanted}"
        ),
        ServiceNameTaken { name: String } => ("name conflicts with an existing object: service {name} already exists"),
        AliasOfService { alias: String, service_name: String } => (
            "the container name {alias} is already in use by service '{service_name}'"
        ),
        AliasOfContainer { alias: String } => ("the container name {alias} is already in use by a container"),
        /// Clients match on Docker's message, and then retry.
        OutOfSequence => ("update out of sequence"),
        RevisionMissing { service_name: String } => ("service {service_name}: the store lacks its revision"),
        SecretDataMissing { path: String } => ("the store lacks the data of {path}: set the secret or config again"),
        NoPreviousSpec { service_name: String } => ("service {service_name} does not have a previous spec"),
        PreviousSecretRemoved { path: String } => ("the previous spec's secret or config at {path} has been removed"),
        TasksMayHaveLeftVolumes => (
            "with berth.stateless=true, tasks may have left their volumes: constrain them to those hosts, and then \
             remove the label"
        ),
    }
}
