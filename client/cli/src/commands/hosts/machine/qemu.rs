//! The `qemu` driver: runs a machine as a VM on this host, on the same bridge as the `local` driver.
//! cloud-init sets the VM's name, address and keys; after that it is managed over ssh.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_wire::cluster::{Machine, MachineDriver, SshAccess};
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};

use super::shell::Shell;
use super::{Machines, local};
use crate::args::MachineCreateArgs;
use crate::plumbing::terminal::eprint_message;

/// Timeout for VM boot or shutdown. An emulated VM takes minutes.
const BOOT_OR_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(900);
/// Poll interval during VM boot or shutdown.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn base_image_path(args: &MachineCreateArgs) -> anyhow::Result<String> {
    let image = args.qemu_image.as_ref().context("the driver qemu needs --qemu-image")?;
    let canonical = image.canonicalize();
    let canonical = canonical.with_context(|| format!("--qemu-image {}", image.display()))?;
    Ok(canonical.to_string_lossy().into_owned())
}

/// Builds the `Machine` description for a new VM and creates an empty directory for its files.
pub(super) async fn prepare_vm(machines: &Machines, args: &MachineCreateArgs) -> anyhow::Result<Machine> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "the driver qemu needs a host with the architecture x86_64"
    );
    base_image_path(args)?;
    let mut machine = local::prepare_machine(machines, &args.name, &args.local_dir).await?;
    let directory = local::machine_directory(&machine).to_owned();
    machine.settings = "/etc/berth".to_owned();
    machine.driver = MachineDriver::Qemu {
        owner: machines.own_host_id.clone(),
        ssh: SshAccess {
            destination: machine.address.clone(),
            user: "root".to_owned(),
            port: None,
            key: format!("{directory}/key"),
            config: format!("{directory}/ssh-config"),
        },
        folder: directory,
        memory: args.qemu_memory,
        cpus: args.qemu_cpu_count,
        is_emulated: args.qemu_no_kvm,
    };
    Ok(machine)
}

/// Creates the VM's disk and SSH keys.
pub(super) fn create(machine: &Machine, args: &MachineCreateArgs) -> anyhow::Result<()> {
    let size = args.qemu_disk_size.to_string();
    local::run_driver_script(machine, &["make", &machine.name, &base_image_path(args)?, &size]).map(drop)
}

/// Boots the VM and waits until it accepts ssh connections.
pub(super) fn boot(machine: &Machine) -> anyhow::Result<()> {
    let MachineDriver::Qemu {
        memory,
        cpus,
        is_emulated,
        folder: directory,
        ..
    } = &machine.driver
    else {
        bail!("{} is not a virtual machine", machine.name);
    };

    // QEMU takes the first accelerator that works.
    let kvm = if *is_emulated { "" } else { "-accel kvm" };
    let args = format!("up {kvm} -accel tcg -cpu max -m {memory} -smp {cpus}");
    local::run_driver_script(machine, &args.split_whitespace().collect::<Vec<_>>())?;

    eprint_message(format!("waiting for {} to boot", machine.name));
    let started_at = Instant::now();
    loop {
        ensure!(
            local::main_pid(machine).is_some(),
            "QEMU exited: {}",
            last_lines(directory, "boot")
        );
        match Shell::for_machine(machine)?.run_service_action(&["booted"]) {
            Ok(_) => return Ok(()),
            Err(error) if started_at.elapsed() > BOOT_OR_SHUTDOWN_TIMEOUT => bail!(
                "{}\nThe image has to boot by BIOS and to have cloud-init and sshd. Its console ends with:\n{}",
                error.to_string().lines().next().unwrap_or_default(),
                last_lines(directory, "console")
            ),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

fn last_lines(directory: &str, log: &str) -> String {
    let bytes = std::fs::read(Path::new(directory).join("log").join(log)).unwrap_or_default();
    let text =
        String::from_utf8_lossy(&bytes).replace(|character: char| character.is_control() && character != '\n', "");
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join("\n")
}

/// Shuts down the guest OS gracefully.
pub(super) fn shut_down(machine: &Machine) -> anyhow::Result<()> {
    if local::main_pid(machine).is_some() {
        Shell::for_machine(machine)?.run_power_action("poweroff")?;
    }
    let started_at = Instant::now();
    while local::main_pid(machine).is_some() {
        ensure!(
            started_at.elapsed() < BOOT_OR_SHUTDOWN_TIMEOUT,
            MessageError(message!(
                "{} does not shut down. Switch it off: {}",
                machine.name,
                Remedy::new("berth machine kill").arg(&machine.name)
            ))
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    local::power_off(machine)
}
