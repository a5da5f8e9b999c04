//! Supervises one restic process from a thread of its own: the kernel kills restic when that thread ends.

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::sync::oneshot;

use super::error::{Failure, ResticError};
use super::launcher::{Launch, NOT_INSTALLED, Role, SUBCOMMAND};
use super::output::{Output, Progress, Request};
use super::watchdog::Watchdog;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(250);
/// The time that restic gets to remove its lock. Then it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough to list 300,000 snapshots. A call that prints more fails.
const MAX_OUTPUT_BYTES: usize = 256 << 20;
/// With more unread lines, restic waits.
const MAX_QUEUED_LINES: usize = 64;

type Outcome = Result<Output, Failure>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stream {
    Stdout,
    Stderr,
}

type Line = (Stream, Vec<u8>);

pub(super) async fn run(launch: Launch, progress: Arc<Progress>) -> Outcome {
    let (caller, outcome) = oneshot::channel::<Outcome>();
    thread::Builder::new()
        .name("restic".to_owned())
        .spawn(move || match Process::start(&launch) {
            Ok(mut process) => {
                let outcome = process.supervise(&launch, &progress, &caller);
                // On a dead mount, the process may not end for a long time.
                drop(caller.send(outcome));
            }
            Err(error) => drop(caller.send(Err(error.into()))),
        })?;
    outcome.await.map_err(io::Error::other)?
}

struct Process {
    child: Child,
    lines: Receiver<Line>,
    may_hold_lock: bool,
}

impl Process {
    fn start(launch: &Launch) -> io::Result<Self> {
        let (sender, lines) = sync_channel(MAX_QUEUED_LINES);
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("berth")
            .arg(SUBCOMMAND)
            .stdin(Stdio::piped())
            .stdout(forward(Stream::Stdout, sender.clone())?)
            .stderr(forward(Stream::Stderr, sender)?);
        if matches!(launch.role, Role::Remover(_)) {
            // Its signals then reach no other process. From here on, this thread can start no other.
            unshare(CloneFlags::CLONE_NEWPID)?;
        }
        let (child, may_hold_lock) = (command.spawn()?, launch.role == Role::Holder);
        let mut process = Self {
            child,
            lines,
            may_hold_lock,
        };
        if let Some(mut input) = process.child.stdin.take() {
            input.write_all(&serde_json::to_vec(launch)?)?;
        }
        Ok(process)
    }

    fn supervise(&mut self, launch: &Launch, progress: &Progress, caller: &oneshot::Sender<Outcome>) -> Outcome {
        let (mut output, mut watchdog, mut observed) = (Output::default(), Watchdog::default(), Instant::now());
        if launch.is_working {
            watchdog.start_work();
        }
        while !caller.is_closed() && output.data.len() < MAX_OUTPUT_BYTES {
            match self.lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) => take_line(line, &mut output, &mut watchdog, progress),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return conclude(self.child.wait()?, output, launch),
            }
            if observed.elapsed() >= WATCHDOG_INTERVAL {
                observed = Instant::now();
                if watchdog.is_stuck(self.child.id(), WATCHDOG_INTERVAL) {
                    let cause = output.cause(|text| launch.access.redact(text));
                    let silence = || format!("{} does not respond", launch.access.location);
                    return Err(Failure::Final(ResticError::Unavailable(cause.unwrap_or_else(silence))));
                }
            }
        }
        Err(io::Error::other("its output is too large").into())
    }

    fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let (pid, started) = (Pid::from_child(&self.child), Instant::now());
        if self.may_hold_lock && self.is_running() && kill_process(pid, Signal::TERM).is_ok() {
            while self.is_running() && started.elapsed() < STOP_TIMEOUT {
                self.lines.try_iter().for_each(drop);
                thread::sleep(POLL_INTERVAL);
            }
        }
        // The group includes ssh. It does not exist until the launcher has created it.
        if self.is_running() && kill_process_group(pid, Signal::KILL).is_err() {
            drop(self.child.kill());
        }
        drop(self.child.wait());
    }
}

/// Returns a pipe whose lines go to `sender`.
fn forward(stream: Stream, sender: SyncSender<Line>) -> io::Result<io::PipeWriter> {
    let (reader, writer) = io::pipe()?;
    let mut reader = BufReader::new(reader);
    thread::Builder::new().spawn(move || {
        loop {
            let mut line = Vec::new();
            let read = Read::take(&mut reader, MAX_OUTPUT_BYTES as u64).read_until(b'\n', &mut line);
            if read.is_err() || line.is_empty() || sender.send((stream, line)).is_err() {
                return;
            }
        }
    })?;
    Ok(writer)
}

fn take_line((stream, line): Line, output: &mut Output, watchdog: &mut Watchdog, progress: &Progress) {
    watchdog.discount_output(line.len());
    if output.add_message(&line, progress) {
        watchdog.start_work();
    } else if stream == Stream::Stdout {
        output.data.extend(line);
    } else if !line.trim_ascii().is_empty() {
        let text = String::from_utf8_lossy(line.trim_ascii());
        match output.add_warning(&text) {
            Some(Request::Retried(request)) => watchdog.note_retry(request),
            Some(Request::Ended(request)) => watchdog.note_end(request),
            None => {}
        }
    }
}

/// Applies restic's documented exit codes.
fn conclude(status: ExitStatus, output: Output, launch: &Launch) -> Outcome {
    let cause = output.cause(|text| launch.access.redact(text));
    let cause = cause.unwrap_or_else(|| format!("it ended with {status}"));
    let is_restore = matches!(launch.subcommand(), "restore" | "dump");
    Err(Failure::Final(match status.code() {
        Some(0) => return Ok(output),
        Some(3) if output.has_saved_the_rest(launch.is_live) => return Ok(output),
        Some(1) if output.lost_session.is_some() => return Err(Failure::Dropped(cause)),
        Some(1) if output.has_missed_server() => return Err(Failure::Unconnected(cause)),
        Some(1) if output.has_failed_check() || (is_restore && output.has_met_damage()) => ResticError::Damaged(cause),
        Some(1) if is_restore => match output.too_long {
            Some((_, path)) => return Err(Failure::TooLong(path)),
            None => ResticError::Failed(cause),
        },
        Some(10) => ResticError::Missing(launch.access.location.trim_end_matches('/').to_owned()),
        Some(11) => ResticError::Locked(cause),
        Some(12) => ResticError::WrongKey,
        Some(NOT_INSTALLED) => ResticError::Version(None),
        _ => ResticError::Failed(cause),
    }))
}
