//! What any command-line program needs: the terminal, exit codes, child processes, templates and the log.

pub mod addresses;
#[cfg(target_os = "linux")]
pub(crate) mod boot_time;
#[cfg(target_os = "linux")]
pub(crate) mod child;
pub(crate) mod clock;
pub mod exit;
pub(crate) mod format;
pub mod log;
pub(crate) mod open_files;
pub(crate) mod password;
pub(crate) mod progress;
pub(crate) mod random;
pub(crate) mod shell;
pub mod shutdown;
pub(crate) mod table;
pub mod terminal;
