//! Runs cargo commands, logging and timing each.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, bail};
use serde_json::Value;

/// The repository root.
pub(crate) fn repository_root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_path_buf()
}

/// Builds a cargo command without the variables that `cargo run` sets for xtask. They would trigger rebuilds
/// of crates whose build scripts read them.
fn command(arguments: &[&str]) -> Command {
    let mut command = command_without_cargo_env(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// Like `command`, for another program that invokes cargo.
pub(crate) fn command_without_cargo_env(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(repository_root());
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
    run_with_env(arguments, &[])
}

pub(crate) fn run_with_env(arguments: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<()> {
    run_timed(arguments, command(arguments).envs(environment.iter().copied())).map(drop)
}

/// Like `run_build_command`, with plain cargo.
pub(crate) fn run_build(arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
    run_build_command(arguments, command(arguments))
}

/// Like `run_build_command`, with `tests/rustc.sh` as the rustc wrapper, which also lints. The user's
/// `CARGO_INCREMENTAL` overrides `is_incremental`.
pub(crate) fn run_build_with_lints(arguments: &[&str], is_incremental: bool) -> anyhow::Result<Vec<Value>> {
    let mut build = command(arguments);
    if env::var_os("CARGO_INCREMENTAL").is_none() {
        build.env("CARGO_INCREMENTAL", if is_incremental { "1" } else { "0" });
    }
    build.env("RUSTC_WORKSPACE_WRAPPER", repository_root().join("tests/rustc.sh"));
    run_build_command(arguments, build)
}

/// Runs a build and returns cargo's JSON messages, which include one per artifact. `arguments` is only for the log.
pub(crate) fn run_build_command(arguments: &[&str], mut build: Command) -> anyhow::Result<Vec<Value>> {
    build.arg("--message-format=json").stdout(Stdio::piped());
    run_timed(arguments, &mut build)
}

/// Reads cargo's JSON messages and prints the compiler diagnostics. Skips duplicates, which arise because a
/// crate is compiled again for its unit tests.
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

/// Runs cargo to completion and returns its JSON messages if stdout is piped.
fn run_timed(arguments: &[&str], command: &mut Command) -> anyhow::Result<Vec<Value>> {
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
