//! This host's part in backups and restores.

pub(crate) mod repository;
