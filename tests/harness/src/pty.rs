//! Runs a client on a pseudo-terminal, like an interactive user.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::pty::{Winsize, openpty};

use crate::process::run;
use crate::wait::until;

/// Timeout for expected terminal output or for the client to exit.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A client running on a pseudo-terminal; killed on drop.
#[derive(Debug)]
pub struct PtyClient {
    child: Child,
    master: File,
    output: Arc<Mutex<String>>,
    slave: PathBuf,
}

/// Displays the terminal output so far.
impl std::fmt::Display for PtyClient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.terminal_output())
    }
}

impl PtyClient {
    /// Starts a client on a terminal of 31 lines and 97 columns.
    ///
    /// # Panics
    /// If no pseudo-terminal can be opened or the client cannot be started.
    #[must_use]
    pub fn start(client: &Command) -> Self {
        let size = Winsize {
            ws_row: 31,
            ws_col: 97,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let pair = openpty(Some(&size), None).unwrap();
        // The pty must be the client's controlling terminal, so that the client gets SIGWINCH on resize.
        let mut command = Command::new("setsid");
        command
            .args(["--ctty", "--wait"])
            .arg(client.get_program())
            .args(client.get_args());
        for (name, value) in client.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let descriptor = format!("/proc/self/fd/{}", pair.slave.as_raw_fd());
        let slave = std::fs::read_link(descriptor).unwrap();
        let stream = || Stdio::from(pair.slave.try_clone().unwrap());
        let child = command
            .stdin(stream())
            .stdout(stream())
            .stderr(stream())
            .spawn()
            .unwrap();
        let master = File::from(pair.master);
        let output = Arc::new(Mutex::new(String::new()));
        let (mut reader, text) = (master.try_clone().unwrap(), Arc::clone(&output));
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            // Reading fails once the slave side of the terminal is closed.
            while let Ok(count @ 1..) = reader.read(&mut buffer) {
                text.lock()
                    .unwrap()
                    .push_str(&String::from_utf8_lossy(&buffer[..count]));
            }
        });
        Self {
            child,
            master,
            output,
            slave,
        }
    }

    /// Waits until the terminal output contains `text`.
    ///
    /// # Panics
    /// If the text does not appear in time. The panic message includes all output.
    pub fn expect_output(&self, text: &str) {
        until(&format_args!("{text:?} on the terminal: {self}"), TIMEOUT, || {
            self.terminal_output().contains(text).then_some(())
        });
    }

    /// All terminal output so far.
    ///
    /// # Panics
    /// If the reader thread has panicked.
    #[must_use]
    pub fn terminal_output(&self) -> String {
        self.output.lock().unwrap().clone()
    }

    /// Sends `text` to the terminal as keystrokes.
    ///
    /// # Panics
    /// When the terminal is closed.
    pub fn send_keys(&mut self, text: &str) {
        self.master.write_all(text.as_bytes()).unwrap();
    }

    /// Resizes the terminal, which sends SIGWINCH to the client.
    ///
    /// # Panics
    /// If `stty` fails.
    pub fn resize(&self, rows: u16, columns: u16) {
        let (rows, columns) = (rows.to_string(), columns.to_string());
        let mut stty = Command::new("stty");
        stty.arg("-F").arg(&self.slave).args(["rows", &rows, "cols", &columns]);
        run(&mut stty, TIMEOUT).ok();
    }

    /// Waits for the client to exit and returns its exit code.
    ///
    /// # Panics
    /// If the client does not exit in time.
    #[must_use]
    pub fn exit_code(mut self) -> i32 {
        let status = until("the client to exit", TIMEOUT, || self.child.try_wait().unwrap());
        status.code().unwrap_or(-1)
    }
}

impl Drop for PtyClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
