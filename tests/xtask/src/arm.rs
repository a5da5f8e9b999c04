//! Tests the packages for arm64 on a stock Debian 13, whose processor QEMU emulates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{bail, ensure};

use crate::architecture::Architecture;
use crate::directories::{self, Scratch};
use crate::hosts::{run_case, script, vm_boot_command};
use crate::package::{ReleaseArtifacts, run_checked};
use crate::suite::sandbox;
use crate::{cargo, packages, portable, servers};

const CASES: [&str; 3] = ["demo", "isolation", "mixed"];

/// The names of the probe program's builds, with the compiler of each.
const PROBES: [(&str, &str); 2] = [
    ("probe", "aarch64-linux-gnu-gcc"),
    ("probe32", "arm-linux-gnueabihf-gcc"),
];

/// Runs every case, or only those that the arguments name.
pub(crate) fn run(arguments: &[String]) -> anyhow::Result<()> {
    ensure!(
        std::env::consts::ARCH == "x86_64",
        "the tests of arm64 need an x86-64 machine"
    );
    if let Some(unknown) = arguments.iter().find(|name| !CASES.contains(&name.as_str())) {
        bail!("unknown case {unknown}");
    }
    let is_selected = |case: &str| arguments.is_empty() || arguments.iter().any(|name| name == case);

    // Build before `/usr` becomes read-only.
    packages::install(packages::CROSS_PACKAGING_PACKAGES)?;
    let artifacts = ReleaseArtifacts::given_or_built(Architecture::CrossArm64)?;
    let scratch = Scratch::new()?;
    let tests = is_selected("isolation").then(|| build_isolation_tests(scratch.path()));
    let tests = tests.transpose()?;
    let native = is_selected("mixed").then(|| ReleaseArtifacts::given_or_built(Architecture::Native));
    let native = native.transpose()?;

    let disk = directories::cache("disks")?.join("trixie-arm64");
    let on_the_vm = |case_script: &str, files: &[PathBuf]| {
        let mut boot = vm_boot_command(&disk, &[case_script]);
        boot.args(artifacts.files()).args(files).arg(script("cases/check.sh"));
        boot
    };
    let mut commands = Vec::new();
    if is_selected("demo") {
        commands.push(("demo", on_the_vm("arm-demo.sh", &[])));
    }
    if let Some(tests) = &tests {
        commands.push(("isolation", on_the_vm("arm-isolation.sh", tests)));
    }
    if let Some(native) = &native {
        let mut mixed = Command::new(script("mixed.sh"));
        mixed.arg(native.binary()).arg(&disk).arg(artifacts.package());
        commands.push(("mixed", mixed));
    }

    run_all(&disk, commands)
}

fn run_all(disk: &Path, commands: Vec<(&str, Command)>) -> anyhow::Result<()> {
    let tools = servers::unpack_packages(packages::ARM_VM_PACKAGES, &directories::cache("tools")?)?;
    sandbox::with_server_packages_mounted(&[tools], || {
        let mut build = Command::new(script("build.sh"));
        run_checked(build.args(["--arm64", "trixie"]).arg(disk).arg("docker-cli"))?;

        let mut failed = Vec::new();
        for (case, mut command) in commands {
            failed.extend(run_case(format!("arm64: {case}"), &mut command)?);
        }
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    })
}

/// Cross-builds `tests/runtime` and its probe programs into `dir`, and returns those files.
fn build_isolation_tests(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let tests = dir.join("isolation");
    fs::copy(portable::build_isolation_tests(Architecture::CrossArm64)?, &tests)?;

    packages::install(packages::ARM_COMPILERS)?;
    let mut files = vec![tests];
    for (name, compiler) in PROBES {
        let probe = dir.join(name);
        run_checked(
            Command::new(compiler)
                .args(["-static", "-O1", "-o"])
                .arg(&probe)
                .arg(cargo::repository_root().join("tests/runtime/probe.c")),
        )?;
        files.push(probe);
    }
    Ok(files)
}
