//! Builds the client for Apple silicon on Linux, with zig as the C compiler and linker. Nothing here can run it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::package::{VERSION, run_checked};
use crate::toolchain::{Target, Toolchain};
use crate::{archives, cargo, notices};

const TARGET: Target = Target {
    triple: "aarch64-apple-darwin",
    name: "macos",
    conda_version: "1.96",
};

/// Fails unless the client compiles without a warning.
pub(crate) fn check() -> anyhow::Result<()> {
    let Some(toolchain) = Toolchain::find(&TARGET)? else {
        println!("skipped: the client for macOS ({})", TARGET.advice());
        return Ok(());
    };

    let messages = run_on_client(&toolchain, &["check"])?;
    let has_warnings = messages.iter().any(|message| message["message"]["level"] == "warning");
    ensure!(!has_warnings, "the client for macOS has warnings");
    Ok(())
}

/// Builds the client, and returns its archive in `out_dir`.
pub(crate) fn build_archive(profile: &str, out_dir: &Path) -> anyhow::Result<PathBuf> {
    let toolchain =
        Toolchain::find(&TARGET)?.with_context(|| format!("cannot build for macOS: {}", TARGET.advice()))?;
    let messages = run_on_client(&toolchain, &["zigbuild", "--profile", profile])?;
    let program = messages.iter().find_map(|message| message["executable"].as_str());

    let name = format!("berth-client-{VERSION}-macos-arm64");
    let staging = out_dir.join(&name);
    fs::create_dir_all(&staging)?;
    fs::copy(program.context("cargo built no program")?, staging.join("berth"))?;
    fs::copy(cargo::repository_root().join("LICENSE"), staging.join("LICENSE"))?;
    fs::write(staging.join("THIRD-PARTY"), notices::render(&messages)?)?;

    // Not `.tar.gz`, so that the manual's `berth-*.tar.gz` stays the archive for hosts.
    let archive = out_dir.join(format!("{name}.tgz"));
    run_checked(archives::tar_create_command(out_dir, &archive).args(["--owner=0", "--group=0", &name]))?;
    fs::remove_dir_all(staging)?;
    Ok(archive)
}

/// Runs a subcommand of cargo-zigbuild on the root package, and returns cargo's messages.
fn run_on_client(toolchain: &Toolchain, subcommand: &[&str]) -> anyhow::Result<Vec<Value>> {
    let selection = ["--locked", "--package", "berth", "--target", TARGET.triple];
    toolchain.run(&[subcommand, &selection].concat(), &[])
}
