//! Runs user-supplied hook commands in a shell, with a timeout.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use berth_futures::spawn_blocking;
use berth_spawn::SignalsUnblockedCommand;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::io::Errno;
use rustix::process::WaitOptions;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum output included in a failed command's error. The rest is discarded.
const MAX_OUTPUT_BYTES: usize = 16 << 10;

/// How long to keep reading after a command exits. Its background processes may hold the pipe open forever.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Kills a command's process group on drop, unless the command has already exited.
struct KillOnDrop(Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore `killpg` errors: the process group may have just exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Runs a command with `input` on stdin. An error includes its output. The command is killed after `limit`,
/// or if the future is dropped.
pub(crate) async fn run_captured(line: &str, input: Vec<u8>, limit: Duration) -> Result<(), String> {
    let failed = |error: io::Error| format!("{line}: {error}");
    let (output_reader, output_writer) = io::pipe().map_err(failed)?;
    let mut output = Receiver::from_owned_fd(output_reader.into()).map_err(failed)?;
    let (input_reader, input_writer) = io::pipe().map_err(failed)?;
    let streams = [input_reader.as_fd(), output_writer.as_fd(), output_writer.as_fd()];
    let child = spawn_shell(line, streams).map_err(failed)?;
    // Close our copies of the child's pipe ends.
    drop((input_reader, output_writer));

    let mut kill_on_drop = KillOnDrop(Some(child));
    let ended = spawn_blocking(move || {
        write_input(input_writer, &input);
        wait_for_exit(child)
    });
    tokio::pin!(ended);

    let deadline = Instant::now() + limit;
    let mut captured = Vec::new();
    let status = {
        let listening = capture_output(&mut output, &mut captured);
        tokio::pin!(listening);
        let status = tokio::select! {
            status = timeout_at(deadline, &mut ended) => Some(status),
            () = &mut listening => None,
        };
        match status {
            // The command has closed its output, but may still be running.
            None => timeout_at(deadline, &mut ended).await,
            Some(status) => {
                // A background process may keep the pipe open, so the rest of the output is awaited only briefly.
                drop(timeout(OUTPUT_DRAIN_TIMEOUT, listening).await);
                status
            }
        }
    };

    let captured = String::from_utf8_lossy(&captured);
    let captured = captured.trim_end();
    let Ok(status) = status else {
        return Err(failure_message(line, &format!("took longer than {limit:?}"), captured));
    };
    // The command has ended, so there is nothing left to kill.
    kill_on_drop.0 = None;
    match status.map_err(io::Error::other).flatten() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failure_message(line, &format!("ended with {status}"), captured)),
        Err(error) => Err(failed(error)),
    }
}

/// Runs a command with its output, and that of its background processes, going to our stderr. Waits up to
/// `limit` but never kills it.
pub(crate) async fn run_uncaptured(line: &str, limit: Duration) -> Result<(), String> {
    let failed = |error: io::Error| format!("{line}: {error}");
    let dev_null = File::open("/dev/null").map_err(failed)?;
    let stderr = io::stderr();
    let child = spawn_shell(line, [dev_null.as_fd(), stderr.as_fd(), stderr.as_fd()]).map_err(failed)?;
    match timeout(limit, spawn_blocking(move || wait_for_exit(child))).await {
        Err(_) => Err(format!("{line}: it takes longer than {limit:?}")),
        Ok(ended) => match ended.map_err(io::Error::other).flatten() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(failure_message(line, &format!("ended with {status}"), "")),
            Err(error) => Err(failed(error)),
        },
    }
}

/// Spawns the shell in its own process group, so that Ctrl-C reaches only us.
fn spawn_shell(line: &str, streams: [BorrowedFd<'_>; 3]) -> io::Result<Pid> {
    let command = SignalsUnblockedCommand {
        program: OsStr::new("/bin/sh"),
        args: ["-c", line].map(OsString::from).to_vec(),
        streams: streams.map(Some),
        has_own_group: true,
    };
    command.spawn()
}

/// Writes a command's stdin. Errors are ignored, since the command need not read it.
fn write_input(mut stdin: PipeWriter, input: &[u8]) {
    drop(stdin.write_all(input));
}

fn wait_for_exit(child: Pid) -> io::Result<ExitStatus> {
    let child = rustix::process::Pid::from_raw(child.as_raw());
    loop {
        match rustix::process::waitpid(child, WaitOptions::empty()) {
            Ok(Some((_, status))) => return Ok(ExitStatus::from_raw(status.as_raw())),
            Ok(None) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

async fn capture_output(output: &mut Receiver, captured: &mut Vec<u8>) {
    let mut chunk = [0; 4096];
    while let Ok(length @ 1..) = output.read(&mut chunk).await {
        let remaining = MAX_OUTPUT_BYTES - captured.len();
        captured.extend_from_slice(&chunk[..length.min(remaining)]);
    }
}

fn failure_message(line: &str, reason: &str, captured: &str) -> String {
    if captured.is_empty() {
        format!("`{line}` {reason}")
    } else {
        format!("`{line}` {reason}:\n{captured}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn error_includes_command_output() {
        assert_eq!(
            run_captured("test \"$(cat)\" = words", b"words".to_vec(), TIMEOUT).await,
            Ok(())
        );
        let error = run_captured("echo out; echo err >&2; exit 3", Vec::new(), TIMEOUT).await;
        let error = error.expect_err("a failure");
        assert!(error.contains("exit status: 3:\nout\nerr"), "{error}");
        let loud = run_captured("yes | head -c 1000000; exit 1", Vec::new(), TIMEOUT).await;
        assert!(loud.expect_err("a failure").len() < 2 * MAX_OUTPUT_BYTES);
    }

    #[tokio::test]
    async fn closing_the_output_does_not_extend_the_timeout() {
        let line = "sleep 0.7; exec >&- 2>&-; sleep 0.7";
        let late = run_captured(line, Vec::new(), Duration::from_secs(1)).await;
        assert!(late.expect_err("a failure").ends_with("took longer than 1s"));
    }

    #[tokio::test]
    async fn does_not_wait_for_background_or_timed_out_processes() {
        let started = Instant::now();
        assert_eq!(run_captured("sleep 5 &", Vec::new(), TIMEOUT).await, Ok(()));
        let late = run_captured("echo begun; sleep 5", Vec::new(), Duration::from_millis(300)).await;
        assert!(late.expect_err("a failure").ends_with("took longer than 300ms:\nbegun"));
        assert!(started.elapsed() < Duration::from_secs(4));
    }
}
