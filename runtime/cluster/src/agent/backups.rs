//! This host's part in backups and restores.

mod attempt;
pub(crate) mod repository;
pub(crate) mod saver;
