//! An interactive session with a process: input, output, signals and an optional TTY.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::time::Duration;

use berth_sdk::{Attached, AttachedInput, EngineClient, RawConsole, SdkError, Size, stdin_is_terminal};
use berth_wire::docker::DetachKeys;
use berth_wire::message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::plumbing::terminal::{ForwardedSignals, print_diagnostic, write_frame};

/// Read buffer size for standard input.
const INPUT_CHUNK_BYTES: usize = 32 * 1024;

/// Attempts and retry delay for the initial TTY resize; the process may not have started yet.
const RESIZE_ATTEMPTS: u32 = 10;
const RESIZE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The container or exec instance that a session is attached to.
#[derive(Debug, Clone, Copy)]
pub(super) enum SessionTarget<'a> {
    Container(&'a str),
    Exec(&'a str),
}

/// How a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionEnd {
    /// The attached process closed its output, and all of it was read.
    OutputClosed,
    /// The user detached; the process keeps running.
    Detached,
}

/// The settings of an attached session.
pub(super) struct AttachSession<'a> {
    pub(super) client: &'a EngineClient,
    pub(super) target: SessionTarget<'a>,
    pub(super) tty: bool,
    pub(super) stdin: bool,
    pub(super) keys: DetachKeys,
}

/// Whether an interactive TTY was requested but stdin is not a terminal.
pub(super) fn lacks_terminal(tty: bool, stdin: bool) -> bool {
    tty && stdin && !stdin_is_terminal()
}

impl AttachSession<'_> {
    /// Relays input and output until the output closes or the user detaches. Forwards `signals` to the
    /// container, if given.
    pub(super) async fn run(
        &self,
        attached: Attached,
        mut signals: Option<&mut ForwardedSignals>,
    ) -> io::Result<SessionEnd> {
        let mut attached = attached.raw(self.tty);
        let raw_console = if self.tty && self.stdin && stdin_is_terminal() {
            Some(RawConsole::set()?)
        } else {
            None
        };
        let mut resized = signal(SignalKind::window_change())?;

        let keys = (self.tty && self.stdin).then(|| self.keys.clone());
        let (detach_tx, detached) = oneshot::channel();
        let input = berth_futures::spawn(forward_stdin(attached.take_input(), self.stdin, keys, detach_tx));
        self.initial_resize().await;

        let mut detached = pin!(async {
            match detached.await {
                Ok(detached) => detached,
                // The input has ended without a detach, so the session lasts until the output closes.
                Err(_) => pending().await,
            }
        });
        let mut output = pin!(copy_output(&mut attached));

        let end = loop {
            let signal = async {
                match &mut signals {
                    Some(signals) => signals.next().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                copied = &mut output => break copied.map(|()| SessionEnd::OutputClosed),
                detached = &mut detached => break detached.map(|()| SessionEnd::Detached),
                _ = resized.recv(), if self.tty => drop(self.resize().await),
                signal = signal => self.forward_signal(signal).await,
            }
        };

        input.abort();
        // This restores the terminal's previous mode.
        drop(raw_console);
        end
    }

    /// Forwards a signal to the container; exec sessions do not forward signals.
    pub(super) async fn forward_signal(&self, signal: &str) {
        let SessionTarget::Container(id) = self.target else {
            return;
        };
        if let Err(error) = self.client.kill(id, Some(signal)).await {
            print_diagnostic(message!("SIG{signal} did not reach the container: {}", error));
        }
    }

    async fn resize(&self) -> Result<(), SdkError> {
        let Some(size) = Size::of_stdout().filter(|_| self.tty) else {
            return Ok(());
        };
        match self.target {
            SessionTarget::Container(id) => self.client.resize(id, size).await,
            SessionTarget::Exec(id) => self.client.resize_exec(id, size).await,
        }
    }

    async fn initial_resize(&self) {
        for _ in 0..RESIZE_ATTEMPTS {
            if self.resize().await.is_ok() {
                return;
            }
            tokio::time::sleep(RESIZE_RETRY_DELAY).await;
        }
    }
}

async fn copy_output(attached: &mut Attached) -> io::Result<()> {
    while let Some(frame) = attached.next().await? {
        write_frame(&frame)?;
    }
    Ok(())
}

/// Forwards stdin and its EOF to the process; if not interactive, closes the process's stdin immediately.
/// `detach_tx` ends the session on the detach keys or a read error.
async fn forward_stdin(
    input: Option<AttachedInput>,
    interactive: bool,
    keys: Option<DetachKeys>,
    detach_tx: oneshot::Sender<io::Result<()>>,
) {
    let Some(mut input) = input else { return };
    let copied = if interactive {
        copy_input(&mut input, keys).await
    } else {
        Ok(false)
    };
    if !matches!(copied, Ok(false)) {
        // Ignore send errors: the attach or exec session may already have ended.
        let _ = detach_tx.send(copied.map(drop));
        return;
    }
    drop(input.shutdown().await);
}

/// Copies stdin to the process; returns true if the detach keys were typed.
async fn copy_input(input: &mut AttachedInput, mut keys: Option<DetachKeys>) -> io::Result<bool> {
    let mut stdin = tokio::io::stdin();
    let mut chunk = vec![0; INPUT_CHUNK_BYTES];
    let mut typed = Vec::new();
    loop {
        let count = stdin.read(&mut chunk).await?;
        if count == 0 {
            return Ok(false);
        }
        typed.clear();
        let detached = match &mut keys {
            Some(keys) => keys.take(&chunk[..count], &mut typed),
            None => {
                typed.extend_from_slice(&chunk[..count]);
                false
            }
        };
        if input.write_all(&typed).await.is_err() || input.flush().await.is_err() {
            return Ok(false);
        }
        if detached {
            return Ok(true);
        }
    }
}
