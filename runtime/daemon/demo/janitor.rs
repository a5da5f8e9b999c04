//! The janitor: a process that outlives the demo and cleans up after it.
//!
//! The janitor creates the demo's directory itself, so the directory never exists without a process to remove
//! it. It reads the servers' PIDs from stdin, followed by `clean` if the engine tore down its own
//! resources. Stdin reaches EOF however the demo exits.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Stdio, exit};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use berth_cli::plumbing::terminal::print_diagnostic;
use berth_wire::maps::CollectMap as _;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use super::environment::{POLL_INTERVAL, ResourceNames};
use crate::config;

/// The hidden subcommand that runs the janitor, a process that cleans up after the demo exits.
pub(crate) const JANITOR_SUBCOMMAND: &str = "__janitor";

/// The line that the cleanup process prints to tell the demo that its temporary directory exists.
pub(super) const READY_MESSAGE: &[u8] = b"ready\n";

/// Total timeout for cleaning up after the demo.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);

/// How long to wait for a server to exit after its stdin closes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(45);

/// The mount point of cgroup v2, or the directory with the hierarchies of v1.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

pub(crate) fn run() -> ! {
    match wait_and_clean_up(std::env::args_os().nth(2)) {
        Ok(()) => exit(0),
        Err(error) => {
            print_diagnostic(format!("the demo could not be cleaned up: {error:#}"));
            exit(1);
        }
    }
}

fn wait_and_clean_up(names: Option<OsString>) -> anyhow::Result<()> {
    // Block termination signals: only the demo's exit should trigger cleanup.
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
    // Tell the demo that its directory exists. This fails only if the demo has already exited.
    let _ = std::io::stdout().write_all(READY_MESSAGE);
    let mut input = String::new();
    std::io::stdin().lock().read_to_string(&mut input)?;
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    for pid in latest_pids(&input) {
        wait_or_kill(pid);
    }
    if !input.lines().any(|line| line == "clean") && names.engine_dir().exists() {
        teardown(&names, deadline)?;
    }
    let cgroups = remove_host_cgroups(&names, deadline);
    remove_with_retries(&names.directory, deadline, |path| std::fs::remove_dir_all(path)).and(cgroups)
}

/// Removes the hosts' cgroups. Apart from files, nothing else outlives their namespaces.
fn remove_host_cgroups(names: &ResourceNames, deadline: Instant) -> anyhow::Result<()> {
    let (root, prefix) = (Path::new(CGROUP_ROOT), names.host_cgroup_prefix());
    let hierarchies = [root.to_owned()].into_iter().chain(subdirectories(root));
    hierarchies
        .flat_map(|hierarchy| subdirectories(&hierarchy))
        .filter(|group| {
            group
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
        })
        .try_for_each(|group| remove_with_retries(&group, deadline, remove_cgroup))
}

fn remove_cgroup(group: &Path) -> std::io::Result<()> {
    for child in subdirectories(group) {
        remove_cgroup(&child)?;
    }
    std::fs::remove_dir(group)
}

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path()).collect()
}

/// Parses the `NAME PID` lines sent by the demo and returns the latest PID for each name.
fn latest_pids(input: &str) -> Vec<i32> {
    let named: BTreeMap<&str, i32> = input
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, pid)| Some((name, pid.parse().ok().filter(|pid| *pid > 1)?)))
        .collect_map();
    named.into_values().collect()
}

/// Waits for a process to exit, and kills it on timeout.
fn wait_or_kill(pid: i32) {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while Path::new(&format!("/proc/{pid}")).exists() && !is_zombie(pid) {
        if Instant::now() > deadline {
            // Ignore `kill` errors: the process may have just exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            return;
        }
        sleep(POLL_INTERVAL);
    }
}

/// Whether a process has exited but has not been reaped.
fn is_zombie(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'))
}

/// Removes the containers and host resources that the demo's engine left behind, by rerunning it with an
/// empty stdin: it adopts them and shuts down immediately.
fn teardown(names: &ResourceNames, deadline: Instant) -> anyhow::Result<()> {
    let executable = config::current_executable_path()?;
    loop {
        let status = names
            .engine_command(&executable)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("starting the engine to take everything down")?;
        if status.success() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("the cleanup engine exited with {status}");
        }
        sleep(POLL_INTERVAL);
    }
}

fn remove_with_retries(
    directory: &Path,
    deadline: Instant,
    remove: fn(&Path) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    loop {
        match remove(directory) {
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
        assert_eq!(latest_pids("store 10\nengine 11\nengine 12\nclean\nx y\n"), [12, 10]);
        assert_eq!(latest_pids("engine 1\n"), Vec::<i32>::new());
    }
}
