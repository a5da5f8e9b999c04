//! Decides which beginnings and ends of problems are recorded and sent.
//!
//! ```text
//!   list ──► recorder ──► records, messages ──► sender ──► receiver
//!     └────► outage, while the store takes no writes ─────────┘
//! ```
//!
//! A record changes in the transaction that queues its message, and a problem leaves the queue only once the receiver
//! has accepted it. So a failover can repeat a message with its ID, but not lose it. Times are Unix seconds.

mod delivery;
mod outage;
mod queue;
mod recorder;
mod setting;
#[cfg(test)]
mod tests;

pub use berth_wire::alerts::Timing;
use berth_wire::alerts::abridge;
use berth_wire::ids::HostId;

use crate::schema::State;
pub use crate::schema::alerts::{
    AlertSetting, AlertState, Channel, Delivery, DeliveryFailure, Notice, ProblemRecord, SealedUrl, record_name,
};
pub use delivery::{Attempt, next_turn, record_attempt, retry_delay};
pub use outage::{Outage, OutageStep, blocker};
pub use queue::{has_new_message, next_message};
pub use recorder::Recorder;
pub use setting::{put_setting, queue_test};

/// The host that records problems, which is the scheduling host.
#[must_use]
pub fn recording_host(state: &State) -> Option<&HostId> {
    Some(&state.scheduler.as_ref()?.value.host)
}
