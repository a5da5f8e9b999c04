//! Runs `tests/hosts`: installs and uses the release artifacts on stock Debian VMs in QEMU.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::bail;

use crate::{cargo, package, packages};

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
/// `python3-cffi-backend` is listed because debootstrap does not resolve that dependency.
const CLOUD_IMAGE_PACKAGES: [&str; 6] = [
    "cloud-init",
    "python3-cffi-backend",
    "netplan.io",
    "openssh-server",
    "sudo",
    "libpam-systemd",
];

/// Timeout for all scripts of one case, in seconds. An emulated host is five times slower.
const CASE_TIMEOUT_SECS: &str = "2400";

/// Runs every case on every release, or only the releases and cases named in `selected`.
pub(crate) fn run(selected: &[String]) -> anyhow::Result<()> {
    let releases = DEBIAN_RELEASES.map(|(release, _)| release);
    let cases = [&VM_TEST_CASES.map(|(case, _)| case)[..], &MACHINE_DRIVERS].concat();
    let is_known = |name: &&String| releases.contains(&name.as_str()) || cases.contains(&name.as_str());
    if let Some(unknown) = selected.iter().find(|name| !is_known(name)) {
        bail!("unknown release or case {unknown}");
    }
    packages::install(packages::VM_TEST_PACKAGES)?;
    let artifacts = package::build("release")?;
    let newer = package::repack_with_higher_version(&artifacts.package)?;
    let scripts = cargo::repository_root().join("tests/hosts");
    let disks = cargo::repository_root().join("target/hosts");
    let is_selected = |name: &str, kind: &[&str]| {
        let mut of_kind = selected
            .iter()
            .filter(|selected| kind.contains(&selected.as_str()))
            .peekable();
        of_kind.peek().is_none() || of_kind.any(|selected| selected == name)
    };
    let build = |release: &str, disk: &Path, extras: &[&str]| {
        package::run_checked(
            Command::new(scripts.join("build.sh"))
                .arg(release)
                .arg(disk)
                .args(extras),
        )
    };
    let mut failed = Vec::new();
    for (release, extras) in DEBIAN_RELEASES
        .into_iter()
        .filter(|(release, _)| is_selected(release, &releases))
    {
        for (case, case_scripts) in VM_TEST_CASES.into_iter().filter(|(case, _)| is_selected(case, &cases)) {
            let disk = disks.join(release);
            build(release, &disk, extras)?;
            let mut boot = vm_boot_command(&scripts, &disk, case_scripts);
            boot.args([
                &artifacts.package,
                &newer,
                &artifacts.archive,
                &artifacts.image,
                &scripts.join("cases/check.sh"),
                &scripts.join("cases/cluster.sh"),
            ]);
            failed.extend(run_case(format!("{release}: {case}"), &mut boot)?);
        }
        for driver in MACHINE_DRIVERS.into_iter().filter(|driver| is_selected(driver, &cases)) {
            let disk = disks.join(format!("{release}-cloud"));
            build(release, &disk, &CLOUD_IMAGE_PACKAGES)?;
            package::run_checked(Command::new(scripts.join("cloud.sh")).arg(&disk))?;
            let mut create = Command::new(scripts.join("machines.sh"));
            create.arg(driver).arg(&artifacts.binary).arg(disk.join("image"));
            failed.extend(run_case(format!("{release}: {driver}"), &mut create)?);
        }
    }
    fs::remove_file(newer)?;
    if !failed.is_empty() {
        bail!("failed: {}", failed.join(", "));
    }
    Ok(())
}

/// Runs one case and returns its name if it fails.
fn run_case(name: String, command: &mut Command) -> anyhow::Result<Option<String>> {
    println!("\n== {name}");
    let started = Instant::now();
    let status = command.status()?;
    println!("== {name}: {status} after {} s", started.elapsed().as_secs());
    Ok((!status.success()).then_some(name))
}

/// Builds the command that boots a VM and runs `case_scripts`; the caller appends their input files.
fn vm_boot_command(scripts: &Path, disk: &Path, case_scripts: &[&str]) -> Command {
    let mut boot = Command::new(scripts.join("run.sh"));
    boot.args(["-t", CASE_TIMEOUT_SECS]);
    let cases = scripts.join("cases");
    for later in case_scripts.iter().skip(1) {
        boot.arg("-r").arg(cases.join(later));
    }
    boot.arg(disk).args(case_scripts.first().map(|first| cases.join(first)));
    boot
}
