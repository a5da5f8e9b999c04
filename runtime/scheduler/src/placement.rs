//! What host selection for containers and for tasks has in common.

mod ledger;
pub(crate) mod topology;

pub use ledger::reservations_by_host;
pub(crate) use ledger::{HostUsage, ResourceLedger, TaskResources, accounted_hosts, host_label, reserved_resources};
