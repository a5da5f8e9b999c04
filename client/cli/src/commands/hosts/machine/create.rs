//! Provisions a machine and joins it to the cluster. Every step is idempotent, so an interrupted `create` can be rerun.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, bail, ensure};
use berth_wire::cluster::{HostRow, Machine, MachineDriver, SshAccess, host_prefix};
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy, shell_word};
use toml::{Table, Value};

use super::ports::{CLUSTER_PORT_FLAG, DEFAULT_CLUSTER_PORT, listen_url};
use super::shell::{Shell, ssh};
use super::{Machines, client_files, local, qemu};
use crate::args::{DriverName, MachineCreateArgs};
use crate::commands::hosts::warn_about_network_of;
use crate::commands::remedies;
use crate::plumbing::terminal::eprint_message;

/// The oldest Linux with all system calls that the engine needs.
const MIN_KERNEL_VERSION: (u32, u32) = (5, 12);

/// Maximum length of a machine name, the same as for a host name.
const MAX_NAME_LEN: usize = 59;

const SYSTEMD_UNIT: &str = "[Unit]
Description=Berth: key-value store and container engine
Wants=network-online.target
After=network-online.target firewalld.service

[Service]
Type=notify
TimeoutStartSec=10min
ExecStart=/usr/local/bin/berth serve --config /etc/berth/berth.toml
Restart=on-failure
OOMPolicy=continue

[Install]
WantedBy=multi-user.target
";

impl Machines {
    /// Creates a machine and joins it to the cluster. On failure, a local or virtual machine is deleted again.
    pub(super) async fn create(&self, args: &MachineCreateArgs) -> anyhow::Result<()> {
        let name = &args.name;
        ensure!(
            is_valid_host_name(name),
            "{name:?} is not a valid host name: use up to {MAX_NAME_LEN} letters, digits, dots and dashes"
        );
        ensure!(self.find(name).is_err(), "machine {name:?} already exists");

        let mut machine = match args.driver {
            DriverName::Generic => new_generic_machine(args)?,
            DriverName::Local => local::prepare_machine(self, name, &args.local_dir).await?,
            DriverName::Qemu => qemu::prepare_vm(self, args).await?,
        };
        machine.engine_port = args.generic_engine_port;
        machine.names = [&machine.address, name, "localhost", "127.0.0.1"]
            .map(str::to_owned)
            .into();
        machine.names.extend(args.tls_san.iter().cloned());

        let provisioned = self.provision(&mut machine, args).await;
        if provisioned.is_err() && args.driver != DriverName::Generic {
            // Ignore cleanup errors so that the original error is reported.
            drop(local::destroy(&machine));
            // The host ID is set only once the machine has joined.
            if !machine.host.is_empty() {
                let force = true;
                drop(self.engine.remove_host(&machine.host, force).await);
            }
        }
        provisioned?;

        eprint_message(message!(
            "{name} is a host of the cluster. To connect docker to it alone: {}",
            Remedy::new("eval").shell_syntax(&format!("$(berth machine env {})", shell_word(name)))
        ));
        warn_about_network_of(&self.engine, &machine.host).await;
        Ok(())
    }

