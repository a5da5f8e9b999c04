//! docker's client with buildx and Compose, the same for both sides.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_harness::{Scratch, peer_client};

/// Where packages have the plugins.
const PLUGINS: &str = "/usr/libexec/docker/cli-plugins";

/// The client, with settings of its own.
#[derive(Clone)]
pub(crate) struct Client {
    program: PathBuf,
    settings: PathBuf,
}

impl Client {
    pub(crate) fn new(scratch: &Scratch) -> anyhow::Result<Self> {
        let settings = scratch.join("client");
        let plugins = settings.join("cli-plugins");
        std::fs::create_dir_all(&plugins)?;
        for name in ["docker-buildx", "docker-compose"] {
            let program = peer_client(&format!("{PLUGINS}/{name}"));
            ensure!(program.exists(), "{} is missing", program.display());
            symlink(program, plugins.join(name))?;
        }
        let program = peer_client("/usr/bin/docker");
        Ok(Self { program, settings })
    }

    /// A command line for a daemon.
    pub(crate) fn command(&self, socket: &Path, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(words)
            .env("DOCKER_HOST", format!("unix://{}", socket.display()))
            .env("DOCKER_CONFIG", &self.settings)
            .stdin(Stdio::null());
        command
    }

    /// Runs a command line to its end; gives its milliseconds.
    pub(crate) fn time(&self, socket: &Path, words: &[&str]) -> anyhow::Result<f64> {
        time(&mut self.command(socket, words))
    }

    /// The version of the client or, with its name, of a plugin.
    pub(crate) fn version(&self, words: &[&str]) -> anyhow::Result<String> {
        let nobody = Path::new("/nonexistent");
        let output = self.command(nobody, words).output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let mut words = said.split_whitespace().map(|word| word.trim_start_matches('v'));
        let version = words.find(|word| word.starts_with(|letter: char| letter.is_ascii_digit()));
        let version = version.with_context(|| format!("no version in {said:?}"))?;
        let end = version.find(|letter: char| !letter.is_ascii_digit() && letter != '.');
        Ok(version[..end.unwrap_or(version.len())].to_owned())
    }
}

/// Runs a command to its end; gives its milliseconds.
pub(crate) fn time(command: &mut Command) -> anyhow::Result<f64> {
    let begun = Instant::now();
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let time = begun.elapsed().as_secs_f64() * 1e3;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {said}");
    Ok(time)
}
