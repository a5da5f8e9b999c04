//! The commands, one module for each group of them, and what only they share.

pub(crate) mod cert;
pub(crate) mod compose;
pub(crate) mod docker;
pub(crate) mod documents;
pub(crate) mod hosts;
pub(crate) mod https;
pub(crate) mod keys;
#[cfg(target_os = "linux")]
pub(crate) mod lease;
pub(crate) mod log_search;
pub(crate) mod problems;
pub(crate) mod remedies;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod supervisors;
pub(crate) mod ui;
pub(crate) mod usage;
