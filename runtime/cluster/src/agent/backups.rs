//! This host's part in backups and restores.
