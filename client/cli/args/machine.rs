//! Flags of `berth machine`, which are docker-machine's.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// What can be done with machines.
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
    Config(MachineName),
    /// Print the name of the machine that DOCKER_HOST names
    Active,
    /// Open a shell on a machine, or run a command there
    Ssh {
        /// The machine
        #[arg(value_name = "NAME")]
        machine: String,
        /// A command line for its shell
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Copy files to and from machines, whose files are NAME:PATH
    Scp(MachineScpArgs),
    /// Print the addresses of machines
    Ip(MachineNames),
    /// Print where a machine's engine listens
    Url(MachineName),
    /// Print whether a machine runs
    Status(MachineName),
    /// Print what is known of a machine, as JSON
    Inspect {
        /// A template, such as {{.Driver.IPAddress}}
        #[arg(short = 'f', long = "format", id = "template", value_name = "TEMPLATE")]
        format: Option<String>,
        #[command(flatten)]
        machine: MachineName,
    },
    /// Start local and virtual machines
    Start(MachineNames),
    /// Stop local and virtual machines, and their containers first
    Stop(MachineNames),
    /// End local and virtual machines at once, as a power cut does
    Kill(MachineNames),
    /// Reboot machines
    Restart(MachineNames),
    /// Replace berth on machines by this one, one machine at a time; their containers run on
    Upgrade(MachineNames),
    /// Give machines new certificates for docker's clients; the old ones become void
    RegenerateCerts {
        #[command(flatten)]
        machines: MachineNames,
        /// Do not ask
        #[arg(short, long)]
        force: bool,
    },
    /// Take machines out of the cluster
    ///
    /// A local or virtual machine is deleted with all its data. Any other keeps berth, its containers and its data.
    Rm {
        #[command(flatten)]
        machines: MachineNames,
        /// Also a machine that cannot be reached, and do not ask
        #[arg(short, long)]
        force: bool,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
}

/// Where a machine comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DriverName {
    /// Any Linux that ssh reaches
    Generic,
    /// Namespaces of this host, to try a cluster out
    Local,
    /// A virtual machine on this host, from an image with cloud-init
    Qemu,
}

/// Install berth on a machine, and have it join the cluster
///
/// It copies this program to /usr/local/bin, sets the machine's host name, and starts a service with the settings in /etc/berth. The
/// engine there listens for docker's clients with TLS. If it fails, the same command can be given again.
///
/// Example: berth machine create -d generic --generic-ip-address 10.0.0.2 b
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineCreateArgs {
    /// The name of the machine, and of the host that it becomes
    pub(crate) name: String,
    /// Where the machine comes from
    #[arg(short, long, value_enum, default_value = "generic")]
    pub(crate) driver: DriverName,
    /// Its address, its name, or a name in ssh's settings
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) generic_ip_address: Option<String>,
    /// The user for ssh: root, or one who may use sudo without a password; ssh's own choice unless given
    #[arg(long, value_name = "USER")]
    pub(crate) generic_ssh_user: Option<String>,
    /// The private key for ssh; its agent and its usual keys count too
    #[arg(long, value_name = "FILE")]
    pub(crate) generic_ssh_key: Option<PathBuf>,
    /// The port of ssh
    #[arg(long, value_name = "PORT")]
    pub(crate) generic_ssh_port: Option<u16>,
    /// Settings for ssh, in place of ~/.ssh/config
    #[arg(long, value_name = "FILE")]
    pub(crate) generic_ssh_config: Option<PathBuf>,
    /// The port of its engine for docker's clients
    #[arg(long, value_name = "PORT", default_value_t = 2376, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) generic_engine_port: u16,
    /// Where the folders of local and virtual machines are
    #[arg(long, value_name = "DIR", default_value = "/var/lib/berth-machines")]
    pub(crate) local_dir: PathBuf,
    /// The image that a virtual machine boots a copy of: a disk with cloud-init, sshd and systemd
    #[arg(long, value_name = "FILE")]
    pub(crate) qemu_image: Option<PathBuf>,
    /// Its memory
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(256..))]
    pub(crate) qemu_memory: u32,
    /// Its processors
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) qemu_cpu_count: u16,
    /// The size of its disk, unless the image is larger
    #[arg(long, value_name = "MIB", default_value_t = 20_000)]
    pub(crate) qemu_disk_size: u32,
    /// Emulate its processors, also where there is KVM
    #[arg(long)]
    pub(crate) qemu_no_kvm: bool,
    /// Where the other hosts reach it; the address on its way to them unless given
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(crate) advertise_addr: Option<String>,
    /// A label of the host; may be given several times, as the next four
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) engine_label: Vec<String>,
    /// Any flag of berth dev, without its dashes
    #[arg(long, value_name = "FLAG=VALUE")]
    pub(crate) engine_opt: Vec<String>,
    /// A registry that it may reach without TLS
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) engine_insecure_registry: Vec<String>,
    /// A mirror that it asks before Docker Hub
    #[arg(long, value_name = "URL")]
    pub(crate) engine_registry_mirror: Vec<String>,
    /// A further name or address in its certificate
    #[arg(long, value_name = "NAME")]
    pub(crate) tls_san: Vec<String>,
}

/// Flags of `berth machine ls`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineLsArgs {
    /// Only their names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Only those with this driver, state, part of a name, or label
    #[arg(long, value_name = "KIND=VALUE")]
    pub(crate) filter: Vec<String>,
    /// A template, such as {{.Name}} {{.State}}
    #[arg(short = 'f', long = "format", id = "template", value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

/// A shell whose words `env` knows.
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
    /// The machine
    pub(crate) name: Option<String>,
    /// Unset the variables instead
    #[arg(short, long)]
    pub(crate) unset: bool,
    /// The shell to write for; that of SHELL unless given
    #[arg(long, value_enum)]
    pub(crate) shell: Option<UserShell>,
}

/// Flags of `berth machine scp`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineScpArgs {
    /// What to copy
    pub(crate) source: String,
    /// Where to
    pub(crate) target: String,
    /// Folders with all that is in them
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Show no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// One machine.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineName {
    /// The machine
    pub(crate) name: String,
}

/// Several machines.
#[derive(Debug, Clone, Args)]
pub(crate) struct MachineNames {
    /// The machines
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}
