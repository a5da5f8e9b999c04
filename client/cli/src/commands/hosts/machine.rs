//! `berth machine`: provisions machines like docker-machine, and joins them to the cluster.
//!
//! A driver provides a root shell on the machine (`shell.rs`); all remote actions are in one script
//! (`service.sh`). Machine records are in the cluster's store. SSH keys and Docker client certificates stay
//! with the user.

mod client_files;
mod create;
mod local;
mod ports;
mod qemu;
mod shell;
mod show;

use std::process::Command;

use anyhow::{Context, bail};
use berth_sdk::EngineClient;
use berth_wire::cluster::{Machine, MachineDriver};
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};

use crate::args::{GlobalFlags, MachineCommand, MachineNamesArgs};
use crate::commands::docker::containers::engine_client;
use crate::commands::remedies;
use crate::plumbing::exit::{FAILED, Failure, Outcome, error_message};
use crate::plumbing::terminal::{confirm, eprint_message, print_diagnostic, print_line};
use shell::Shell;

pub(super) async fn run(global: &GlobalFlags, command: MachineCommand) -> Outcome {
    let machines = Machines::read(engine_client(global)?).await;
    let result = async { machines?.execute(global, command).await };
    result.await.map_err(|error| Failure::new(FAILED, error))
}

/// The machines of the cluster that this host belongs to.
struct Machines {
    engine: EngineClient,
    all: Vec<Machine>,
    /// The id of this host.
    own_host_id: String,
}

impl Machines {
    async fn read(engine: EngineClient) -> anyhow::Result<Self> {
        let hosts = engine.hosts().await?;
        let Some(own) = hosts.into_iter().find(|row| row.is_own) else {
            bail!(MessageError(message!(
                "machines are hosts of a cluster, and this host belongs to none. Create one: {}",
                remedies::init_cluster()
            )));
        };
        Ok(Self {
            all: engine.machines().await?,
            own_host_id: own.host.id,
            engine,
        })
    }

    fn find(&self, name: &str) -> anyhow::Result<&Machine> {
        let Some(machine) = self.all.iter().find(|machine| machine.name == name) else {
            let list = Remedy::new("berth machine ls");
            bail!(MessageError(message!(
                "machine {name:?} does not exist. List them: {}",
                list
            )));
        };
        Ok(machine)
    }

    /// Finds a machine by name. Fails if it uses the `local` or `qemu` driver and runs on another host.
    fn find_manageable(&self, name: &str) -> anyhow::Result<&Machine> {
        let machine = self.find(name)?;
        if machine
            .driver
            .home()
            .is_some_and(|(owner, _)| owner != self.own_host_id)
        {
            bail!(
                "{name} is a {} machine of another host: run this there",
                machine.driver.name()
            );
        }
        if machine.driver.home().is_some() {
            self.require_own_host()?;
        }
        Ok(machine)
    }

    /// Local and virtual machines are processes and files of the machine that runs this command.
    fn require_own_host(&self) -> anyhow::Result<()> {
        if crate::remote::is_remote(&self.engine) {
            bail!(
                "local and qemu machines are managed on their host, not through {}: run this there",
                self.engine.endpoint()
            );
        }
        Ok(())
    }

    /// Runs a subcommand and returns its exit code.
    async fn execute(&self, global: &GlobalFlags, command: MachineCommand) -> anyhow::Result<u8> {
        match command {
            MachineCommand::Create(args) => self.create(&args).await?,
            MachineCommand::Ls(args) => return self.list(global, &args).await,
            MachineCommand::Inspect { format, machine } => show::inspect(self.find(&machine.name)?, format.as_deref())?,
            MachineCommand::Status(machine) => {
                print_line(self.state(self.find(&machine.name)?, &self.engine.hosts().await?))?
            }
            MachineCommand::Active => print_line(&self.active_machine().context("no active machine found")?.name)?,
            MachineCommand::Url(machine) => print_line(&ports::engine_url(self.find(&machine.name)?))?,
            MachineCommand::Config { machine, swarm } => {
                client_files::print_docker_flags(self.find(&machine.name)?, swarm)?
            }
            MachineCommand::Env(args) => client_files::print_docker_env(self, &args)?,
            MachineCommand::Ssh { machine, command } => {
                return run_interactive(Shell::for_machine(self.find_manageable(&machine)?)?.login(&command));
            }
            MachineCommand::Scp(args) => return run_interactive(shell::scp(self, &args)?),
            MachineCommand::Ip(names) => {
                return Ok(self.for_each_machine(&names, |machine| Ok(print_line(&machine.address)?)));
            }

            MachineCommand::Start(names) => return Ok(self.manage_each(&names, start)),
            MachineCommand::Stop(names) => return Ok(self.manage_each(&names, stop)),
            MachineCommand::Kill(names) => return Ok(self.manage_each(&names, kill)),
            MachineCommand::Restart(names) => return Ok(self.manage_each(&names, restart)),
            MachineCommand::RegenerateCerts { machines, force } => {
                let question = "Certificates that docker's clients have for these machines become invalid.\n";
                if force || confirm(question, "nothing was changed")? {
                    return Ok(self.manage_each(&machines, create::regenerate_certs));
                }
            }
            MachineCommand::Upgrade(names) => {
                // Stop upgrading at the first failure, so that the store does not lose more members and its quorum.
                for name in &names.names {
                    upgrade(self.find_manageable(name)?)
                        .with_context(|| format!("{name} was not upgraded, nor any machine after it"))?;
                }
            }
            MachineCommand::Rm { machines, force, yes } => {
                return self.remove_all(&machines, force, yes).await;
            }
        }
        Ok(0)
    }

