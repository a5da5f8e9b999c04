//! Runs the berth binary in tests: as a CLI client, a store or an engine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::leftovers::LeakedResources;
use crate::process::{CommandOutput, Process, run};
use crate::scratch::Scratch;
use crate::wait::until;

/// Timeout from exec until the server logs that it is ready; allows for a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// If this environment variable is set, every engine runs with `--privilege-split`, regardless of the test's flags.
const FORCE_PRIVILEGE_SPLIT_ENV: &str = "BERTH_TEST_FRONT";
const PRIVILEGE_SPLIT_FLAG: &str = "--privilege-split";
/// Timeout for a client command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The binary under test. Suites pass `env!("CARGO_BIN_EXE_berth")`.
#[derive(Debug, Clone)]
pub struct Berth {
    program: PathBuf,
    pub(crate) variables: Vec<(&'static str, &'static str)>,
}

impl Berth {
    /// Uses the binary at `program`.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            variables: Vec::new(),
        }
    }

    /// Sets an environment variable for each [`Self::command`].
    #[must_use]
    pub fn with_env(mut self, name: &'static str, value: &'static str) -> Self {
        self.variables.push((name, value));
        self
    }

    /// The path of the binary.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Builds a command that does not inherit the caller's `BERTH_*` settings.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).envs(self.variables.iter().copied());
        let is_setting = |name: &str| name.starts_with("BERTH_") && !name.starts_with("BERTH_TEST_");
        for (name, _) in std::env::vars().filter(|(name, _)| is_setting(name)) {
            command.env_remove(name);
        }
        command
    }

    /// Runs the binary with `arguments` and waits for it to exit.
    #[must_use]
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(
            self.command(arguments).stdin(std::process::Stdio::null()),
            COMMAND_TIMEOUT,
        )
    }
}

/// Extracts the value of `name=` from the log line in which a server reports that it is ready.
fn ready_line_field(log: &str, name: &str) -> Option<String> {
    let line = log
        .lines()
        .rfind(|line| line.contains("ready") && line.contains(&format!("{name}=")))?;
    let rest = line.split(&format!("{name}=")).nth(1)?;
    Some(rest.split_whitespace().next()?.trim_matches('"').to_owned())
}

fn wait_ready(process: &mut Process, log_offset: usize, name: &str) -> String {
    until("the server's ready line", START_TIMEOUT, || {
        let log = process.output();
        if let Some(status) = process.exit_status() {
            panic!("the server exited with {status}:\n{log}");
        }
        ready_line_field(log.get(log_offset..)?, name)
    })
}

/// A `berth store` process.
#[derive(Debug)]
pub struct Store {
    berth: Berth,
    data: PathBuf,
    log: PathBuf,
    extra_flags: Vec<String>,
    process: Process,
    address: SocketAddr,
}

impl Store {
    /// Starts a one-member store with its data in the scratch directory and waits until it is ready.
    ///
    /// # Panics
    /// If the store does not become ready.
    #[must_use]
    pub fn start(berth: &Berth, scratch: &Scratch) -> Self {
        Self::start_in(berth, &scratch.join("store"), &[])
    }

    /// Like `start`, with a custom data directory and extra flags.
    ///
    /// # Panics
    /// If the store does not become ready.
    #[must_use]
    pub fn start_in(berth: &Berth, data: &Path, extra_flags: &[&str]) -> Self {
        Self::start_at(berth, data, "127.0.0.1:0", extra_flags)
    }

    /// Like `start_in`, with a custom client listen address.
    ///
    /// # Panics
    /// If the store does not become ready.
    #[must_use]
    pub fn start_at(berth: &Berth, data: &Path, listen: &str, extra_flags: &[&str]) -> Self {
        let log = data.with_extension("log");
        let extra_flags: Vec<String> = extra_flags.iter().map(|flag| (*flag).to_owned()).collect();
        let log_offset = std::fs::metadata(&log).map_or(0, |metadata| usize::try_from(metadata.len()).unwrap());
        let mut process = Self::spawn(berth, data, &log, listen, &extra_flags);
        let address = parse_first_address(&wait_ready(&mut process, log_offset, "client"));
        Self {
            berth: berth.clone(),
            data: data.to_path_buf(),
            log,
            extra_flags,
            process,
            address,
        }
    }

    fn spawn(berth: &Berth, data: &Path, log: &Path, listen: &str, extra_flags: &[String]) -> Process {
        let mut command = berth.command(&["store", "--listen-client", listen, "--listen-peer", "127.0.0.1:0"]);
        command.arg("--data-dir").arg(data).args(extra_flags);
        Process::start(&mut command, log)
    }

    /// Restarts the store with the same data and port after [`Store::kill`] or [`Store::stop`].
    ///
    /// # Panics
    /// If the store does not become ready.
    pub fn restart(&mut self) {
        let log_offset = self.process.output().len();
        self.process = Self::spawn(
            &self.berth,
            &self.data,
            &self.log,
            &self.address.to_string(),
            &self.extra_flags,
        );
        wait_ready(&mut self.process, log_offset, "client");
    }

