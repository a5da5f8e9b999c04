//! Calls of cargo, logged and timed.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read};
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
    let mut command = clean_command(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// The same of a program that calls cargo.
pub(crate) fn clean_command(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root());
    let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_"];
    for (name, _) in env::vars_os() {
        let name_text = name.to_string_lossy();
        if prefixes.iter().any(|prefix| name_text.starts_with(prefix)) {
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
pub(crate) fn run_build(arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
    artifacts(arguments, command(arguments))
}

/// The same through `tests/rustc.sh`, which also lints.
pub(crate) fn run_build_with_lints(arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
    let mut build = command(arguments);
    build.env("RUSTC_WORKSPACE_WRAPPER", root().join("tests/rustc.sh"));
    artifacts(arguments, build)
}

/// The same of a command that has its arguments already; `arguments` are for the log.
pub(crate) fn artifacts(arguments: &[&str], mut build: Command) -> anyhow::Result<Vec<Value>> {
    build.arg("--message-format=json").stdout(Stdio::piped());
    timed(arguments, &mut build)
}

/// Reads cargo's messages, and prints each diagnostic once: a crate and its unit tests have the same ones.
fn read_messages(output: impl Read) -> Vec<Value> {
    let mut printed = BTreeSet::new();
    let lines = BufReader::new(output).lines().map_while(Result::ok);
    let messages = lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    let print = |message: &Value| {
        if let Some(text) = message["message"]["rendered"].as_str()
            && printed.insert(text.to_owned())
        {
            eprint!("{text}");
        }
    };
    messages.inspect(print).collect()
}

/// Runs cargo to its end, and returns its messages if they were asked for.
fn timed(arguments: &[&str], command: &mut Command) -> anyhow::Result<Vec<Value>> {
    let line = format!("cargo {}", arguments.join(" "));
    println!("\n== {line}");
    let started = Instant::now();
    let mut cargo = command.spawn().with_context(|| format!("could not run {line}"))?;
    let messages = cargo.stdout.take().map(read_messages).unwrap_or_default();
    let status = cargo.wait()?;
    println!("== {line}: {status} after {} s", started.elapsed().as_secs());
    if !status.success() {
        bail!("{line} failed");
    }
    Ok(messages)
}
