//! The `local` driver: a machine made of namespaces on this host, for trying out a cluster. It shares the
//! host's kernel and most files, has no external network access, and keeps its binaries, data and log in one
//! directory. Virtual machines (`qemu.rs`) use the same directory and address scheme.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use berth_wire::cluster::{Machine, MachineDriver};

use super::Machines;
use super::shell::Shell;

const LOCAL_DRIVER_SCRIPT: &str = concat!(include_str!("bridge.sh"), include_str!("local.sh"));
const QEMU_DRIVER_SCRIPT: &str = concat!(include_str!("bridge.sh"), include_str!("qemu.sh"));

/// The /24 prefix of local machine addresses; the bridge is `.1`. Must match `bridge.sh`.
const SUBNET_PREFIX: &str = "198.19.255";

pub(super) fn machine_directory(machine: &Machine) -> &str {
    machine.driver.home().map_or("", |(_, directory)| directory)
}

/// Runs the shell script of the machine's driver (`local` or `qemu`); `args[0]` is the script's subcommand.
pub(super) fn run_driver_script(machine: &Machine, args: &[&str]) -> anyhow::Result<String> {
    let (script, requirements) = if matches!(machine.driver, MachineDriver::Qemu { .. }) {
        (
            QEMU_DRIVER_SCRIPT,
            "A virtual machine needs root, and the packages qemu-system-x86, qemu-utils, iproute2 and openssh-client",
        )
    } else {
        (
            LOCAL_DRIVER_SCRIPT,
            "A local machine needs root, and the packages iproute2 and util-linux",
        )
    };

    let (action, rest) = args.split_first().context("no action")?;
    let last_octet = machine.address.rsplit('.').next().unwrap_or_default();
    let mut command = Command::new("sh");
    command
        .args([
            "-c",
            script,
            "berth-machine",
            action,
            machine_directory(machine),
            last_octet,
        ])
        .args(rest)
        .stdin(Stdio::null());

    let output = command.output().context("cannot run sh")?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{}: {}\n{requirements}", machine.name, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Builds the `Machine` description for a new machine on this host and creates its directory under `parent`.
pub(super) async fn prepare_machine(machines: &Machines, name: &str, parent: &Path) -> anyhow::Result<Machine> {
    machines.require_own_host()?;
    let is_on_this_host =
        |machine: &&Machine| matches!(machine.driver.home(), Some((owner, _)) if owner == machines.own_host_id);
    let siblings: Vec<&Machine> = machines.all.iter().filter(is_on_this_host).collect();

    let hosts = machines.engine.hosts().await?;
    let is_sibling = |host_id: &str| siblings.iter().any(|machine| machine.host == host_id);
    if let Some(remote) = hosts.iter().find(|row| !row.is_own && !is_sibling(&row.host.id)) {
        bail!(
            "{} could not reach a local or virtual machine: those are for a cluster on one host",
            remote.host.name
        );
    }

    let mut addresses = (2..=254).map(|number| format!("{SUBNET_PREFIX}.{number}"));
    let address = addresses.find(|address| siblings.iter().all(|machine| machine.address != *address));
    let address = address.context("a host has 253 local and virtual machines at most")?;

    let directory = std::path::absolute(parent.join(name))?;
    let folder = directory
        .to_str()
        .with_context(|| format!("{} is not valid UTF-8", directory.display()))?
        .to_owned();
    let mut builder = fs::DirBuilder::new();
    // Never reuse an existing directory: removing the machine would later delete its contents.
    let created = fs::create_dir_all(parent).and_then(|()| builder.mode(0o700).create(&directory));
    created.with_context(|| format!("cannot create {folder}"))?;

    Ok(Machine {
        name: name.to_owned(),
        host: String::new(),
        address,
        engine_port: 0,
        names: Vec::new(),
        settings: format!("{folder}/etc"),
        driver: MachineDriver::Local {
            owner: machines.own_host_id.clone(),
            folder,
        },
    })
}

/// A separate data directory and cgroup parent for a local machine, which shares this host's file system and cgroups.
pub(super) fn isolation_settings(machine: &Machine) -> [(&'static str, String); 2] {
    let directory = machine_directory(machine);
    // Include a hash of the machine's directory in its cgroup name, because two clusters on one host may have
    // machines of the same name.
    let sum = directory
        .bytes()
        .fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    [
        ("data-dir", format!("{directory}/data")),
        ("cgroup-parent", format!("berth-{}-{sum:08x}", machine.name)),
    ]
}

/// PID of the machine's main process; `None` if it is stopped.
pub(super) fn main_pid(machine: &Machine) -> Option<String> {
    run_driver_script(machine, &["pid"]).ok()
}

pub(super) fn power_on(machine: &Machine) -> anyhow::Result<()> {
    run_driver_script(machine, &["up"]).map(drop)
}

pub(super) fn power_off(machine: &Machine) -> anyhow::Result<()> {
    run_driver_script(machine, &["down"]).map(drop)
}

/// Stops the machine's containers, then the machine.
pub(super) fn shut_down(machine: &Machine) -> anyhow::Result<()> {
    let [(_, data), (_, cgroup)] = isolation_settings(machine);
    let engine = format!("{data}/engine");
    if let Ok(shell) = Shell::for_machine(machine)
        && Path::new(&engine).exists()
    {
        shell.run_service_action(&["clear", "--data-dir", &engine, "--cgroup-parent", &cgroup])?;
    }
    power_off(machine)
}

/// Deletes the machine and all its data.
pub(super) fn destroy(machine: &Machine) -> anyhow::Result<()> {
    let directory = machine_directory(machine);
    if !Path::new(directory).exists() {
        return Ok(());
    }
    // Boot the machine and shut it down cleanly before deleting it: if it was killed, it left cgroups that
    // only its own engine can remove.
    let cleared = if matches!(machine.driver, MachineDriver::Local { .. }) {
        power_on(machine).and_then(|()| shut_down(machine))
    } else {
        Ok(())
    };
    power_off(machine)?;
    berth_archive::erase(Path::new(directory)).with_context(|| format!("cannot remove {directory}"))?;
    cleared
}
