//! The process that outlives the demo and takes away what is left of it.
//!
//! It makes the demo's directory, so that nothing is there before somebody can remove it. Its standard input tells it the process
//! ids of store and engine, and at last `clean` if the engine has taken its things away itself. The input ends when the demo
//! does, however it ends.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Stdio, exit};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use super::environment::{POLL_INTERVAL, ResourceNames};
use crate::daemon::config;
use crate::terminal::report;

/// The hidden command.
pub(crate) const JANITOR_SUBCOMMAND: &str = "__janitor";

/// What it says when the directory is there.
pub(super) const READY: &[u8] = b"ready\n";

/// Longest time for everything.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Longest wait for the end of store and engine, which have lost their standard input too.
const EXIT_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) fn run() -> ! {
    match wait_and_clean_up(std::env::args_os().nth(2)) {
        Ok(()) => exit(0),
        Err(error) => {
            report(&format!("the demo could not be cleaned up: {error:#}"));
            exit(1);
        }
    }
}

fn wait_and_clean_up(names: Option<OsString>) -> anyhow::Result<()> {
    // Only the end of the demo counts.
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT] {
        signals.add(signal);
    }
    signals.thread_block()?;
    let names = names.context("the names of the demo are needed")?;
    let names: ResourceNames = serde_json::from_slice(names.as_encoded_bytes())?;
    DirBuilder::new()
        .mode(0o700)
        .create(&names.directory)
        .with_context(|| names.directory.display().to_string())?;
    // A demo that has ended meanwhile does not read it.
    let _ = std::io::stdout().write_all(READY);
    let mut input = String::new();
    std::io::stdin().lock().read_to_string(&mut input)?;
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    for pid in latest_pids(&input) {
        wait_or_kill(pid);
    }
    if !input.lines().any(|line| line == "clean") && names.engine_dir().exists() {
        teardown(&names, deadline)?;
    }
    remove(&names.directory, deadline)
}

/// The last process of each name.
fn latest_pids(input: &str) -> Vec<i32> {
    let named: BTreeMap<&str, i32> = input
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, pid)| Some((name, pid.parse().ok().filter(|pid| *pid > 1)?)))
        .collect();
    named.into_values().collect()
}

/// Waits for a process that is about to end by itself, and ends it when it does not.
fn wait_or_kill(pid: i32) {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while Path::new(&format!("/proc/{pid}")).exists() && !is_zombie(pid) {
        if Instant::now() > deadline {
            // It may have ended just now.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            return;
        }
        sleep(POLL_INTERVAL);
    }
}

/// Whether a process has ended and only its parent has not asked yet.
fn is_zombie(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'))
}

/// Starts the engine once more: it adopts what runs, sees the end of its standard input, and takes everything down.
fn teardown(names: &ResourceNames, deadline: Instant) -> anyhow::Result<()> {
    let executable = config::executable()?;
    loop {
        let status = names
            .engine(&executable)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("starting the engine to take everything down")?;
        if status.success() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("the engine that should take everything down ended with {status}");
        }
        sleep(POLL_INTERVAL);
    }
}

fn remove(directory: &Path, deadline: Instant) -> anyhow::Result<()> {
    loop {
        match std::fs::remove_dir_all(directory) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            Err(error) if Instant::now() > deadline => {
                return Err(error).with_context(|| directory.display().to_string());
            }
            Err(_) => sleep(POLL_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_pid_of_each_name_wins() {
        assert_eq!(
            latest_pids("store 10\nengine 11\nengine 12\nclean\nx y\n"),
            [12, 10]
        );
        assert_eq!(latest_pids("engine 1\n"), Vec::<i32>::new());
    }
}
