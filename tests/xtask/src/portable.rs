//! Builds a binary that runs on any Linux with glibc 2.28 or newer, using zig to link against that version's symbols.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::architecture::Architecture;
use crate::package::capture_stdout;
use crate::toolchain::{Target, Toolchain};

/// The oldest supported glibc, as in Debian 10 and RHEL 8.
const MIN_GLIBC: [u32; 2] = [2, 28];

const ARM64: Target = Target {
    triple: "aarch64-unknown-linux-gnu",
    name: "arm64",
    conda_version: "1.94",
};

/// Builds berth with the given cargo profile. Returns the binary and cargo's messages.
pub(crate) fn build(profile: &str, architecture: Architecture) -> anyhow::Result<(PathBuf, Vec<Value>)> {
    let (binary, messages) = zigbuild(architecture, &["--profile", profile, "--package=berth"], &[])?;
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
    let selection = [
        "--profile",
        profile,
        "--package=berth",
        "--package=berth-bench",
        "--bin=berth-bench",
    ];
    Ok(zigbuild(Architecture::Native, &selection, &[])?.0)
}

/// Builds `tests/runtime` as a program that tests the installed Debian package.
pub(crate) fn build_isolation_tests(architecture: Architecture) -> anyhow::Result<PathBuf> {
    let selection = [
        "--package=berth-harness",
        "--features=isolation-tests",
        "--bench=isolation",
    ];
    Ok(zigbuild(architecture, &selection, &[("CARGO_BIN_EXE_berth", "/usr/bin/berth")])?.0)
}

fn zigbuild(
    architecture: Architecture,
    selection: &[&str],
    environment: &[(&str, &str)],
) -> anyhow::Result<(PathBuf, Vec<Value>)> {
    let toolchain = match architecture {
        Architecture::Native => Toolchain::Own,
        Architecture::CrossArm64 => {
            Toolchain::find(&ARM64)?.with_context(|| format!("cannot build for arm64: {}", ARM64.advice()))?
        }
    };

    let [major, minor] = MIN_GLIBC;
    let target = format!(
        "--target={}-unknown-linux-gnu.{major}.{minor}",
        architecture.kernel_name()
    );
    let built = toolchain.run(&[&["zigbuild", "--locked", &target], selection].concat(), environment)?;
    let program = built.iter().find_map(|message| message["executable"].as_str());
    Ok((program.context("cargo built no program")?.into(), built))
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