    /// Kills the store with SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Stops the store with SIGTERM and expects a clean exit.
    ///
    /// # Panics
    /// When the exit status is not 0.
    pub fn stop(&mut self) {
        let status = self.process.stop();
        assert!(
            status.success(),
            "the store exited with {status}:\n{}",
            self.process.output()
        );
    }

    /// The client address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The client URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The store's log output.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.output()
    }

    /// The store's PID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }
}

fn parse_first_address(list: &str) -> SocketAddr {
    let first = list.split(',').next().unwrap_or_default();
    first
        .parse()
        .unwrap_or_else(|error| panic!("not an address ({error}): {list}"))
}

/// A `berth engine` process with its own bridge, nftables table, cgroup and subnet, all removed on drop.
#[derive(Debug)]
pub struct Engine {
    berth: Berth,
    scratch_path: PathBuf,
    name: String,
    subnet: String,
    extra_flags: Vec<String>,
    process: Process,
}

impl Engine {
    /// Starts an engine and waits until it is ready.
    ///
    /// # Panics
    /// If the engine does not become ready.
    #[must_use]
    pub fn start(berth: &Berth, scratch: &Scratch, extra_flags: &[&str]) -> Self {
        Self::start_with_subnet(berth, scratch, &scratch.subnet(), extra_flags)
    }

    /// Like `start`, with a subnet that the caller must ensure is free.
    ///
    /// # Panics
    /// If the engine does not become ready.
    #[must_use]
    pub fn start_with_subnet(berth: &Berth, scratch: &Scratch, subnet: &str, extra_flags: &[&str]) -> Self {
        let (name, subnet) = (scratch.name(), subnet.to_owned());
        let split = std::env::var_os(FORCE_PRIVILEGE_SPLIT_ENV).map(|_| &PRIVILEGE_SPLIT_FLAG);
        let split = split.filter(|flag| !extra_flags.contains(flag));
        let extra_flags: Vec<String> = extra_flags.iter().chain(split).map(|flag| (*flag).to_owned()).collect();
        let path = scratch.path().to_path_buf();
        let process = Self::spawn(berth, &path, &name, &subnet, &extra_flags);
        // Construct the `Engine` before waiting for readiness, so that its `Drop` cleans up if the wait panics.
        let mut engine = Self {
            berth: berth.clone(),
            scratch_path: path,
            name,
            subnet,
            extra_flags,
            process,
        };
        wait_ready(&mut engine.process, 0, "socket");
        engine
    }

    fn spawn(berth: &Berth, path: &Path, name: &str, subnet: &str, extra_flags: &[String]) -> Process {
        let mut command = berth.command(&["engine"]);
        command
            .arg("--data-dir")
            .arg(path.join("engine"))
            .arg("--run-dir")
            .arg(path.join("run"))
            .arg("--socket")
            .arg(path.join("berth.sock"))
            .args([
                "--bridge",
                name,
                "--table",
                name,
                "--cgroup-parent",
                name,
                "--subnet",
                subnet,
            ])
            .args(extra_flags);
        Process::start(&mut command, &path.join("engine.log"))
    }

    /// The path of the engine's API socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.scratch_path.join("berth.sock")
    }

    /// The socket URL for `docker -H`.
    #[must_use]
    pub fn socket_url(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Kills the engine with SIGKILL; its containers keep running.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Stops the engine with SIGTERM and expects a clean exit.
    ///
    /// # Panics
    /// When the exit status is not 0.
    pub fn stop(&mut self) {
        let status = self.process.stop();
        assert!(
            status.success(),
            "the engine exited with {status}:\n{}",
            self.process.output()
        );
    }

    /// Restarts the engine with the same data directory.
    ///
    /// # Panics
    /// If the engine does not become ready.
    pub fn restart(&mut self) {
        let log_offset = self.process.output().len();
        self.process = Self::spawn(
            &self.berth,
            &self.scratch_path,
            &self.name,
            &self.subnet,
            &self.extra_flags,
        );
        wait_ready(&mut self.process, log_offset, "socket");
    }

    /// The engine's log output.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.output()
    }

    /// The engine's PID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Lists the resources that this engine still has on the host.
    #[must_use]
    pub fn leftovers(&self) -> LeakedResources {
        LeakedResources::find_by_names(&[&self.name, &self.scratch_path.to_string_lossy()])
    }

    /// Stops every container and removes all of this engine's resources from the host, whatever state it is in.
    pub fn teardown(&mut self) {
        if self.process.exit_status().is_none() {
            self.process.kill();
        }
        let extra_flags: Vec<String> = self
            .extra_flags
            .iter()
            .filter(|flag| *flag != "--stop-containers")
            .cloned()
            .chain(["--stop-containers".to_owned()])
            .collect();
        let log_offset = self.process.output().len();
        self.process = Self::spawn(&self.berth, &self.scratch_path, &self.name, &self.subnet, &extra_flags);
        let ready = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait_ready(&mut self.process, log_offset, "socket")
        }));
        if ready.is_ok() {
            self.process.stop();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.process.exit_status().is_none() || !self.leftovers().0.is_empty() {
            self.teardown();
        }
    }
}