    /// Boots the machine if its driver can, installs Berth, joins it and records it. Sets `machine.host`.
    async fn provision(&self, machine: &mut Machine, args: &MachineCreateArgs) -> anyhow::Result<()> {
        let hosts = self.engine.hosts().await?;
        let prefix = hosts.iter().find_map(|row| host_prefix(&row.host));
        let settings = render_config_file(machine, args, prefix)?;

        match args.driver {
            DriverName::Generic => {}
            DriverName::Local => local::power_on(machine)?,
            DriverName::Qemu => qemu::create(machine, args).and_then(|()| qemu::boot(machine))?,
        }

        let shell = Shell::for_machine(machine)?;
        let has_systemd = check_compatible(&shell)?;
        let mut host_id = remote_host_id(&shell);
        let namesake = hosts.iter().find(|row| row.host.name == machine.name);
        match (&host_id, namesake) {
            // An earlier, interrupted `create` has already joined this machine.
            (Some(host_id), Some(namesake)) if *host_id == namesake.host.id => {}
            (Some(_), _) => bail!(MessageError(message!(
                "{} is a host of a cluster already. First run there: {}",
                machine.address,
                remedies::leave().on_host(&machine.name)
            ))),
            (None, Some(_)) => bail!(MessageError(message!(
                "the cluster has a host {} already. Choose another name, or remove that host: {}",
                machine.name,
                Remedy::new("berth hosts rm").arg(&machine.name)
            ))),
            (None, None) => {}
        }

        eprint_message(format!("copying berth to {}", machine.address));
        shell.install()?;
        shell.run_service_action_with_secret(&["configure", SYSTEMD_UNIT], &settings)?;
        shell.run_service_action(&["name", &machine.name])?;
        shell.run_service_action(&["certify", &machine.names.join(",")])?;
        shell.run_service_action(&["restart"])?;
        if !has_systemd && args.driver != DriverName::Local {
            eprint_message(message!(
                "the machine has no systemd. After a reboot, run there: {}",
                Remedy::new("berth serve --config /etc/berth/berth.toml").on_host(&machine.name)
            ));
        }

        if host_id.is_none() {
            let token = self.engine.join_token().await?;
            let mut join_command = vec!["berth", "join", "-"];
            if let Some(address) = &args.advertise_addr {
                join_command.extend(["--advertise-addr", address]);
            }
            shell.run_service_action_with_secret(&join_command, &token)?;
            shell.run_service_action(&["listed"])?;
            host_id = remote_host_id(&shell);
        }
        machine.host = host_id.context("the machine has joined, and does not list itself")?;

        // Register the machine in the cluster's store last, because after that a failed `create` can no
        // longer be rerun.
        client_files::fetch_certificates(machine)?;
        Ok(self.engine.add_machine(machine).await?)
    }
}

