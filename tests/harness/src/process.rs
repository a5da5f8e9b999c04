//! Child processes that are killed when their test ends.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{PidfdFlags, pidfd_open};

use crate::messages::{assert_laid_out, mentions};

/// How long a process may take to exit after SIGTERM before the test fails.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of trailing output lines of a process to print when its test fails.
const OUTPUT_TAIL_LINES: usize = 40;

/// A running process whose output goes to a file. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    output: PathBuf,
}

impl Process {
    /// Starts `command` with both output streams appended to `output`.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn start(command: &mut Command, output: &Path) -> Self {
        let file = File::options().create(true).append(true).open(output).unwrap();
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap_or_else(|error| panic!("could not start {command:?}: {error}"));
        Self {
            child,
            output: output.to_path_buf(),
        }
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The process's output so far.
    #[must_use]
    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// If the process does not exit within `timeout`. The panic message includes its output.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        assert!(
            self.exit_status().is_some() || exits_within(&self.child, timeout),
            "process did not exit; its output:\n{}",
            self.output()
        );
        self.child.wait().unwrap()
    }

    /// Whether the process has a handler for `signal`.
    pub(crate) fn catches(&self, signal: Signal) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        mask.is_some_and(|mask| mask & (1 << (signal as i32 - 1)) != 0)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait(STOP_TIMEOUT)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        self.wait(STOP_TIMEOUT);
    }
}

impl Drop for Process {
    #[allow(clippy::print_stdout, reason = "the test runner shows the output of failed tests")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let status = self.child.try_wait();
            let output = self.output();
            let lines: Vec<&str> = output.lines().rev().take(OUTPUT_TAIL_LINES).collect();
            println!("process {}, {status:?}, last output:", self.child.id());
            lines.iter().rev().for_each(|line| println!("  {line}"));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A finished command's exit code (or 128 + signal) and output.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// The exit code, or 128 + n if killed by signal n.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded and returns its stdout without trailing newlines.
    ///
    /// # Panics
    /// When the command failed.
    pub fn ok(&self) -> &str {
        assert_eq!(self.code, 0, "the command failed:\n{}{}", self.stdout, self.stderr);
        self.stdout.trim_end_matches('\n')
    }

    /// Asserts that the command failed with `expected` in its stderr.
    ///
    /// # Panics
    /// If the command succeeded or printed a different error.
    pub fn assert_fails(&self, expected: &str) {
        assert_ne!(self.code, 0, "the command succeeded:\n{}", self.stdout);
        assert!(
            mentions(&self.stderr, expected),
            "{expected:?} is missing in:\n{}",
            self.stderr
        );
    }
}

/// Runs `command` and waits up to `timeout` for it to exit.
///
/// # Panics
/// If the command cannot be started or times out, or a message of `berth` has too long a line.
pub fn run(command: &mut Command, timeout: Duration) -> CommandOutput {
    let dir = tempfile::tempdir().unwrap();
    let (out, err) = (dir.path().join("out"), dir.path().join("err"));
    let mut child = command
        .stdout(File::create(&out).unwrap())
        .stderr(File::create(&err).unwrap())
        .spawn()
        .unwrap_or_else(|error| panic!("could not start {command:?}: {error}"));
    let read = |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    if !exits_within(&child, timeout) {
        let _ = child.kill();
        let _ = child.wait();
        panic!(
            "{command:?} took longer than {timeout:?}:\n{}{}",
            read(&out),
            read(&err)
        );
    }
    let status = child.wait().unwrap();
    let signal = std::os::unix::process::ExitStatusExt::signal(&status).map(|signal| 128 + signal);
    let stderr = read(&err);
    if is_built_berth(Path::new(command.get_program())) {
        assert_laid_out(&stderr);
    }
    CommandOutput {
        code: status.code().or(signal).unwrap_or(-1),
        stdout: read(&out),
        stderr,
    }
}

/// Whether this is the binary under test, and not that of an earlier release. Cargo puts it beside the tests' `deps`.
fn is_built_berth(program: &Path) -> bool {
    let test = std::env::current_exe().unwrap_or_default();
    test.ancestors()
        .nth(2)
        .is_some_and(|directory| program == directory.join("berth"))
}

/// Waits for an unreaped child to exit. Returns false on timeout.
fn exits_within(child: &Child, timeout: Duration) -> bool {
    let process = pidfd_open(rustix::process::Pid::from_child(child), PidfdFlags::empty()).unwrap();
    let timeout = crate::wait::scaled(timeout).try_into().unwrap();
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&timeout))).unwrap() > 0
}
