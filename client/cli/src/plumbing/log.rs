//! The log of the servers and of `berth register`, written to standard error, standard output or files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, OnceLock};

use berth_wire::failure::explained;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use crate::plumbing::terminal::escape_as_single_line;

/// Environment variable that sets the log level or filter.
const LOG_ENV_VAR: &str = "BERTH_LOG";

/// Callback that replaces the log filter at runtime.
type ReloadFilter = Box<dyn Fn(EnvFilter) -> bool + Send + Sync>;

static RELOAD_FILTER: OnceLock<ReloadFilter> = OnceLock::new();

/// Log verbosity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// Only errors.
    Error,
    /// Warnings too.
    Warn,
    /// Normal events too.
    Info,
    /// Details for diagnosis too.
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
pub fn init_stderr() {
    init_stderr_with_level(Level::Info);
}

/// Initializes logging with a default level, which `BERTH_LOG` overrides.
pub(crate) fn init_stderr_with_level(level: Level) {
    init(level, vec![Output::Stderr]);
}

/// Initializes logging to the destinations of etcd's `--log-outputs`. Fails if a file cannot be opened.
pub fn init_outputs(level: Level, list: &str) -> Result<(), String> {
    const JOURNAL: &str = "systemd/journal";
    let mut names = list.split(',').map(str::trim);
    let distinct = names.clone().map(|name| match name {
        "" | "default" | JOURNAL => "stderr",
        name => name,
    });
    let outputs = distinct.collect::<BTreeSet<_>>().into_iter().map(|name| match name {
        "stderr" => Ok(Output::Stderr),
        "stdout" => Ok(Output::Stdout),
        path => {
            let file = File::options().append(true).create(true).open(path);
            file.map(Output::File)
                .map_err(|error| format!("--log-outputs {path:?}: {error}"))
        }
    });
    init(level, outputs.collect::<Result<_, _>>()?);
    if names.any(|name| name == JOURNAL) {
        tracing::warn!("--log-outputs {JOURNAL}: logging to standard error, which systemd sends to the journal");
    }
    Ok(())
}

/// Logs each text as a warning.
pub fn warn_all(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

fn init(level: Level, outputs: Vec<Output>) {
    let default = || EnvFilter::new(level.name());
    let (filter, error) = match std::env::var(LOG_ENV_VAR).as_deref() {
        Err(_) | Ok("") => (default(), None),
        Ok(text) => match EnvFilter::try_new(text) {
            Ok(filter) => (filter, None),
            Err(error) => (default(), Some(error)),
        },
    };
    let log = tracing_subscriber::fmt()
        .fmt_fields(EscapedFields)
        .with_env_filter(with_audit(filter))
        .with_ansi(matches!(outputs[..], [Output::Stderr]) && io::stderr().is_terminal())
        .with_target(false)
        .with_writer(Arc::new(LogWriter(outputs)))
        // Drop lines that cannot be written (on a full disk, say); reporting the error would crash the process.
        .log_internal_errors(false)
        .with_filter_reloading();
    let filter = log.reload_handle();
    let installed = log.try_init();
    if let Some(error) = error {
        tracing::warn!(%error, "{LOG_ENV_VAR} cannot be read");
    }
    let replace = move |new| filter.reload(with_audit(new)).is_ok();
    if installed.is_err() || RELOAD_FILTER.set(Box::new(replace)).is_err() {
        tracing::warn!("a logger is already installed");
    }
}

/// Keeps the audit log at any level, which every client may change, unless the filter names it.
fn with_audit(filter: EnvFilter) -> EnvFilter {
    match "audit=info".parse() {
        Ok(audit) if !filter.to_string().contains("audit") => filter.add_directive(audit),
        Ok(_) | Err(_) => filter,
    }
}

/// Escapes control characters in messages and fields, since any of them may quote a client's text.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(escape_as_single_line(text.trim_end()).trim_end())
    }
}

enum Output {
    Stderr,
    Stdout,
    File(File),
}

/// Writes to all outputs, and adds a diagnostic hint to disk-full errors.
struct LogWriter(Vec<Output>);

impl Write for &LogWriter {
    /// Expects one complete line per call. An output that fails does not keep the line from the others.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let text = explained(text.trim_end_matches('\n').to_owned()) + "\n";
        let mut result = Ok(());
        for output in &self.0 {
            result = result.and(match output {
                Output::Stderr => io::stderr().write_all(text.as_bytes()),
                Output::Stdout => io::stdout().write_all(text.as_bytes()),
                Output::File(file) => (&*file).write_all(text.as_bytes()),
            });
        }
        result.map(|()| line.len())
    }

    /// No output buffers a complete line.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Replaces the filter, including one from `BERTH_LOG`. Returns whether that succeeded.
pub fn set_filter(filter: &str) -> bool {
    RELOAD_FILTER
        .get()
        .is_some_and(|replace| replace(EnvFilter::new(filter)))
}