fn is_valid_host_name(name: &str) -> bool {
    name.len() <= MAX_NAME_LEN
        && name.starts_with(|character: char| character.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-.".contains(character))
}

/// The machine's cluster host ID; `None` if it is not in a cluster or berth is not installed.
fn remote_host_id(shell: &Shell<'_>) -> Option<String> {
    let rows: Vec<HostRow> =
        berth_wire::json::from_str(&shell.run_service_action(&["berth", "--output", "json", "hosts"]).ok()?).ok()?;
    rows.into_iter().find(|row| row.is_own).map(|row| row.host.id)
}

/// Describes an existing machine that is reached through ssh. The caller fills in its host ID, port and names.
fn new_generic_machine(args: &MachineCreateArgs) -> anyhow::Result<Machine> {
    let canonical_path = |flag: &str, file: &Option<PathBuf>| match file {
        None => Ok(String::new()),
        Some(file) => {
            let canonical = file
                .canonicalize()
                .with_context(|| format!("{flag} {}", file.display()))?;
            anyhow::Ok(canonical.to_string_lossy().into_owned())
        }
    };
    let access = SshAccess {
        destination: args
            .generic_ip_address
            .clone()
            .context("the driver generic needs --generic-ip-address")?,
        user: args.generic_ssh_user.clone().unwrap_or_default(),
        port: args.generic_ssh_port,
        key: canonical_path("--generic-ssh-key", &args.generic_ssh_key)?,
        config: canonical_path("--generic-ssh-config", &args.generic_ssh_config)?,
    };

    // Get the real host name from `ssh -G`, because the given address may be an alias in the ssh config.
    let output = ssh(&access, &["-G"])
        .stdin(Stdio::null())
        .output()
        .context("cannot run ssh: is it installed?")?;
    let settings = String::from_utf8_lossy(&output.stdout);
    let address = settings.lines().find_map(|line| line.strip_prefix("hostname "));
    let address = address.with_context(|| format!("ssh: {}", String::from_utf8_lossy(&output.stderr).trim()))?;

    Ok(Machine {
        name: args.name.clone(),
        host: String::new(),
        address: address.to_owned(),
        engine_port: 0,
        names: Vec::new(),
        settings: "/etc/berth".to_owned(),
        driver: MachineDriver::Generic { ssh: access },
    })
}

/// Checks that this binary can run on the machine; returns whether it has systemd.
pub(super) fn check_compatible(shell: &Shell<'_>) -> anyhow::Result<bool> {
    let name = &shell.machine.name;
    let described = shell.run_service_action(&["describe"])?;
    // Use only the last lines of output, because the login shell may print a banner first.
    let [.., system, processor, release, manager, package] = described.lines().collect::<Vec<_>>()[..] else {
        bail!("{name} returned unexpected system information: {described:?}");
    };

    let uname = rustix::system::uname();
    let architecture = uname.machine().to_string_lossy();
    ensure!(system == "Linux", "{name} runs {system}, and berth needs Linux");
    ensure!(
        processor == architecture,
        MessageError(message!(
            "{name} has the architecture {processor}, and this berth is for {architecture}. Install berth for \
             {processor} there, and join with the line from: {}",
            remedies::show_join_command()
        ))
    );

    let mut numbers = release
        .split(|character: char| !character.is_ascii_digit())
        .map(|number| number.parse().unwrap_or(0));
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let (major, minor) = MIN_KERNEL_VERSION;
    ensure!(
        version >= MIN_KERNEL_VERSION,
        "{name} has Linux {release}, and berth needs {major}.{minor}: upgrade its kernel"
    );

    ensure!(
        package == "free" || matches!(shell.machine.driver, MachineDriver::Local { .. }),
        MessageError(message!(
            "{name} has berth's package. Remove it, or join there with the line from: {}",
            remedies::show_join_command()
        ))
    );
    Ok(manager == "systemd")
}

/// Generates the TOML config file for the machine's berth daemon.
fn render_config_file(
    machine: &Machine,
    args: &MachineCreateArgs,
    cluster_prefix: Option<&str>,
) -> anyhow::Result<String> {
    let mut table = Table::new();
    let mut add = |name: &str, value: &str| {
        // Write `true` and `false` as TOML booleans, because the config file does not accept strings for boolean flags.
        let value = value.parse::<bool>().map_or_else(|_| Value::from(value), Value::from);
        // A repeated flag becomes a list.
        let merged = match table.remove(name) {
            None => value,
            Some(Value::Array(mut list)) => {
                list.push(value);
                Value::Array(list)
            }
            Some(first) => Value::Array(vec![first, value]),
        };
        table.insert(name.to_owned(), merged);
    };

    add("listen", &listen_url(machine, machine.engine_port));
    let sets_cluster_port = |option: &String| option.trim_start_matches('-').starts_with(CLUSTER_PORT_FLAG);
    if machine.engine_port != DEFAULT_CLUSTER_PORT && !args.engine_opt.iter().any(sets_cluster_port) {
        add(CLUSTER_PORT_FLAG, &listen_url(machine, DEFAULT_CLUSTER_PORT));
    }
    add("tlsverify", "true");
    for (name, file) in [("tlscacert", "ca"), ("tlscert", "server"), ("tlskey", "server-key")] {
        add(name, &format!("{}/tls/{file}.pem", machine.settings));
    }

    add("label", &format!("provider={}", machine.driver.name()));
    for label in &args.engine_label {
        ensure!(label.contains('='), "--engine-label {label:?}: write NAME=VALUE");
        add("label", label);
    }
    for registry in &args.engine_insecure_registry {
        add("insecure-registry", registry);
    }
    for mirror in &args.engine_registry_mirror {
        add("registry-mirror", mirror);
    }

    if matches!(machine.driver, MachineDriver::Local { .. }) {
        for (name, value) in local::isolation_settings(machine) {
            add(name, &value);
        }
    }
    for option in &args.engine_opt {
        let (name, value) = option.split_once('=').unwrap_or((option, "true"));
        add(name.trim_start_matches('-'), value);
    }

    // A prefix from `--engine-opt` takes precedence over the cluster's.
    if let Some(prefix) = cluster_prefix {
        table.entry("prefix").or_insert(Value::from(prefix));
    }
    Ok(table.to_string())
}

/// Regenerates a machine's CA and server certificate, and fetches a new client certificate.
pub(super) fn regenerate_certs(machine: &Machine) -> anyhow::Result<()> {
    let shell = Shell::for_machine(machine)?;
    shell.run_service_action(&["certify", &machine.names.join(",")])?;
    shell.run_service_action(&["restart"])?;
    client_files::fetch_certificates(machine).map(drop)
}
