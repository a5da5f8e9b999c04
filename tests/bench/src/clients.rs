//! The Docker CLI with buildx and Compose, used against both Berth and dockerd.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_harness::{Scratch, reference_client_path};

/// The directory where distribution packages install Docker CLI plugins.
pub(crate) const PLUGIN_DIR: &str = "/usr/libexec/docker/cli-plugins";

/// The Docker CLI, with a private configuration directory.
#[derive(Clone)]
pub(crate) struct Client {
    program: PathBuf,
    config_dir: PathBuf,
}

impl Client {
    pub(crate) fn new(scratch: &Scratch) -> anyhow::Result<Self> {
        let config_dir = scratch.join("client");
        let plugins = config_dir.join("cli-plugins");
        std::fs::create_dir_all(&plugins)?;
        for name in ["docker-buildx", "docker-compose"] {
            let program = reference_client_path(&format!("{PLUGIN_DIR}/{name}"));
            ensure!(program.exists(), "{} is missing", program.display());
            symlink(program, plugins.join(name))?;
        }
        let program = reference_client_path("/usr/bin/docker");
        Ok(Self { program, config_dir })
    }

    /// Builds a Docker CLI command for the daemon at `socket`.
    pub(crate) fn command(&self, socket: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(args)
            .env("DOCKER_HOST", format!("unix://{}", socket.display()))
            .env("DOCKER_CONFIG", &self.config_dir)
            .stdin(Stdio::null());
        command
    }

    /// Runs a Docker CLI command and returns its duration in milliseconds.
    pub(crate) fn time_command(&self, socket: &Path, args: &[&str]) -> anyhow::Result<f64> {
        time_command(&mut self.command(socket, args))
    }

    /// The version printed by the given Docker CLI or plugin command.
    pub(crate) fn version(&self, tokens: &[&str]) -> anyhow::Result<String> {
        printed_version(&mut self.command(Path::new("/nonexistent"), tokens))
    }
}

/// The first version number in a command's output, without a distribution's suffix.
pub(crate) fn printed_version(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut tokens = stdout.split_whitespace().map(|token| token.trim_start_matches('v'));
    let version = tokens.find(|token| token.starts_with(|character: char| character.is_ascii_digit()));
    let version = version.with_context(|| format!("no version in {stdout:?}"))?;
    let end = version.find(|character: char| !character.is_ascii_digit() && character != '.');
    Ok(version[..end.unwrap_or(version.len())].to_owned())
}

/// Runs a command to completion and returns its duration in milliseconds.
pub(crate) fn time_command(command: &mut Command) -> anyhow::Result<f64> {
    let started = Instant::now();
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let time = started.elapsed().as_secs_f64() * 1e3;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stderr}");
    Ok(time)
}
