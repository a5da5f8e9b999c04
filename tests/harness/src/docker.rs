//! The stock docker command line clients of this machine, driven against a socket.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use crate::process::{CommandOutput, run};

/// Longest a docker command may take in a test.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// One docker client program pointed at one daemon.
#[derive(Debug, Clone)]
pub struct DockerCli {
    program: PathBuf,
    host: String,
    config: PathBuf,
    /// Its version, e.g. `20.10.24`.
    pub version: String,
}

impl DockerCli {
    /// A command line, not yet run.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("-H")
            .arg(&self.host)
            .args(arguments)
            .env("DOCKER_CONFIG", &self.config)
            // A short command spends a seventh of its time on Go's collector and idle threads.
            .envs([("GOGC", "400"), ("GOMAXPROCS", "1")])
            .env_remove("DOCKER_HOST")
            .env_remove("DOCKER_CONTEXT")
            .env_remove("DOCKER_API_VERSION")
            .stdin(Stdio::null());
        command
    }

    /// A field of a container, by its JSON pointer. For a test's own needs: it starts no client.
    ///
    /// # Panics
    /// When there is no such container or field.
    pub fn inspect(&self, container: &str, pointer: &str) -> String {
        let socket = Path::new(self.host.trim_start_matches("unix://"));
        let target = format!("/containers/{container}/json");
        let document = crate::request_unix(socket, "GET", &target, &[], b"")
            .unwrap()
            .json();
        let value = document
            .pointer(pointer)
            .unwrap_or_else(|| panic!("no {pointer} in {document}"));
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    }

    /// Runs a command line to its end.
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments), COMMAND_TIMEOUT)
    }

    /// Runs it, expects success, and gives its standard output without the last newline.
    ///
    /// # Panics
    /// When it fails.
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

/// Every docker client on this machine, one for each version: one from the PATH if that has another than Debian's, which
/// comes last.
///
/// # Panics
/// When there is none at all.
#[must_use]
pub fn clients(socket: &Path, config: &Path) -> Vec<DockerCli> {
    static PROGRAMS: OnceLock<Vec<(PathBuf, String)>> = OnceLock::new();
    let installed = PROGRAMS.get_or_init(find_docker_binaries);
    assert!(
        !installed.is_empty(),
        "the tests need a docker client: Debian's docker.io has one"
    );
    let client = |(program, version): &(PathBuf, String)| DockerCli {
        program: program.clone(),
        host: format!("unix://{}", socket.display()),
        config: config.to_path_buf(),
        version: version.clone(),
    };
    installed.iter().map(client).collect()
}

/// The clients' programs and versions.
fn find_docker_binaries() -> Vec<(PathBuf, String)> {
    let mut installed: Vec<(PathBuf, String)> = Vec::new();
    let path = std::env::var_os("PATH").unwrap_or_default();
    for dir in std::iter::once(PathBuf::from("/usr/bin")).chain(std::env::split_paths(&path)) {
        let program = dir.join("docker");
        if !program.exists() {
            continue;
        }
        let version_text = version_output(&program);
        let version = version_text.split_whitespace().nth(2).unwrap_or_default();
        // Debian adds its own suffix to the version.
        let version = version
            .trim_end_matches(',')
            .split('+')
            .next()
            .unwrap_or_default();
        if !version.is_empty() && installed.iter().all(|(_, other)| other != version) {
            installed.push((program, version.to_owned()));
        }
    }
    // Most tests take the first. Docker 28 starts in 23 ms and Debian's 20.10 in 38, and a run starts 6,000 clients.
    installed.reverse();
    installed
}

/// What `--version` prints; empty if it fails. The tests of one run share the result.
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
        // A link appears whole or not at all, and another test may have been faster.
        drop(std::os::unix::fs::symlink(&version_text, file));
    }
    version_text
}
