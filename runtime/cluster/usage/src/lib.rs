//! What a host's containers and routes have used, in one file for each day
//! ([why](../../../../docs/adr/0057-usage-is-appended.md)).
//!
//! ```text
//!   Frame ──► Archive::append ──► DAY.usage ──► Archive::read ──► Part ──► Merge ──► UsageReport
//!   a minute of all series                      one host's steps  all hosts
//! ```
//!
//! Everything here blocks on the disk, and reads no clock.
#![forbid(unsafe_code)]

mod archive;
mod format;
mod frame;
mod merge;
mod part;
mod reading;
mod selection;
#[cfg(test)]
mod tests;

pub use archive::{Archive, MAX_BYTES};
pub use frame::{Frame, MINUTE_SECONDS};
pub use merge::Merge;
pub use part::Part;
pub use reading::Host;
pub use selection::{QueryError, Selection};
