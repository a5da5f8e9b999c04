//! Runs `tests/hosts`: installs and uses the release artifacts on stock Debian VMs in QEMU.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{bail, ensure};

use crate::architecture::Architecture;
use crate::directories::{self, Scratch};
use crate::package::{ReleaseArtifacts, run_checked};
use crate::suite::sandbox;
use crate::{cargo, packages, servers};

/// The Debian releases to test, with the extra packages for their disk images.
const DEBIAN_RELEASES: [(&str, &[&str]); 2] = [
    (
        "bookworm",
        &[
            "dnsmasq-base",
            "libpam-systemd",
            "docker.io",
            "firewalld",
            "ufw",
            "iperf3",
            "wireguard-tools",
        ],
    ),
    (
        "trixie",
        &[
            "dnsmasq-base",
            "libpam-systemd",
            "docker-cli",
            "docker.io",
            "firewalld",
            "ufw",
            "iperf3",
            "wireguard-tools",
        ],
    ),
];

/// The scripts of each test case; the VM reboots between scripts.
const VM_TEST_CASES: [(&str, &[&str]); 5] = [
    ("service", &["service.sh", "reboot.sh"]),
    ("beside", &["beside.sh"]),
    ("network", &["network.sh", "network-reboot.sh"]),
    ("hardened", &["hardened.sh"]),
    ("archive", &["archive.sh"]),
];

/// The `berth machine` drivers to test. Each is a test case that provisions an unmodified Debian system.
const MACHINE_DRIVERS: [&str; 2] = ["generic", "qemu"];

/// Packages that make the VM disk for the `berth machine` driver tests resemble Debian's cloud images.
const CLOUD_IMAGE_PACKAGES: [&str; 5] = ["cloud-init", "netplan.io", "openssh-server", "sudo", "libpam-systemd"];

/// Timeout for all scripts of one case, in seconds. `network` can take half an hour under emulation.
const CASE_TIMEOUT_SECS: &str = "4800";

/// Runs every case on every release, or only those that the arguments name. `--prepare` only builds their disks.
pub(crate) fn run(arguments: &[String]) -> anyhow::Result<()> {
    ensure!(
        std::env::consts::ARCH == "x86_64",
        "the stock hosts need an x86-64 machine"
    );
    let (prepare, names): (Vec<&str>, Vec<&str>) = arguments
        .iter()
        .map(String::as_str)
        .partition(|name| *name == "--prepare");
    let releases = DEBIAN_RELEASES.map(|(release, _)| release);
    let cases = [&VM_TEST_CASES.map(|(case, _)| case)[..], &MACHINE_DRIVERS].concat();
    if let Some(unknown) = names
        .iter()
        .find(|name| !releases.contains(name) && !cases.contains(name))
    {
        bail!("unknown release or case {unknown}");
    }
    let is_selected =
        |name: &str, kind: &[&str]| names.contains(&name) || !kind.iter().any(|other| names.contains(other));
    let artifacts = prepare
        .is_empty()
        .then(|| ReleaseArtifacts::given_or_built(Architecture::Native))
        .transpose()?;
    let tools = servers::unpack_packages(packages::VM_TEST_PACKAGES, &directories::cache("tools")?)?;
    sandbox::with_server_packages_mounted(&[tools], || {
        let mut runs = Vec::new();
        for (release, extras) in DEBIAN_RELEASES
            .into_iter()
            .filter(|(release, _)| is_selected(release, &releases))
        {
            for case in cases.iter().copied().filter(|case| is_selected(case, &cases)) {
                let disk = if MACHINE_DRIVERS.contains(&case) {
                    build_cloud_image(release)?
                } else {
                    build_disk(release, release, extras)?
                };
                runs.push(Run { release, case, disk });
            }
        }
        artifacts.map_or(Ok(()), |artifacts| run_all(&runs, &artifacts))
    })
}

/// One case on one release.
#[derive(Debug)]
struct Run {
    release: &'static str,
    case: &'static str,
    disk: PathBuf,
}

pub(crate) fn script(name: &str) -> PathBuf {
    cargo::repository_root().join("tests/hosts").join(name)
}

/// Returns the directory of the cached disk `name`, building it if necessary.
fn build_disk(name: &str, release: &str, extras: &[&str]) -> anyhow::Result<PathBuf> {
    let dir = directories::cache("disks")?.join(name);
    run_checked(Command::new(script("build.sh")).arg(release).arg(&dir).args(extras))?;
    Ok(dir)
}

fn build_cloud_image(release: &str) -> anyhow::Result<PathBuf> {
    let dir = build_disk(&format!("{release}-cloud"), release, &CLOUD_IMAGE_PACKAGES)?;
    run_checked(Command::new(script("cloud.sh")).arg(&dir))?;
    Ok(dir.join("image"))
}

fn run_all(runs: &[Run], artifacts: &ReleaseArtifacts) -> anyhow::Result<()> {
    let scratch = Scratch::new()?;
    let newer = scratch.path().join("berth-newer.deb");
    artifacts.repack_with_higher_version(&newer)?;
    let mut failed = Vec::new();
    for Run { release, case, disk } in runs {
        let mut command;
        if let Some((_, scripts)) = VM_TEST_CASES.iter().find(|(name, _)| name == case) {
            command = vm_boot_command(disk, scripts);
            command.args(artifacts.files()).arg(&newer);
            command.args(["cases/check.sh", "cases/cluster.sh"].map(script));
        } else {
            command = Command::new(script("machines.sh"));
            command.arg(case).arg(artifacts.binary()).arg(disk);
        }
        failed.extend(run_case(format!("{release}: {case}"), &mut command)?);
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Runs one case and returns its name if it fails.
pub(crate) fn run_case(name: String, command: &mut Command) -> anyhow::Result<Option<String>> {
    println!("\n== {name}");
    let started = Instant::now();
    let status = command.status()?;
    println!("== {name}: {status} after {} s", started.elapsed().as_secs());
    Ok((!status.success()).then_some(name))
}

/// Builds the command that boots a VM and runs `case_scripts`; the caller appends their input files.
pub(crate) fn vm_boot_command(disk: &Path, case_scripts: &[&str]) -> Command {
    let mut boot = Command::new(script("run.sh"));
    boot.args(["-t", CASE_TIMEOUT_SECS]);
    let cases = script("cases");
    for later in case_scripts.iter().skip(1) {
        boot.arg("-r").arg(cases.join(later));
    }
    boot.arg(disk).args(case_scripts.first().map(|first| cases.join(first)));
    boot
}
