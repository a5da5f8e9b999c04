//! Finds a Rust toolchain for a target, and runs it with zig as the C compiler and linker.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;

use crate::package::{capture_stdout, run_checked};
use crate::{cargo, directories, packages};

/// The pip packages that provide zig and `cargo zigbuild`.
const ZIGBUILD_PIP_PACKAGES: [&str; 2] = ["ziglang==0.17.1", "cargo-zigbuild==0.24.1"];

/// A target that this machine's own toolchain may lack.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) triple: &'static str,
    /// Names its directories in the cache and in `target`.
    pub(crate) name: &'static str,
    /// A version of Rust for which conda-forge has the target's standard library.
    pub(crate) conda_version: &'static str,
}

impl Target {
    /// What to do if [`Toolchain::find`] finds none.
    pub(crate) fn advice(&self) -> String {
        format!("run `rustup target add {}`, or install micromamba", self.triple)
    }
}

#[derive(Debug)]
pub(crate) enum Toolchain {
    Own,
    Conda { programs: PathBuf, name: &'static str },
}

impl Toolchain {
    /// Installs one if needed. `None` if there is no way to.
    pub(crate) fn find(target: &Target) -> anyhow::Result<Option<Self>> {
        let library = capture_stdout(Command::new("rustc").args(["--print=target-libdir", "--target", target.triple]))?;
        if Path::new(library.trim_end()).exists() {
            return Ok(Some(Self::Own));
        }

        let prefix = directories::cache(&format!("rust-{}", target.name))?;
        let conda_packages = [
            format!("rust={}", target.conda_version),
            format!("rust-std-{}", target.triple),
        ];
        let (stamp_file, required) = (prefix.join("made-from"), conda_packages.join(" "));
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
                    .args(conda_packages),
            )?;
            fs::write(stamp_file, required)?;
        }

        Ok(Some(Self::Conda {
            programs: prefix.join("bin"),
            name: target.name,
        }))
    }

    /// Runs a subcommand of cargo-zigbuild, and returns cargo's messages.
    pub(crate) fn run(&self, arguments: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<Vec<Value>> {
        let tools = ensure_zigbuild()?;
        let mut build = cargo::command_without_cargo_env(tools.join("bin/cargo-zigbuild").as_os_str());
        build.args(arguments).envs(environment.iter().copied());
        build.env("PYTHONPATH", tools);

        if let Self::Conda { programs, name } = self {
            // Two compilers in one directory would rebuild each other's build scripts.
            let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
            build
                .env("CARGO", programs.join("cargo"))
                .env("RUSTC", programs.join("rustc"))
                .env("CARGO_TARGET_DIR", target.join(name));
        }
        cargo::run_build_command(arguments, build)
    }
}

/// Returns the directory of zig and cargo-zigbuild, installing them if they are missing.
fn ensure_zigbuild() -> anyhow::Result<PathBuf> {
    let dir = directories::cache("zig")?;
    let (stamp_file, required) = (dir.join("made-from"), ZIGBUILD_PIP_PACKAGES.join(" "));
    if fs::read_to_string(&stamp_file).is_ok_and(|installed| installed == required) {
        return Ok(dir);
    }

    packages::install(&[packages::PIP])?;
    println!("== installing {required}");
    drop(fs::remove_dir_all(&dir));
    run_checked(
        Command::new("pip3")
            // It installs into a directory of its own, so its warning about the system's packages does not apply.
            .env("PIP_ROOT_USER_ACTION", "ignore")
            .args(["install", "--quiet", "--target"])
            .arg(&dir)
            .args(ZIGBUILD_PIP_PACKAGES),
    )?;
    fs::write(stamp_file, required)?;
    Ok(dir)
}
