//! The commands that back up and restore volumes.

pub(super) mod restore;
pub(super) mod saving;
pub(super) mod snapshots;
