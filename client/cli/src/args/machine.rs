//! Flags of `berth machine`, matching docker-machine's.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// Subcommands of `berth machine`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    Create(Box<MachineCreateArgs>),
    /// List the machines
    Ls(MachineLsArgs),
    /// Print the variables that connect docker's client to a machine
    ///
    /// Example: eval $(berth machine env b)
    Env(MachineEnvArgs),
    /// Print the flags that connect docker's client to a machine
    Config {
        #[command(flatten)]
        machine: MachineNameArgs,
        /// Connect to the whole cluster through this machine
        #[arg(long)]
        swarm: bool,
    },
    /// Print the name of the machine that DOCKER_HOST points to
    Active,
    /// Open a shell on a machine, or run a command there
    Ssh {
        /// Name of the machine
        #[arg(value_name = "NAME")]
        machine: String,
        /// Command to run in the machine's shell
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Copy files to and from machines; remote paths are NAME:PATH
    Scp(MachineScpArgs),
    /// Print the addresses of machines
    Ip(MachineNamesArgs),
    /// Print the URL of a machine's engine
    Url(MachineNameArgs),
    /// Print whether a machine is running
    Status(MachineNameArgs),
    /// Print details of a machine as JSON
    Inspect {
        /// Format the output with a Go template, such as {{.Driver.IPAddress}}
        #[arg(short = 'f', long = "format", id = "template", value_name = "TEMPLATE")]
        format: Option<String>,
        #[command(flatten)]
        machine: MachineNameArgs,
    },
    /// Start local and virtual machines
    Start(MachineNamesArgs),
    /// Stop local and virtual machines, and their containers first
    Stop(MachineNamesArgs),
    /// Power off local and virtual machines immediately
    Kill(MachineNamesArgs),
    /// Reboot machines
    Restart(MachineNamesArgs),
    /// Upgrade machines to this berth binary, one at a time; their containers keep running
    Upgrade(MachineNamesArgs),
    /// Regenerate machines' TLS certificates for Docker clients, invalidating the old ones
    RegenerateCerts {
        #[command(flatten)]
        machines: MachineNamesArgs,
        /// Do not prompt for confirmation
        #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
        force: bool,
    },
    /// Remove machines from the cluster
    ///
    /// A machine of the local or qemu driver is deleted with all its data. A machine of the generic (ssh)
    /// driver keeps its berth installation, containers and data.
    Rm {
        #[command(flatten)]
        machines: MachineNamesArgs,
        /// Remove even an unreachable machine, and do not prompt
        #[arg(short, long)]
        force: bool,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// The driver that provisions a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DriverName {
    /// Any Linux machine reachable over ssh
    Generic,
    /// Linux namespaces on this host, for trying out a cluster
    Local,
    /// A virtual machine on this host, from an image with cloud-init
    Qemu,
}

/// Install berth on a machine, and have it join the cluster
///
/// Copies this binary to /usr/local/bin, sets the machine's host name, and starts a service configured in
/// /etc/berth. The engine accepts Docker clients over TLS. The command can be rerun after a failure.
///
/// Example: berth machine create -d generic --generic-ip-address 10.0.0.2 b
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineCreateArgs {
    /// Machine name, also used as its host name in the cluster
    pub(crate) name: String,
    /// Driver that provisions the machine
    #[arg(short, long, value_enum, default_value = "generic")]
    pub(crate) driver: DriverName,
    /// IP address, host name or ssh config alias of the machine
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) generic_ip_address: Option<String>,
    /// SSH user: root, or a user with passwordless sudo; defaults to ssh's default
    #[arg(long, value_name = "USER")]
    pub(crate) generic_ssh_user: Option<String>,
    /// SSH private key; the ssh agent and the default keys are also used
    #[arg(long, value_name = "FILE")]
    pub(crate) generic_ssh_key: Option<PathBuf>,
    /// SSH port
    #[arg(long, value_name = "PORT")]
    pub(crate) generic_ssh_port: Option<u16>,
    /// SSH config file to use instead of ~/.ssh/config
    #[arg(long, value_name = "FILE")]
    pub(crate) generic_ssh_config: Option<PathBuf>,
    /// Docker API port of the machine's engine
    #[arg(long, value_name = "PORT", default_value_t = 2376, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) generic_engine_port: u16,
    /// Parent directory for the data of local and virtual machines
    #[arg(long, value_name = "DIR", default_value = "/var/lib/berth-machines")]
    pub(crate) local_dir: PathBuf,
    /// Base disk image, copied for the virtual machine; needs cloud-init, sshd and systemd
    #[arg(long, value_name = "FILE")]
    pub(crate) qemu_image: Option<PathBuf>,
    /// Memory of the virtual machine
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(256..))]
    pub(crate) qemu_memory: u32,
    /// Number of virtual CPUs
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) qemu_cpu_count: u16,
    /// Disk size of the virtual machine; a base image that is already larger keeps its size
    #[arg(long, value_name = "MIB", default_value_t = 20_000)]
    pub(crate) qemu_disk_size: u32,
    /// Emulate the CPUs even if KVM is available
    #[arg(long)]
    pub(crate) qemu_no_kvm: bool,
    /// Address advertised to the other hosts; defaults to the source address of the machine's route to them
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(crate) advertise_addr: Option<String>,
    /// Label for the new host; may be repeated, like the other --engine-* flags and --tls-san
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) engine_label: Vec<String>,
    /// Extra flag for the machine's `berth serve` daemon, without the leading dashes
    #[arg(long, value_name = "FLAG=VALUE")]
    pub(crate) engine_opt: Vec<String>,
    /// Registry that the engine may use without TLS
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) engine_insecure_registry: Vec<String>,
    /// Registry mirror to try before Docker Hub
    #[arg(long, value_name = "URL")]
    pub(crate) engine_registry_mirror: Vec<String>,
    /// Additional name or address (SAN) for the machine's certificate
    #[arg(long, value_name = "NAME")]
    pub(crate) tls_san: Vec<String>,
}

/// Flags of `berth machine ls`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineLsArgs {
    /// Print only machine names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Filter by driver, state, name substring or label
    #[arg(long, value_name = "KIND=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Format the output with a Go template, such as {{.Name}} {{.State}}
    #[arg(short = 'f', long = "format", id = "template", value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

/// A shell syntax supported by `berth machine env`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum UserShell {
    #[value(aliases = ["sh", "zsh", "dash"])]
    Bash,
    Fish,
    #[value(alias = "csh")]
    Tcsh,
}

/// Flags of `berth machine env`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineEnvArgs {
    /// Name of the machine
    pub(crate) name: Option<String>,
    /// Connect to the whole cluster through this machine
    #[arg(long)]
    pub(crate) swarm: bool,
    /// Print commands that unset the DOCKER_* variables instead of setting them
    #[arg(short, long)]
    pub(crate) unset: bool,
    /// Shell syntax to print; defaults to that of $SHELL
    #[arg(long, value_enum)]
    pub(crate) shell: Option<UserShell>,
}

/// Flags of `berth machine scp`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineScpArgs {
    /// Source path
    pub(crate) source: String,
    /// Destination path
    pub(crate) target: String,
    /// Copy directories recursively
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Show no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Arguments of the commands that take one machine name.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineNameArgs {
    /// Name of the machine
    pub(crate) name: String,
}

/// Arguments of the commands that take one or more machine names.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineNamesArgs {
    /// Names of the machines
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}
