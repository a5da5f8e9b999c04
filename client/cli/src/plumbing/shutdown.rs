//! How a command that serves until it is stopped learns of that.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;

use crate::plumbing::exit::INTERRUPTED;
use crate::plumbing::terminal::StopSignals;

/// Tracks shutdown requests, from a signal or EOF on standard input.
#[derive(Debug)]
pub struct ShutdownListener {
    signals: StopSignals,
    stdin: Option<JoinHandle<()>>,
    requested: bool,
}

impl ShutdownListener {
    /// Starts listening, which needs a Tokio runtime. Also raises the limit of open files, as each server must.
    ///
    /// # Errors
    /// If the signal handlers cannot be installed.
    pub fn new(until_stdin_ends: bool) -> anyhow::Result<Self> {
        // macOS refuses its hard limit as a soft one. Each command there has raised it as far as it can.
        if cfg!(target_os = "linux") {
            raise_file_limit();
        }
        Ok(Self {
            signals: StopSignals::new()?,
            stdin: until_stdin_ends.then(|| berth_futures::spawn(wait_for_stdin_eof())),
            requested: false,
        })
    }

    /// Runs `work` to completion. The first shutdown signal is deferred; a second exits the process immediately.
    pub async fn defer_shutdown_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                signal = self.signals.next() => {
                    if std::mem::replace(&mut self.requested, true) {
                        tracing::warn!(signal, "exiting immediately");
                        std::process::exit(i32::from(INTERRUPTED));
                    }
                    tracing::info!(signal, "shutting down; signal again to exit immediately");
                }
            }
        }
    }

    /// Awaits store or gateway startup, which may wait indefinitely for other members. Exits the process on a
    /// shutdown signal, which is safe because startup tolerates a crash at any point.
    pub async fn exit_on_signal_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            signal = self.signals.next() => {
                tracing::info!(signal, "exiting before startup completed");
                std::process::exit(0)
            }
        }
    }

    /// Waits for a shutdown request.
    pub async fn requested(&mut self) {
        if self.requested {
            return;
        }
        let reason = match &mut self.stdin {
            None => self.signals.next().await,
            Some(stdin) => tokio::select! {
                signal = self.signals.next() => signal,
                _ = stdin => "the end of standard input",
            },
        };
        self.requested = true;
        tracing::info!(reason, "shutting down");
    }
}

/// Resolves on EOF on standard input.
async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut sink = [0; 256];
    while let Ok(1..) = stdin.read(&mut sink).await {}
}

/// Raises the open-file limit. Each watcher, client and container uses a descriptor, so the default of 1024 is too low.
fn raise_file_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        if soft < hard {
            setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
        } else {
            Ok(())
        }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
}
