//! Builds a binary that runs on any Linux with glibc 2.28 or newer, using zig to link against that version's symbols.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::package::{capture_stdout, run_checked};
use crate::{cargo, directories};

/// The oldest supported glibc, as in Debian 10 and RHEL 8.
const MIN_GLIBC: [u32; 2] = [2, 28];

/// The pip packages that provide zig and `cargo zigbuild`.
const ZIGBUILD_PIP_PACKAGES: [&str; 2] = ["ziglang==0.17.1", "cargo-zigbuild==0.24.1"];

/// Builds berth with the given cargo profile. Returns the binary and cargo's messages.
pub(crate) fn build(profile: &str) -> anyhow::Result<(PathBuf, Vec<Value>)> {
    let (binary, messages) = zigbuild(profile, &[])?;
    check_portability(&capture_stdout(
        Command::new("readelf")
            .args(["--wide", "--version-info", "--dynamic"])
            .arg(&binary),
    )?)?;
    Ok((binary, messages))
}

/// Builds only berth-bench. Berth's package is selected too, so that shared crates keep its features and are reused.
/// A single build of both programs would add the benchmarks' features to berth.
pub(crate) fn build_benchmarks(profile: &str) -> anyhow::Result<PathBuf> {
    Ok(zigbuild(profile, &["--package", "berth-bench", "--bin", "berth-bench"])?.0)
}

fn zigbuild(profile: &str, selection: &[&str]) -> anyhow::Result<(PathBuf, Vec<Value>)> {
    let tools = ensure_tools()?;
    let target = format!(
        "--target={}-unknown-linux-gnu.{}.{}",
        env::consts::ARCH,
        MIN_GLIBC[0],
        MIN_GLIBC[1]
    );
    let mut arguments = vec![
        "zigbuild",
        "--locked",
        "--profile",
        profile,
        &target,
        "--package",
        "berth",
    ];
    arguments.extend(selection);
    let mut build = cargo::command_without_cargo_env(tools.join("bin/cargo-zigbuild").as_os_str());
    build.args(&arguments).env("PYTHONPATH", tools);
    let built = cargo::run_build_command(&arguments, build)?;
    let program = built.iter().find_map(|message| message["executable"].as_str());
    Ok((program.context("cargo built no program")?.into(), built))
}

/// Returns the directory of the build tools, installing them if they are missing.
pub(crate) fn ensure_tools() -> anyhow::Result<PathBuf> {
    let dir = directories::cache("zig")?;
    let (stamp_file, required) = (dir.join("made-from"), ZIGBUILD_PIP_PACKAGES.join(" "));
    if fs::read_to_string(&stamp_file).is_ok_and(|installed| installed == required) {
        return Ok(dir);
    }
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

/// Fails if the `readelf` output shows that the binary needs a newer glibc or any other library.
fn check_portability(readelf_output: &str) -> anyhow::Result<()> {
    let tokens = || readelf_output.split(|letter: char| letter.is_whitespace() || "()[]".contains(letter));
    let mut versions = tokens().filter_map(|token| token.strip_prefix("GLIBC_")).peekable();
    ensure!(versions.peek().is_some(), "no glibc version in the readelf output");
    for version in versions {
        let numbers: Result<Vec<u32>, _> = version.split('.').map(str::parse).collect();
        ensure!(
            numbers.is_ok_and(|numbers| numbers[..] <= MIN_GLIBC[..]),
            "the binary needs GLIBC_{version}"
        );
    }
    let glibc_libraries = [
        "libc.",
        "libm.",
        "libdl.",
        "libpthread.",
        "librt.",
        "libutil.",
        "ld-linux",
    ];
    for library in tokens().filter(|token| token.contains(".so")) {
        ensure!(
            glibc_libraries.iter().any(|name| library.starts_with(name)),
            "the binary needs {library}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_symbols_and_other_libraries_are_refused() {
        let old = "(NEEDED) Shared library: [libc.so.6]\n 2 (GLIBC_2.2.5) 3 (GLIBC_2.3)\n Name: GLIBC_2.28 Flags: none";
        assert!(check_portability(old).is_ok());
        for dependency in ["GLIBC_2.29", "GLIBC_3.0", "GLIBC_ABI_DT_RELR", "libgcc_s.so.1"] {
            let error = check_portability(&format!("{old} ({dependency})")).expect_err(dependency);
            assert_eq!(error.to_string(), format!("the binary needs {dependency}"));
        }
        assert!(check_portability("").is_err());
    }
}
