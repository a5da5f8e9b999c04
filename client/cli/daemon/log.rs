//! One log of the servers, on standard error.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use berth_node::{LogLevel, SetLogLevel};
use berth_wire::failure::explained;
use tracing_subscriber::EnvFilter;

/// The variable with the level or filter of the log.
const LOG_ENV_VAR: &str = "BERTH_LOG";

/// What replaces the filter of the log while it runs.
type ReloadFilter = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

static RELOAD_FILTER: OnceLock<ReloadFilter> = OnceLock::new();

/// How much is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Level {
    Error,
    Warn,
    Info,
    Debug,
}

impl Level {
    fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
        }
    }
}

/// Sends the log of this process to standard error. A filter that cannot be read is told and replaced.
pub(crate) fn to_stderr() {
    to_stderr_at(Level::Info);
}

/// The same with a level that the variable can replace.
pub(crate) fn to_stderr_at(level: Level) {
    let default = || EnvFilter::new(level.name());
    let (filter, error) = match std::env::var(LOG_ENV_VAR).as_deref() {
        Err(_) | Ok("") => (default(), None),
        Ok(text) => match EnvFilter::try_new(text) {
            Ok(filter) => (filter, None),
            Err(error) => (default(), Some(error)),
        },
    };
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false)
        .with_writer(|| AnnotatedStderr(io::stderr()))
        // A line that cannot be written is lost, on a full disk say; to tell of it would end the process.
        .log_internal_errors(false)
        .with_filter_reloading();
    let filter = log.reload_handle();
    let installed = log.try_init();
    if let Some(error) = error {
        tracing::warn!(%error, "{LOG_ENV_VAR} cannot be read");
    }
    let replace = move |new| filter.reload(new).is_ok();
    if installed.is_err() || RELOAD_FILTER.set(Box::new(replace)).is_err() {
        tracing::warn!("a log was installed before");
    }
}

/// Standard error, where lines about full disks say what is missing.
struct AnnotatedStderr(io::Stderr);

impl Write for AnnotatedStderr {
    /// Takes a whole line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let text = explained(text.trim_end_matches('\n').to_owned());
        self.0.write_all(format!("{text}\n").as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Changes the level while the log runs; a filter of the variable is replaced.
pub(crate) fn level_setter() -> SetLogLevel {
    SetLogLevel::new(|level| {
        let name = match level {
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        };
        RELOAD_FILTER
            .get()
            .is_some_and(|replace| replace(EnvFilter::new(name)))
    })
}
