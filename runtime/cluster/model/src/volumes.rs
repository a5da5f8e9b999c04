//! Moves the local volumes of a drained host (ADR 30).
//!
//! ```text
//!   scheduler   Copying ·········► Stopping ·······································► deletes the move
//!   source         └─► copy ─► Copied  └─► lock, copy ─► Committed ─► set aside ─► Released
//!   target                                                                            └─► unlock ─► Arrived
//! ```
//!
//! Before `Committed`, the scheduler aborts a move by deleting it. The source gives up its copy on disk before the
//! target unlocks its own, so that not even a restored store can lead to two usable copies.

pub mod backups;
pub mod commands;
pub mod evidence;
pub mod inspection;
pub mod mover;
pub mod namesakes;
pub mod orders;
pub mod promotion;
pub(crate) mod records;
pub mod restores;
pub mod successions;
pub mod users;

pub use crate::schema::data::{CopyStatus, DataCopy};
pub use crate::schema::slot_volumes::{SlotVolumes, VolumeCopy, VolumeUser};
pub use crate::schema::volumes::*;
