//! Pages for operators and their programs: health, figures, backups, the level of the log, and the page for people.

pub(crate) mod backup;
pub(crate) mod debug;
pub(crate) mod health;
pub(crate) mod hosts;
pub(crate) mod log_level;
pub(crate) mod metrics;
mod metrics_v3;
mod process;
pub(crate) mod ui;
pub(crate) mod version;