    /// Applies `action` to each machine, continuing after failures.
    fn for_each_machine(&self, names: &MachineNamesArgs, action: impl Fn(&Machine) -> anyhow::Result<()>) -> u8 {
        let failures = names
            .names
            .iter()
            .filter_map(|name| self.find(name).and_then(&action).err());
        failures.fold(0, |_, error| {
            print_diagnostic(error_message(&error));
            FAILED
        })
    }

    /// Like [`Self::for_each_machine`], but fails for each machine that this host cannot manage.
    fn manage_each(&self, names: &MachineNamesArgs, action: fn(&Machine) -> anyhow::Result<()>) -> u8 {
        self.for_each_machine(names, |machine| action(self.find_manageable(&machine.name)?))
    }

    async fn remove_all(&self, names: &MachineNamesArgs, force: bool, yes: bool) -> anyhow::Result<u8> {
        let question = format!(
            "About to remove {}. A local or virtual machine is deleted with its volumes; any other leaves the cluster and keeps its containers.\n",
            names.names.join(", ")
        );
        if !force && !yes && !confirm(&question, "nothing was removed")? {
            return Ok(0);
        }
        let mut code = 0;
        for name in &names.names {
            match self.remove(name, force).await {
                Ok(()) => print_line(&format!("Successfully removed {name}"))?,
                Err(error) => {
                    print_diagnostic(error_message(&error));
                    code = FAILED;
                }
            }
        }
        Ok(code)
    }

    /// Takes a machine out of the cluster, deletes it if it is local or virtual, and then forgets it.
    ///
    /// With `force`, the cluster forgets the machine even if it could not leave or be deleted.
    async fn remove(&self, name: &str, force: bool) -> anyhow::Result<()> {
        let machine = self.find(name)?;
        let is_in_cluster =
            async || Ok::<_, anyhow::Error>(self.engine.hosts().await?.iter().any(|row| row.host.id == machine.host));

        let mut removed = self.find_manageable(name).map(drop);
        if removed.is_ok() && is_in_cluster().await? {
            removed = match &machine.driver {
                // Force-remove the host; its containers are rescheduled to other hosts.
                MachineDriver::Local { .. } | MachineDriver::Qemu { .. } => {
                    let force_removal = true;
                    Ok(self.engine.remove_host(&machine.host, force_removal).await?)
                }
                MachineDriver::Generic { .. } => Shell::for_machine(machine)?
                    .run_service_action(&["berth", "leave"])
                    .map(drop),
            };
        }
        if machine.driver.home().is_some() {
            removed = removed.and_then(|()| local::destroy(machine));
        }

        match removed {
            Ok(()) => {}
            Err(error) if !force => {
                bail!(MessageError(message!(
                    "{}; -f removes {name} from the cluster anyway",
                    error_message(&error)
                )));
            }
            Err(_) if is_in_cluster().await? => self.engine.remove_host(&machine.host, force).await?,
            Err(_) => {}
        }

        self.engine.remove_machine(name).await?;
        client_files::remove_certificates(machine)
    }
}

/// Runs a program attached to the terminal and returns its exit code.
fn run_interactive(mut command: Command) -> anyhow::Result<u8> {
    let program = command.get_program().to_string_lossy().into_owned();
    let status = command.status().with_context(|| format!("cannot run {program}"))?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
}

fn require_local(machine: &Machine, action: &str) -> anyhow::Result<()> {
    match machine.driver {
        MachineDriver::Local { .. } | MachineDriver::Qemu { .. } => Ok(()),
        MachineDriver::Generic { .. } => bail!("{}: generic driver does not support {action}", machine.name),
    }
}

fn start(machine: &Machine) -> anyhow::Result<()> {
    require_local(machine, "start")?;
    if matches!(machine.driver, MachineDriver::Qemu { .. }) {
        qemu::boot(machine)?;
    } else {
        local::power_on(machine)?;
        let shell = Shell::for_machine(machine)?;
        shell.run_service_action(&["name", &machine.name])?;
        shell.run_service_action(&["start"])?;
    }
    eprint_message(format!("Machine \"{}\" was started.", machine.name));
    Ok(())
}

fn stop(machine: &Machine) -> anyhow::Result<()> {
    require_local(machine, "stop")?;
    if matches!(machine.driver, MachineDriver::Qemu { .. }) {
        qemu::shut_down(machine)?;
    } else {
        local::shut_down(machine)?;
    }
    eprint_message(format!("Machine \"{}\" was stopped.", machine.name));
    Ok(())
}

fn kill(machine: &Machine) -> anyhow::Result<()> {
    require_local(machine, "kill")?;
    local::power_off(machine)?;
    eprint_message(format!("Machine \"{}\" was killed.", machine.name));
    Ok(())
}

fn restart(machine: &Machine) -> anyhow::Result<()> {
    if machine.driver.home().is_some() {
        return stop(machine).and_then(|()| start(machine));
    }
    Shell::for_machine(machine)?.run_power_action("reboot")?;
    eprint_message(format!("Machine \"{}\" is restarting.", machine.name));
    Ok(())
}

/// Installs this binary on the machine. Containers keep running; returns once the machine's store responds again.
fn upgrade(machine: &Machine) -> anyhow::Result<()> {
    let shell = Shell::for_machine(machine)?;
    create::check_compatible(&shell)?;
    shell.install()?;
    shell.run_service_action(&["restart"])?;
    shell.run_service_action(&["settle"])?;
    eprint_message(format!("{} runs berth {}", machine.name, crate::version::description()));
    Ok(())
}
