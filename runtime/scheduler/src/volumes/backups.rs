//! Decides which volumes are saved and when, which snapshots stay, and how they are restored.

pub use crate::model::backups::*;
