//! Moves, backups and restores of volumes. The decisions of the scheduler and the agents are real. The disks, the
//! copy, the repository and the operator are models.

pub(super) mod backups;
pub(super) mod checks;
pub(super) mod containers;
pub(super) mod disk;
pub(super) mod load;
pub(super) mod mover;
pub(super) mod restore_checks;
pub(super) mod restorer;
mod status;
