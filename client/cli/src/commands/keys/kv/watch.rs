//! `watch` and `exec-watch`: print key changes or pass them to a command.

use std::ffi::OsString;
use std::process::{Child, Command};

use berth_sdk::{KeyAnswer, KeysCall};

use super::{CliStyle, StoreSession};
use crate::args::WatchArgs;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{StopSignals, eprint_line, log_store_problem, print_diagnostic, print_entry};
use berth_services::follow::{EventOrGap, ResumableWatch, StoreBackoff};

/// Maximum number of concurrent `exec-watch` commands. At the limit the watch waits for the oldest, then
/// catches up as far as the store's event history allows.
const MAX_CONCURRENT_COMMANDS: usize = 32;

/// A stream of key change events.
pub(crate) struct ChangeStream<'a> {
    session: &'a StoreSession,
    source: WatchMode<'a>,
}

enum WatchMode<'a> {
    /// One watch request per event, as in etcdctl. Any error is fatal.
    Once {
        key: &'a str,
        recursive: bool,
        next: Option<u64>,
    },
    /// A watch that resumes after errors and reports any missed events.
    Forever {
        events: Box<ResumableWatch>,
        retry: StoreBackoff,
    },
}

impl<'a> ChangeStream<'a> {
    /// Watches a key after the given index, for `exec-watch`.
    pub(crate) fn new(session: &'a StoreSession, key: &'a str, recursive: bool, after_index: Option<u64>) -> Self {
        Self::with_mode(session, key, recursive, after_index, true)
    }

    fn with_mode(
        session: &'a StoreSession,
        key: &'a str,
        recursive: bool,
        after_index: Option<u64>,
        forever: bool,
    ) -> Self {
        let next = wait_index(after_index);
        let source = if forever && session.style() == CliStyle::Berth {
            WatchMode::Forever {
                events: Box::new(ResumableWatch::new(session.client(), key, recursive, next)),
                retry: StoreBackoff::with_logger(log_store_problem),
            }
        } else {
            WatchMode::Once { key, recursive, next }
        };
        Self { session, source }
    }

    async fn next(&mut self) -> Result<KeyAnswer, Failure> {
        let failed = |failures| self.session.request_failure(failures, false);
        match &mut self.source {
            WatchMode::Once { key, recursive, next } => {
                let call = KeysCall::watch(key, *recursive, *next);
                let response = self.session.send_watch(&call).await.map_err(failed)?;
                *next = Some(response.event.node.modified_index + 1);
                Ok(response)
            }
            WatchMode::Forever { events, retry } => loop {
                match events.next().await {
                    Ok(EventOrGap::Event(response)) => return Ok(*response),
                    Ok(EventOrGap::Resumed) => retry.reset(),
                    Ok(EventOrGap::Gap(why)) => {
                        retry.reset();
                        print_diagnostic(format!("changes were missed: {why}"));
                    }
                    Err(failures) => {
                        let retry_result = retry.wait_if_retryable("changes cannot be watched", failures).await;
                        retry_result.map_err(failed)?;
                    }
                }
            },
        }
    }
}

/// The `waitIndex` for an `--after-index` value. As in etcdctl, 0 means unset.
fn wait_index(index: Option<u64>) -> Option<u64> {
    index.filter(|index| *index > 0).map(|index| index.saturating_add(1))
}

pub(crate) async fn watch(session: &StoreSession, args: WatchArgs) -> Outcome {
    let mut stop_signals = StopSignals::new()?;
    let (recursive, after) = (args.recursive, args.after_index);
    let mut changes = ChangeStream::with_mode(session, &args.key, recursive, after, args.forever);
    loop {
        let response = tokio::select! {
            response = changes.next() => response?,
            signal = stop_signals.next() => return Ok(signal_exit_code(session, signal)),
        };
        // Skip directory events in every output format, as etcdctl does.
        if response.event.node.dir {
            continue;
        }
        if args.recursive {
            print_entry(&format!("[{}] {}", response.event.action, response.event.node.key))?;
        }
        session.print_response(&response)?;
        if !args.forever {
            return Ok(0);
        }
    }
}

/// Exit code of a watch stopped by a signal. Ctrl-C gives 0, as in etcdctl.
pub(crate) fn signal_exit_code(session: &StoreSession, signal: &str) -> u8 {
    match (session.style(), signal) {
        (_, "SIGINT") => 0,
        (CliStyle::Etcdctl | CliStyle::Berth, _) => 143,
    }
}

pub(crate) async fn exec_watch(session: &StoreSession, mut changes: ChangeStream<'_>, command: &[OsString]) -> Outcome {
    let mut stop_signals = StopSignals::new()?;
    let Some((program, args)) = command.split_first() else {
        return Err(session.usage_error("key and command to exec required"));
    };
    let mut running: Vec<Child> = Vec::new();
    loop {
        let response = tokio::select! {
            response = changes.next() => response?,
            signal = stop_signals.next() => return Ok(signal_exit_code(session, signal)),
        };
        if response.event.node.dir {
            eprint_line(&format!("Ignored dir {} change", response.event.node.key));
            continue;
        }
        wait_for_free_slot(&mut running).await?;
        let mut command = Command::new(program);
        command.args(args).envs(watch_event_env_vars(&response));
        match command.spawn() {
            Ok(child) => running.push(child),
            Err(error) => return Err(spawn_failure(session, program, &error)),
        }
    }
}

fn spawn_failure(session: &StoreSession, program: &OsString, error: &std::io::Error) -> Failure {
    let program = program.to_string_lossy();
    match session.style() {
        CliStyle::Berth => Failure::usage(format!("{program}: {error}")),
        CliStyle::Etcdctl => session.usage_error(&format!("exec: {program:?}: {error}")),
    }
}

/// Reaps exited commands, and waits for the oldest if the concurrency limit is reached.
async fn wait_for_free_slot(running: &mut Vec<Child>) -> Result<(), Failure> {
    let mut still = Vec::new();
    for mut child in running.drain(..) {
        if child.try_wait()?.is_none() {
            still.push(child);
        }
    }
    *running = still;
    if running.len() >= MAX_CONCURRENT_COMMANDS {
        let mut oldest = running.remove(0);
        berth_futures::spawn_blocking(move || oldest.wait()).await??;
    }
    Ok(())
}

/// Environment variables passed to an `exec-watch` command.
fn watch_event_env_vars(response: &KeyAnswer) -> [(&'static str, String); 4] {
    let node = &response.event.node;
    [
        ("ETCD_WATCH_ACTION", response.event.action.clone()),
        ("ETCD_WATCH_MODIFIED_INDEX", node.modified_index.to_string()),
        ("ETCD_WATCH_KEY", node.key.clone()),
        // Environment variables cannot contain NUL, so truncate the value there.
        (
            "ETCD_WATCH_VALUE",
            node.value
                .as_deref()
                .unwrap_or_default()
                .split('\0')
                .next()
                .unwrap_or_default()
                .to_owned(),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_resumes_after_given_index() {
        assert_eq!(wait_index(None), None);
        assert_eq!(wait_index(Some(0)), None);
        assert_eq!(wait_index(Some(4)), Some(5));
        assert_eq!(wait_index(Some(u64::MAX)), Some(u64::MAX));
    }
}
