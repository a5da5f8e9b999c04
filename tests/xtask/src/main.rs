//! Development tasks: `cargo xtask check|test|ci|fuzz|bench|peers|package|macos|release|demos|hosts|arm|doc`.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod architecture;
mod archives;
mod arm;
mod baselines;
mod cargo;
mod demos;
mod directories;
mod fuzz;
mod hosts;
mod macos;
mod notices;
mod package;
mod packages;
mod portable;
mod release;
mod servers;
mod suite;
mod toolchain;

use std::env;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::Context as _;

use crate::architecture::Architecture;
use crate::package::ReleaseArtifacts;
use crate::suite::TestSelection;

/// The environment variable that enables the full, slow test run.
const FULL_RUN_ENV: &str = "BERTH_TEST_FULL";

const USAGE: &str = "usage: cargo xtask COMMAND

commands:
  check         quick feedback after an edit: formatting, lints, tidy, unit tests, simulators and a smoke test of each API
  test          the first tier: check, and black-box tests of every feature that the README names
  test --rest   the second tier: all other tests, and a check that the client compiles for macOS
  test --all    both tiers; with BERTH_TEST_FULL=1 also rustdoc, and long tests with all their rounds
  test [NAME..] [--except NAME..]
                select tests by parts of their full names, such as cluster, berth-store or docker_api::exec
  ci            test --all, plus the dependency rules where cargo-deny is installed
  fuzz [NAME..] run each fuzz target for ten minutes, or for BERTH_FUZZ_SECONDS; needs cargo-fuzz
  bench [ARGS]  benchmark Berth against the newest packaged etcd, crun, runc, docker and proxies, and print the ratios
  peers         unpack the benchmark baselines without installing, and print the directory: BERTH_PEERS for berth-bench
  package [--arm64] [PROFILE]
                build this commit for glibc 2.28, with cargo's profile dist unless another one is named: a Debian package,
                a plain archive, and an image that runs a store
  release [--arm64]
                package an unmodified commit that the changelog describes, check the binary, and write SHA256SUMS;
                without --arm64, also build the client for macOS
  macos [PROFILE]
                build only the archive of the client for Apple silicon
  demos [package | cargo [FLAG..]]
                run both demos outside the checkout, from the Debian package and from cargo install --git with the FLAGs
  hosts [--prepare] [NAME..]
                boot stock Debian hosts in QEMU and test the packages and berth machine; NAME is a release or a case;
                --prepare only builds the disks
  arm [demo | isolation | mixed]
                test the packages for arm64 on an emulated host, alone and in a cluster with this machine
  doc           build the API documentation of every crate

With BERTH_PACKAGES=DIR, bench, demos and hosts use the packages in DIR instead of building them, and test runs
their binary wherever it needs no hook. BERTH_ARM64_PACKAGES=DIR does the same for arm.";

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1);
    let command = arguments.next().unwrap_or_default();
    let rest: Vec<String> = arguments.collect();
    let result = match command.as_str() {
        "check" => test(&TestSelection::Quick),
        "test" => TestSelection::parse(&rest).and_then(|selection| test(&selection)),
        "ci" => test(&TestSelection::All).and_then(|()| run_cargo_deny()),
        "bench" => bench(&rest),
        "peers" => baselines::ensure_unpacked().map(|dir| println!("{}", dir.display())),
        "package" => build_packages(&rest),
        "macos" => macos::build_archive(
            rest.first().map_or(package::PROFILE, String::as_str),
            &package::output_dir(Architecture::Native),
        )
        .map(|archive| println!("{}", archive.display())),
        "release" => release::run(Architecture::from_arguments(&rest).0),
        "demos" => demos::run(&rest),
        "hosts" => hosts::run(&rest),
        "arm" => arm::run(&rest),
        "fuzz" => fuzz::run(&rest),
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

fn test(selection: &TestSelection) -> anyhow::Result<()> {
    if !matches!(selection, TestSelection::SecondTier | TestSelection::Named { .. }) {
        cargo::run(&["fmt", "--all", "--check"])?;
    }
    // rustdoc takes two minutes, so only the full run includes it.
    if is_full_run() && matches!(selection, TestSelection::All) {
        build_docs()?;
    }
    if matches!(selection, TestSelection::SecondTier | TestSelection::All) {
        macos::check()?;
    }
    suite::run(selection)
}

fn build_packages(arguments: &[String]) -> anyhow::Result<()> {
    let (architecture, others) = Architecture::from_arguments(arguments);
    let artifacts = package::build(others.first().unwrap_or(&package::PROFILE), architecture)?;
    for file in artifacts.files() {
        println!("{}", file.display());
    }
    Ok(())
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

/// Benchmarks the Debian package's binary, unless `BERTH_BENCH_PROGRAM` names another.
fn bench(arguments: &[String]) -> anyhow::Result<()> {
    const PROGRAM_ENV: &str = "BERTH_BENCH_PROGRAM";
    packages::install(&[packages::BENCHMARK_PACKAGES, packages::PACKAGING_PACKAGES].concat())?;
    let artifacts = env::var_os(PROGRAM_ENV)
        .is_none()
        .then(|| ReleaseArtifacts::given_or_built(Architecture::Native))
        .transpose()?;
    // Either shares the crates of the build that it is likely to measure.
    let mut command = Command::new(match artifacts {
        Some(_) => portable::build_benchmarks(package::PROFILE)?,
        None => build_release_benchmarks()?,
    });
    command
        .args(arguments)
        .env("BERTH_PEERS", baselines::ensure_unpacked()?);
    if let Some(artifacts) = &artifacts {
        command.env(PROGRAM_ENV, artifacts.binary());
    }
    let target = cargo::repository_root().join("target");
    let mut servers = servers::unpack(&target, true)?;
    let own_servers = servers::unpack_packages(packages::BENCHMARK_SERVERS, &target.join("servers"))?;
    servers.push(own_servers);
    suite::sandbox::with_server_packages_mounted(&servers, || package::run_checked(&mut command))
}

fn build_release_benchmarks() -> anyhow::Result<PathBuf> {
    let arguments = ["build", "--release", "-pberth", "-pberth-bench", "--bin=berth-bench"];
    let built = cargo::run_build(&arguments)?;
    let program = built.iter().find_map(|message| message["executable"].as_str());
    Ok(program.context("cargo built no program")?.into())
}

fn build_docs() -> anyhow::Result<()> {
    cargo::run_with_env(&["doc", "--workspace", "--no-deps"], &[("RUSTDOCFLAGS", "-D warnings")])
}
