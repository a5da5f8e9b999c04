//! Development tasks: `cargo xtask check|test|ci|bench|peers|package|hosts|doc`.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod archives;
mod baselines;
mod cargo;
mod hosts;
mod package;
mod packages;
mod portable;
mod servers;
mod suite;

use std::env;
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};

use crate::suite::TestSelection;

/// The environment variable that enables the full, slow test run.
const FULL_RUN_ENV: &str = "BERTH_TEST_FULL";

const USAGE: &str = "usage: cargo xtask COMMAND

commands:
  check         quick feedback after an edit: formatting, lints, tidy, unit tests, simulators and a smoke test of each API
  test          formatting, lints and every test; with BERTH_TEST_FULL=1 also rustdoc, and long tests with all their rounds
  test NAME..   only the tests whose full name contains a NAME, such as swarm, berth-store or docker_api::exec
  ci            test, plus the dependency rules where cargo-deny is installed
  bench [ARGS]  benchmark Berth against the newest etcd, crun, runc and docker that Debian has, and print the ratios
  peers         unpack the benchmark baselines without installing, and print the directory: BERTH_PEERS for berth-bench
  package [PROFILE]
                build this commit for glibc 2.28, with cargo's profile dist unless another one is named: a Debian package,
                a plain archive, and an image that runs a store
  hosts [NAME..]
                boot stock Debian hosts in QEMU and test the packages and berth machine; NAME is a release or a case
  doc           build the API documentation of every crate";

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1);
    let command = arguments.next().unwrap_or_default();
    let rest: Vec<String> = arguments.collect();
    let result = match command.as_str() {
        "check" => check(),
        "test" if rest.is_empty() => test(),
        "test" => suite::run(&TestSelection::Named(rest)),
        "ci" => test().and_then(|()| run_cargo_deny()),
        "bench" => bench(&rest),
        "peers" => baselines::ensure_unpacked().map(|dir| println!("{}", dir.display())),
        "package" => package::build(rest.first().map_or("dist", String::as_str)).map(|artifacts| {
            println!();
            for file in [artifacts.package, artifacts.archive, artifacts.image] {
                println!("{}", file.display());
            }
        }),
        "hosts" => hosts::run(&rest),
        "doc" => build_docs(),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask {command}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn is_full_run() -> bool {
    env::var_os(FULL_RUN_ENV).is_some_and(|value| value == "1")
}

fn check_format() -> anyhow::Result<()> {
    cargo::run(&["fmt", "--all", "--check"])
}

fn check() -> anyhow::Result<()> {
    check_format()?;
    suite::run(&TestSelection::Quick)
}

fn test() -> anyhow::Result<()> {
    check_format()?;
    // rustdoc takes two minutes, so only the full run includes it.
    if is_full_run() {
        build_docs()?;
    }
    suite::run(&TestSelection::All)
}

fn run_cargo_deny() -> anyhow::Result<()> {
    let is_installed = Command::new("cargo-deny")
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success());
    if !is_installed {
        println!("skipped: dependency rules (cargo-deny is not installed)");
        return Ok(());
    }
    cargo::run(&["deny", "check", "bans", "licenses", "sources"])
}

/// Benchmarks the release build (`dist` profile), building it once.
fn bench(arguments: &[String]) -> anyhow::Result<()> {
    packages::install(packages::BENCHMARK_PACKAGES)?;
    let both = ["--package", "berth", "--package", "berth-bench"];
    let built = cargo::run_build(&[&["build", "--profile", "dist"][..], &both].concat())?;
    let program = built
        .iter()
        .filter(|message| message["target"]["name"] == "berth-bench")
        .find_map(|message| message["executable"].as_str())
        .context("cargo built no berth-bench")?;
    let mut command = Command::new(program);
    command.args(arguments);
    let status = if arguments
        .first()
        .is_some_and(|name| name == "projects" || name == "backups")
    {
        // These benchmarks need no unpacked baseline, but the tests' sshd, restic and PostgreSQL.
        let servers = servers::unpack(&cargo::repository_root().join("target"))?;
        suite::sandbox::with_server_packages_mounted(&servers, || Ok(command.status()?))?
    } else {
        command.env("BERTH_PEERS", baselines::ensure_unpacked()?).status()?
    };
    if !status.success() {
        bail!("berth-bench: {status}");
    }
    Ok(())
}

fn build_docs() -> anyhow::Result<()> {
    cargo::run_with_env(&["doc", "--workspace", "--no-deps"], &[("RUSTDOCFLAGS", "-D warnings")])
}
