//! Runs unmodified Docker CLIs against a socket.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use nix::unistd::Pid;

use crate::process::{CommandOutput, run};

/// Debian 13's CLI, which `cargo xtask` provides on every release.
pub const DOCKER: &str = "/usr/lib/berth-tests/bin/docker";
/// The CLI of this release's `docker.io`, which is 20.10 on Debian 12.
const DEBIAN_DOCKER: &str = "/usr/bin/docker";

/// Timeout for a docker command in a test.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// One docker client program pointed at one daemon.
#[derive(Debug, Clone)]
pub struct DockerCli {
    program: PathBuf,
    host: String,
    config: PathBuf,
    /// The client version, e.g. `20.10.24`.
    pub version: String,
}

impl DockerCli {
    /// Builds a docker command without running it.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("-H")
            .arg(&self.host)
            .args(arguments)
            .env("DOCKER_CONFIG", &self.config)
            // Tune the Go runtime: by default, a short docker command spends a seventh of its time on garbage
            // collection and idle threads.
            .envs([("GOGC", "400"), ("GOMAXPROCS", "1")])
            .env_remove("DOCKER_HOST")
            .env_remove("DOCKER_CONTEXT")
            .env_remove("DOCKER_API_VERSION")
            .stdin(Stdio::null());
        command
    }

    /// Reads a field of a container's inspect output by JSON pointer. Calls the API directly instead of
    /// running the CLI.
    ///
    /// # Panics
    /// When there is no such container or field.
    pub fn inspect(&self, container: &str, pointer: &str) -> String {
        let socket = Path::new(self.host.trim_start_matches("unix://"));
        let target = format!("/containers/{container}/json");
        let document = crate::request_unix(socket, "GET", &target, &[], b"").unwrap().json();
        let value = document
            .pointer(pointer)
            .unwrap_or_else(|| panic!("no {pointer} in {document}"));
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    }

    /// Runs a docker command and waits for it to exit.
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments), COMMAND_TIMEOUT)
    }

    /// Runs a docker command, asserts success, and returns its stdout without trailing newlines.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let finished = self.run(arguments);
        assert_eq!(
            finished.code, 0,
            "docker {} {arguments:?} failed with {}:\n{}{}",
            self.version, finished.code, finished.stdout, finished.stderr
        );
        finished.stdout.trim_end_matches('\n').to_owned()
    }
}

/// The main processes of an engine's running containers, without those that exit or are removed meanwhile.
pub(crate) fn running_container_pids(socket: &Path) -> Vec<Pid> {
    let get = |target: &str| crate::request_unix(socket, "GET", target, &[], b"").unwrap().json();
    let pid_of = |row: &serde_json::Value| {
        let container = get(&format!("/containers/{}/json", row["Id"].as_str()?));
        let pid = i32::try_from(container["State"]["Pid"].as_i64()?).ok()?;
        (pid > 0).then_some(Pid::from_raw(pid))
    };
    let rows = get("/containers/json");
    rows.as_array().unwrap().iter().filter_map(pid_of).collect()
}

/// One client per version of the Docker CLI that the tests use, newest first.
///
/// # Panics
/// If no Docker CLI is installed.
#[must_use]
pub fn installed_docker_clis(socket: &Path, config: &Path) -> Vec<DockerCli> {
    static DOCKER_BINARIES: OnceLock<Vec<(PathBuf, String)>> = OnceLock::new();
    let installed = DOCKER_BINARIES.get_or_init(find_docker_binaries);
    assert!(!installed.is_empty(), "{DOCKER} is missing: use `cargo xtask test`");
    let client = |(program, version): &(PathBuf, String)| DockerCli {
        program: program.clone(),
        host: format!("unix://{}", socket.display()),
        config: config.to_path_buf(),
        version: version.clone(),
    };
    installed.iter().map(client).collect()
}

/// Finds the installed Docker CLIs, as (path, version).
fn find_docker_binaries() -> Vec<(PathBuf, String)> {
    let mut installed: Vec<(PathBuf, String)> = Vec::new();
    for program in [DOCKER, DEBIAN_DOCKER].map(PathBuf::from) {
        if !program.exists() {
            continue;
        }
        let version_text = version_output(&program);
        let version = version_text.split_whitespace().nth(2).unwrap_or_default();
        // Strip the `+...` suffix that Debian adds to the version.
        let version = version.trim_end_matches(',').split('+').next().unwrap_or_default();
        if !version.is_empty() && installed.iter().all(|(_, other)| other != version) {
            installed.push((program, version.to_owned()));
        }
    }
    installed
}

/// The output of `--version`, or an empty string on failure. Cached across the tests of one run.
fn version_output(program: &Path) -> String {
    let name = program.to_string_lossy().replace('/', "_");
    let cache = std::env::var_os("BERTH_TEST_CACHE").map(|dir| Path::new(&dir).join(name));
    let cached = cache.as_ref().and_then(|file| std::fs::read_link(file).ok());
    if let Some(cached) = cached {
        return cached.to_string_lossy().into_owned();
    }
    let finished = run(Command::new(program).arg("--version"), COMMAND_TIMEOUT);
    let version_text = if finished.code == 0 {
        finished.stdout
    } else {
        String::new()
    };
    if let Some(file) = cache {
        // Cache the version output as the target of a symlink, because a symlink is created atomically.
        // Ignore the error if another test created it first.
        drop(std::os::unix::fs::symlink(&version_text, file));
    }
    version_text
}
