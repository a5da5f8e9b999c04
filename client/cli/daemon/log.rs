//! Server logging to standard error.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use berth_node::{LogLevel, LogLevelCallback};
use berth_wire::failure::explained;
use tracing_subscriber::EnvFilter;

/// Environment variable that sets the log level or filter.
const LOG_ENV_VAR: &str = "BERTH_LOG";

/// Callback that replaces the log filter at runtime.
type ReloadFilter = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

static RELOAD_FILTER: OnceLock<ReloadFilter> = OnceLock::new();

/// Log verbosity.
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

/// Initializes logging to standard error. An invalid filter is reported and the default used.
pub(crate) fn init_stderr() {
    init_stderr_with_level(Level::Info);
}

/// Initializes logging with a default level, which `BERTH_LOG` overrides.
pub(crate) fn init_stderr_with_level(level: Level) {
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
        // Drop lines that cannot be written (on a full disk, say); reporting the error would crash the process.
        .log_internal_errors(false)
        .with_filter_reloading();
    let filter = log.reload_handle();
    let installed = log.try_init();
    if let Some(error) = error {
        tracing::warn!(%error, "{LOG_ENV_VAR} cannot be read");
    }
    let replace = move |new| filter.reload(new).is_ok();
    if installed.is_err() || RELOAD_FILTER.set(Box::new(replace)).is_err() {
        tracing::warn!("a logger is already installed");
    }
}

/// A stderr writer that adds a diagnostic hint to disk-full errors.
struct AnnotatedStderr(io::Stderr);

impl Write for AnnotatedStderr {
    /// Writes a log line to stderr, adding a troubleshooting hint if one applies. Expects one complete line per call.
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

/// Returns a callback that changes the log level at runtime, replacing any `BERTH_LOG` filter.
pub(crate) fn level_setter() -> LogLevelCallback {
    LogLevelCallback::new(|level| {
        let name = match level {
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        };
        RELOAD_FILTER.get().is_some_and(|replace| replace(EnvFilter::new(name)))
    })
}
