//! The processes and the directory of an ssh connection. None outlives this process, even if it is killed.

use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio, exit};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, mkdtemp};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

use crate::plumbing::exit::{COMMAND_NOT_FOUND, FAILED};
use crate::plumbing::terminal::print_diagnostic;

/// The hidden subcommand that becomes ssh.
pub(crate) const SUBCOMMAND: &str = "__ssh";

/// How long ssh may take to end before it is killed, and how long its last messages are awaited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// With a longer `TMPDIR`, the path of ssh's socket would not fit into an address, and `/tmp` is used.
const MAX_DIRECTORY_BYTES: usize = 50;

/// Ties this process to its parent, whose ID is the first argument, and becomes ssh with the other arguments.
pub(crate) fn exec() -> ! {
    let mut arguments = std::env::args().skip(2);
    #[cfg(target_os = "linux")]
    let is_tied = nix::sys::prctl::set_pdeathsig(Signal::SIGTERM).is_ok();
    // Elsewhere, ssh ends once the command on the host has seen the end of its input.
    #[cfg(not(target_os = "linux"))]
    let is_tied = true;

    // ssh stays in the foreground for its prompts. After Ctrl-C, a command may still need it to stop a container.
    let keyboard: SigSet = [Signal::SIGINT, Signal::SIGQUIT].into_iter().collect();
    if !is_tied || keyboard.thread_set_mask().is_err() || arguments.next() != Some(parent_id().to_string()) {
        exit(i32::from(FAILED));
    }
    let error = Command::new("ssh").args(arguments).exec();
    print_diagnostic(format!("cannot run ssh: {error}"));
    exit(i32::from(COMMAND_NOT_FOUND))
}

/// This program, or else the name by which it was started.
fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe().or_else(|error| std::env::args_os().next().map(PathBuf::from).ok_or(error))
}

/// A connected pair: one end for this process, and a blocking one for a child.
pub(super) fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = StdUnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

/// A running ssh, which ends when this is dropped.
pub(super) struct Ssh {
    child: Child,
    messages: JoinHandle<()>,
}

impl Ssh {
    /// `socket` becomes the standard input and output. The calling thread must outlive the result.
    pub(super) fn start(arguments: &[String], socket: OwnedFd) -> io::Result<Self> {
        // ssh would make a shared standard error non-blocking.
        let (mut errors, stderr) = socket_pair()?;
        let mut command = Command::new(own_program()?);
        command
            .arg(SUBCOMMAND)
            .arg(std::process::id().to_string())
            .args(arguments);
        let child = command
            .stdin(socket.try_clone()?)
            .stdout(socket)
            .stderr(stderr)
            .spawn()?;
        let messages = berth_futures::spawn(async move {
            let mut buffer = [0; 1024];
            while let Ok(count @ 1..) = errors.read(&mut buffer).await {
                drop(io::stderr().write_all(&buffer[..count]));
            }
        });
        Ok(Self { child, messages })
    }

    /// Waits until ssh has ended and its messages are printed.
    pub(super) async fn wait(mut self) -> io::Result<ExitStatus> {
        let mut exits = signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.child.try_wait()? {
                drop(tokio::time::timeout(EXIT_TIMEOUT, &mut self.messages).await);
                return Ok(status);
            }
            exits.recv().await;
        }
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) {
            // On SIGTERM, ssh also ends its proxy command.
            let signal = if Instant::now() < deadline {
                Signal::SIGTERM
            } else {
                Signal::SIGKILL
            };
            let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
}

/// A directory for ssh's control socket that only this user can enter.
pub(super) struct ControlDirectory {
    path: PathBuf,
    /// Removes the directory at the end of its standard input.
    remover: Child,
}

impl ControlDirectory {
    pub(super) fn create() -> io::Result<Self> {
        // ssh expands `%`, `$` and `~` in the path.
        let is_usable =
            |path: &String| path.starts_with('/') && path.len() <= MAX_DIRECTORY_BYTES && !path.contains(['%', '$']);
        let parent = std::env::var("TMPDIR").ok().filter(is_usable);
        let template = format!("berth-{}", "X".repeat(6));
        let path = mkdtemp(&Path::new(parent.as_deref().unwrap_or("/tmp")).join(template))?;
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", r#"read -r line; command -p rm -rf "$0""#])
            .arg(&path)
            .process_group(0);
        let remover = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let remover = remover.inspect_err(|_| drop(std::fs::remove_dir(&path)))?;
        Ok(Self { path, remover })
    }

    /// The options for the ssh that listens here, or for one that uses its connection.
    pub(super) fn options(&self, is_master: bool) -> Vec<String> {
        let role = if is_master {
            "-oControlMaster=yes"
        } else {
            "-oControlMaster=no"
        };
        vec![
            role.to_owned(),
            "-oControlPersist=no".to_owned(),
            format!("-S{}/ssh", self.path.display()),
        ]
    }
}

impl Drop for ControlDirectory {
    fn drop(&mut self) {
        // Waiting closes the standard input.
        drop(self.remover.wait());
    }
}
