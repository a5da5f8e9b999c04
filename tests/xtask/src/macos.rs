//! Builds the client for Apple silicon on Linux, with zig as the C compiler and linker. Nothing here can run it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::package::{VERSION, capture_stdout, run_checked};
use crate::{archives, cargo, directories, notices, packages, portable};

const TARGET: &str = "aarch64-apple-darwin";

/// A compiler and its standard library for the target, for a machine whose own toolchain lacks the latter.
const CONDA_PACKAGES: [&str; 2] = ["rust=1.96", "rust-std-aarch64-apple-darwin"];

const NO_TOOLCHAIN: &str = "run `rustup target add aarch64-apple-darwin`, or install micromamba";

/// A Rust toolchain that has the target.
#[derive(Debug)]
enum Toolchain {
    Own,
    /// The directory of its programs.
    Conda(PathBuf),
}

/// Fails unless the client compiles without a warning.
pub(crate) fn check() -> anyhow::Result<()> {
    let Some(toolchain) = Toolchain::find()? else {
        println!("skipped: the client for macOS ({NO_TOOLCHAIN})");
        return Ok(());
    };

    let messages = toolchain.cargo(&["check"])?;
    let has_warnings = messages.iter().any(|message| message["message"]["level"] == "warning");
    ensure!(!has_warnings, "the client for macOS has warnings");
    Ok(())
}

/// Builds the client, and returns its archive in `out_dir`.
pub(crate) fn build_archive(profile: &str, out_dir: &Path) -> anyhow::Result<PathBuf> {
    let toolchain = Toolchain::find()?.with_context(|| format!("cannot build for macOS: {NO_TOOLCHAIN}"))?;
    let messages = toolchain.cargo(&["zigbuild", "--profile", profile])?;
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

impl Toolchain {
    /// Installs one if needed. `None` if there is no way to.
    fn find() -> anyhow::Result<Option<Self>> {
        let library = capture_stdout(Command::new("rustc").args(["--print=target-libdir", "--target", TARGET]))?;
        if Path::new(library.trim_end()).exists() {
            return Ok(Some(Self::Own));
        }

        let prefix = directories::cache("rust-macos")?;
        let (stamp_file, required) = (prefix.join("made-from"), CONDA_PACKAGES.join(" "));
        if !fs::read_to_string(&stamp_file).is_ok_and(|installed| installed == required) {
            if Command::new("micromamba").arg("--version").output().is_err() {
                return Ok(None);
            }
            println!("== installing {required}");
            drop(fs::remove_dir_all(&prefix));
            run_checked(
                Command::new("micromamba")
                    .args(["create", "-qy", "--override-channels", "-c", "conda-forge", "-p"])
                    .arg(&prefix)
                    .args(CONDA_PACKAGES),
            )?;
            fs::write(stamp_file, required)?;
        }
        Ok(Some(Self::Conda(prefix.join("bin"))))
    }

    /// Runs a subcommand of cargo-zigbuild on the root package, and returns cargo's messages.
    fn cargo(&self, subcommand: &[&str]) -> anyhow::Result<Vec<Value>> {
        packages::install(&[packages::PIP])?;
        let tools = portable::ensure_tools()?;
        let arguments = [subcommand, &["--locked", "--package", "berth", "--target", TARGET]].concat();

        let mut build = cargo::command_without_cargo_env(tools.join("bin/cargo-zigbuild").as_os_str());
        build.args(&arguments).env("PYTHONPATH", tools);
        if let Self::Conda(programs) = self {
            // Two compilers in one directory would rebuild each other's build scripts.
            let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
            build
                .env("CARGO", programs.join("cargo"))
                .env("RUSTC", programs.join("rustc"))
                .env("CARGO_TARGET_DIR", target.join("macos"));
        }
        cargo::run_build_command(&arguments, build)
    }
}
