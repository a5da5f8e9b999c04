//! What host selection for containers and for tasks has in common.

mod filters;
mod ledger;
pub(crate) mod topology;

pub(crate) use filters::{Candidates, Demand, host_names};
pub use ledger::reservations_by_host;
pub(crate) use ledger::{HostUsage, ResourceLedger, TaskResources, accounted_hosts, host_label, reserved_resources};
