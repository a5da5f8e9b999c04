//! The settings with which tests change Berth's behaviour.
//!
//! Only a *test build*, of the profile `test` or `checked`, has the module that reads them from the environment.
#![forbid(unsafe_code)]

#[cfg(all(debug_assertions, debug_profile))]
mod environment;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

/// Whether this build reads the hooks.
pub const IS_TEST_BUILD: bool = cfg!(all(debug_assertions, debug_profile));

/// The hooks that the test has set for this process.
#[cfg(all(debug_assertions, debug_profile))]
pub static HOOKS: LazyLock<Hooks> = LazyLock::new(environment::read);

/// No hook is set, since this is not a test build.
#[cfg(not(all(debug_assertions, debug_profile)))]
pub static HOOKS: LazyLock<Hooks> = LazyLock::new(Hooks::default);

/// What a test can change. The default changes nothing.
#[derive(Debug, Default)]
pub struct Hooks {
    /// How long a problem lasts before its alert, and stays away before its end is sent.
    pub alert_delay: Option<Duration>,
    /// The cost of new password hashes.
    pub bcrypt_cost: Option<u32>,
    /// A small program for the built-in image, which saves copying and hashing the binary.
    pub builtin_program: Option<PathBuf>,
    /// How long an engine keeps an unused copy of a bind.
    pub copy_ttl: Option<Duration>,
    /// A smaller initial size of the engine's journal.
    pub journal_bytes: Option<u64>,
    /// How long a container that has moved must last before its old instance is removed.
    pub move_monitor: Option<Duration>,
    /// The directory whose files hold moves, backups and restores at named points.
    pub pause_dir: Option<PathBuf>,
    /// A smaller size of the WAL's segments.
    pub segment_bytes: Option<u64>,
    /// How often a host measures its usage.
    pub usage_interval: Option<Duration>,
}
