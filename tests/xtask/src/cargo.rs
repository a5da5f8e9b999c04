//! Calls of cargo, told of and timed.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, bail};
use serde_json::Value;

/// The top of the repository.
pub(crate) fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_path_buf()
}

/// A call of cargo as from a shell. What `cargo run` tells this program of itself would have crates built anew whose
/// build scripts look at such variables.
fn command(arguments: &[&str]) -> Command {
    let mut command = command_of(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// The same of a program that calls cargo.
pub(crate) fn command_of(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root());
    let own = ["CARGO_PKG_", "CARGO_MANIFEST_"];
    for (name, _) in env::vars_os() {
        let named = name.to_string_lossy();
        if own.iter().any(|prefix| named.starts_with(prefix)) {
            command.env_remove(&name);
        }
    }
    command
}

pub(crate) fn run(arguments: &[&str]) -> anyhow::Result<()> {
    run_with(arguments, &[])
}

pub(crate) fn run_with(arguments: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<()> {
    timed(arguments, command(arguments).envs(environment.iter().copied())).map(drop)
}

/// What a build made: cargo's messages, of which there is one for each artifact.
pub(crate) fn built(arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
    artifacts(arguments, command(arguments))
}

/// The same of a command that has its arguments already; `arguments` are told to people.
pub(crate) fn artifacts(arguments: &[&str], mut build: Command) -> anyhow::Result<Vec<Value>> {
    build
        .arg("--message-format=json-render-diagnostics")
        .stdout(Stdio::piped());
    let said = timed(arguments, &mut build)?;
    let messages = said.split(|byte| *byte == b'\n');
    Ok(messages
        .filter_map(|message| serde_json::from_slice(message).ok())
        .collect())
}

/// Runs cargo to its end; gives what it said, where that was asked for.
fn timed(arguments: &[&str], command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let line = format!("cargo {}", arguments.join(" "));
    println!("\n== {line}");
    let started = Instant::now();
    let output = command
        .spawn()
        .and_then(std::process::Child::wait_with_output)
        .with_context(|| format!("could not run {line}"))?;
    println!(
        "== {line}: {} after {} s",
        output.status,
        started.elapsed().as_secs()
    );
    if !output.status.success() {
        bail!("{line} failed");
    }
    Ok(output.stdout)
}
