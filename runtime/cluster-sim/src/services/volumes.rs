//! Volume moves. The decisions of the scheduler, the mover and the containers' agent are real. The disks, the copy
//! and the operator are models.

pub(super) mod checks;
pub(super) mod containers;
pub(super) mod disk;
pub(super) mod load;
pub(super) mod mover;
mod status;
