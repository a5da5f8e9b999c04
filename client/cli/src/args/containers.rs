//! Flags of the container and image commands; names and meanings match docker's.

use std::path::PathBuf;

use clap::{ArgAction, Args};

use super::run::ExtraRunArgs;

/// Run a command in a new container.
///
/// In the foreground, output is streamed and the exit code is the command's; SIGINT, SIGTERM, SIGHUP and
/// SIGQUIT are forwarded to the container. Exit code 125 means an engine error, 126 that the command cannot
/// be executed, 127 that it was not found.
///
/// Example: berth run -d --name web -p 8000:80 app httpd -f -p 80
#[derive(Debug, Clone, Default, Args)]
#[command(
    disable_help_flag = true,
    override_usage = "berth run [OPTIONS] IMAGE [COMMAND] [ARGUMENT]..."
)]
pub(crate) struct RunArgs {
    /// The image, then the command and its arguments; defaults to the image's command
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE [COMMAND]")]
    words: Vec<String>,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,

    /// Run in the background and print the container's id
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Container name, also used for service registration
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Keep standard input open and forward it to the container
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Key sequence for detaching from the container; defaults to ctrl-p,ctrl-q
    #[arg(long, value_name = "KEYS")]
    pub(crate) detach_keys: Option<String>,
    /// Write the container's id into a file that must not exist
    #[arg(long, value_name = "FILE")]
    pub(crate) cidfile: Option<PathBuf>,

    /// Run this instead of the image's entrypoint
    #[arg(long, value_name = "COMMAND", help_heading = "Process")]
    pub(crate) entrypoint: Option<String>,
    /// Set an environment variable; NAME alone copies it from the current environment
    #[arg(short, long, value_name = "NAME=VALUE", help_heading = "Process")]
    pub(crate) env: Vec<String>,
    /// Read variables from a file
    #[arg(long, value_name = "FILE", help_heading = "Process")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Working directory
    #[arg(short, long, value_name = "DIR", help_heading = "Process")]
    pub(crate) workdir: Option<String>,
    /// User and group, by name or number
    #[arg(short, long, value_name = "USER[:GROUP]", help_heading = "Process")]
    pub(crate) user: Option<String>,
    /// Add a supplementary group
    #[arg(long, value_name = "GROUP", help_heading = "Process")]
    pub(crate) group_add: Vec<String>,
    /// Set a label on the container
    #[arg(short, long, value_name = "KEY=VALUE", help_heading = "Process")]
    pub(crate) label: Vec<String>,
    /// Signal that stops the container
    #[arg(long, value_name = "SIGNAL", help_heading = "Process")]
    pub(crate) stop_signal: Option<String>,
    /// Seconds between the stop signal and SIGKILL
    #[arg(long, value_name = "SECONDS", help_heading = "Process")]
    pub(crate) stop_timeout: Option<i64>,
    /// Run a small init process as PID 1
    #[arg(long, help_heading = "Process")]
    pub(crate) init: bool,
    /// Restart policy: no, on-failure, on-failure:N, always, unless-stopped
    #[arg(long, value_name = "POLICY", help_heading = "Process")]
    pub(crate) restart: Option<String>,

    /// Publish a port of the container on the host
    #[arg(short, long, value_name = "[IP:][HOST:]PORT[/PROTO]", help_heading = "Network")]
    pub(crate) publish: Vec<String>,
    /// Publish all exposed ports on free ports of the host
    #[arg(short = 'P', long, help_heading = "Network")]
    pub(crate) publish_all: bool,
    /// Expose a port for service discovery without publishing it on the host
    #[arg(long, value_name = "PORT[/PROTO]", help_heading = "Network")]
    pub(crate) expose: Vec<String>,
    /// Network to connect to: bridge, none, host, container:NAME or a network name
    #[arg(long, visible_alias = "net", value_name = "NETWORK", help_heading = "Network")]
    pub(crate) network: Option<String>,
    /// Add a network alias
    #[arg(long, visible_alias = "net-alias", value_name = "NAME", help_heading = "Network")]
    pub(crate) network_alias: Vec<String>,
    /// Static IPv4 address, in a network with a user-configured subnet
    #[arg(long, value_name = "ADDRESS", help_heading = "Network")]
    pub(crate) ip: Option<String>,
    /// Static IPv6 address, in a network with a user-configured subnet
    #[arg(long, value_name = "ADDRESS", help_heading = "Network")]
    pub(crate) ip6: Option<String>,
    /// The container's MAC address
    #[arg(long, value_name = "MAC", help_heading = "Network")]
    pub(crate) mac_address: Option<String>,
    /// Link to another container, optionally under an alias
    #[arg(long, value_name = "NAME[:ALIAS]", help_heading = "Network")]
    pub(crate) link: Vec<String>,
    /// The container's host name
    #[arg(short = 'h', long, value_name = "NAME", help_heading = "Network")]
    pub(crate) hostname: Option<String>,
    /// The container's domain name
    #[arg(long, value_name = "NAME", help_heading = "Network")]
    pub(crate) domainname: Option<String>,
    /// Add an /etc/hosts entry
    #[arg(long, value_name = "NAME:IP", help_heading = "Network")]
    pub(crate) add_host: Vec<String>,
    /// Name servers of the container
    #[arg(long, value_name = "IP", help_heading = "Network")]
    pub(crate) dns: Vec<String>,
    /// Search domains of the container
    #[arg(long, value_name = "DOMAIN", help_heading = "Network")]
    pub(crate) dns_search: Vec<String>,
    /// Options of the container's resolver
    #[arg(long, visible_alias = "dns-opt", value_name = "OPTION", help_heading = "Network")]
    pub(crate) dns_option: Vec<String>,

    /// Mount a volume or a directory of the host
    #[arg(short, long, value_name = "[VOLUME|HOST:]DIR[:ro]", help_heading = "Files")]
    pub(crate) volume: Vec<String>,
    /// Mount the volumes of another container
    #[arg(long, value_name = "CONTAINER[:ro]", help_heading = "Files")]
    pub(crate) volumes_from: Vec<String>,
    /// Mount a tmpfs
    #[arg(long, value_name = "DIR[:OPTIONS]", help_heading = "Files")]
    pub(crate) tmpfs: Vec<String>,
    /// Mount the root file system read-only
    #[arg(long, help_heading = "Files")]
    pub(crate) read_only: bool,
    /// Size of /dev/shm, such as 64m
    #[arg(long, value_name = "SIZE", help_heading = "Files")]
    pub(crate) shm_size: Option<String>,

    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE", help_heading = "Limits")]
    pub(crate) memory: Option<String>,
    /// Limit on memory plus swap; -1 for unlimited
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) memory_swap: Option<String>,
    /// Memory soft limit, reserved when the host is low on memory
    #[arg(long, value_name = "SIZE", help_heading = "Limits")]
    pub(crate) memory_reservation: Option<String>,
    /// Number of CPUs, such as 0.5
    #[arg(long, value_name = "N", help_heading = "Limits")]
    pub(crate) cpus: Option<String>,
    /// CPU weight relative to other containers
    #[arg(short, long, value_name = "N", help_heading = "Limits")]
    pub(crate) cpu_shares: Option<i64>,
    /// CPU scheduler (CFS) period in microseconds
    #[arg(long, value_name = "N", help_heading = "Limits")]
    pub(crate) cpu_period: Option<i64>,
    /// CPU quota per period in microseconds
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) cpu_quota: Option<i64>,
    /// CPUs to use, such as 0-2,7
    #[arg(long, value_name = "LIST", help_heading = "Limits")]
    pub(crate) cpuset_cpus: Option<String>,
    /// NUMA memory nodes that the container may use
    #[arg(long, value_name = "LIST", help_heading = "Limits")]
    pub(crate) cpuset_mems: Option<String>,
    /// Maximum number of processes; -1 for unlimited
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) pids_limit: Option<i64>,
    /// A resource limit of the process
    #[arg(long, value_name = "NAME=SOFT[:HARD]", help_heading = "Limits")]
    pub(crate) ulimit: Vec<String>,
    /// OOM score adjustment, -1000 to 1000
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) oom_score_adj: Option<i64>,
    /// Set a kernel parameter (sysctl) for this container
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Limits")]
    pub(crate) sysctl: Vec<String>,

    /// Add a host device
    #[arg(long, value_name = "DEVICE[:DIR[:rwm]]", help_heading = "Privileges")]
    pub(crate) device: Vec<String>,
    /// Add a device cgroup rule, such as 'c 10:200 rwm'
    #[arg(long, value_name = "RULE", help_heading = "Privileges")]
    pub(crate) device_cgroup_rule: Vec<String>,
    /// PID namespace: host or container:NAME
    #[arg(long, value_name = "MODE", help_heading = "Privileges")]
    pub(crate) pid: Option<String>,
    /// IPC namespace: private, shareable, none, host or container:NAME
    #[arg(long, value_name = "MODE", help_heading = "Privileges")]
    pub(crate) ipc: Option<String>,
    /// UTS namespace: pass host to share the host's
    #[arg(long, value_name = "MODE", help_heading = "Privileges")]
    pub(crate) uts: Option<String>,
    /// Cgroup namespace: private or host
    #[arg(long, value_name = "MODE", help_heading = "Privileges")]
    pub(crate) cgroupns: Option<String>,
    /// Add a capability, or ALL
    #[arg(long, value_name = "CAP", help_heading = "Privileges")]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability, or ALL
    #[arg(long, value_name = "CAP", help_heading = "Privileges")]
    pub(crate) cap_drop: Vec<String>,
    /// Security option: no-new-privileges, seccomp=unconfined or seccomp=FILE
    #[arg(long, value_name = "OPTION", help_heading = "Privileges")]
    pub(crate) security_opt: Vec<String>,
    /// Grant full host privileges
    #[arg(long, help_heading = "Privileges")]
    pub(crate) privileged: bool,
    #[command(flatten)]
    pub(crate) more: ExtraRunArgs,
}

impl RunArgs {
    /// The image name, which is the first positional argument.
    pub(crate) fn image(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// The command and its arguments, if any.
    pub(crate) fn command(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}

/// List containers.
#[derive(Debug, Clone, Args)]
pub(crate) struct PsArgs {
    /// Include containers that are not running
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not shorten columns
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Show the N most recently created containers, running or not
    #[arg(short = 'n', long, value_name = "N")]
    pub(crate) last: Option<u32>,
    /// Show the most recently created container, running or not
    #[arg(short, long, conflicts_with = "last")]
    pub(crate) latest: bool,
    /// Filter the list, such as name=web, status=exited, label=a=b
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Format the output with a Go template, such as '{{.Names}}'; 'table …' for columns
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Stop containers: the stop signal first, then SIGKILL after a timeout.
#[derive(Debug, Clone, Args)]
pub(crate) struct StopArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Seconds between the stop signal and SIGKILL; -1 waits forever
    #[arg(
        short,
        long,
        visible_alias = "time",
        value_name = "SECONDS",
        allow_hyphen_values = true
    )]
    pub(crate) timeout: Option<i64>,
    /// Stop signal; defaults to the container's own
    #[arg(short, long)]
    pub(crate) signal: Option<String>,
}

/// Restart containers; each gets a new IP address.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestartArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Seconds between the stop signal and SIGKILL; -1 waits forever
    #[arg(
        short,
        long,
        visible_alias = "time",
        value_name = "SECONDS",
        allow_hyphen_values = true
    )]
    pub(crate) timeout: Option<i64>,
    /// Stop signal; defaults to the container's own
    #[arg(short, long)]
    pub(crate) signal: Option<String>,
}

/// Send a signal to running containers.
#[derive(Debug, Clone, Args)]
pub(crate) struct KillArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Signal name or number; defaults to SIGKILL
    #[arg(short, long)]
    pub(crate) signal: Option<String>,
}

/// Show details of containers or images, as a JSON list or formatted with a template.
///
/// Example: berth inspect -f '{{.State.Status}}' web
#[derive(Debug, Clone, Args)]
pub(crate) struct InspectArgs {
    /// Containers or images, by name or id
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Format the output with a Go template, as in docker
    #[arg(short = 'f', long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    /// Inspect only objects of this type
    #[arg(long = "type", value_name = "KIND", value_parser = ["container", "image"])]
    pub(crate) kind: Option<String>,
}

/// List images.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImagesArgs {
    /// Only images of this name
    pub(crate) reference: Option<String>,
    /// Filter the list, such as dangling=true, label=a=b
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Accepted for docker compatibility: there are no intermediate images
    #[arg(short, long, hide = true)]
    pub(crate) all: bool,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Show registry digests
    #[arg(long)]
    pub(crate) digests: bool,
    /// Do not shorten columns
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Format the output with a Go template, such as '{{.Repository}}'; 'table …' for columns
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Create an image from a tar archive (plain or gzip) of a root file system and print its ID.
///
/// Example: tar -C rootfs -c . | berth import - app
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    /// The archive; - is standard input, a URL is fetched by the engine
    pub(crate) archive: PathBuf,
    /// The image's name
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) reference: Option<String>,
    /// Apply a Dockerfile instruction, such as 'CMD ["httpd", "-f"]'
    #[arg(short, long, value_name = "INSTRUCTION")]
    pub(crate) change: Vec<String>,
    /// Commit message for the image
    #[arg(short, long)]
    pub(crate) message: Option<String>,
}

/// Remove images.
#[derive(Debug, Clone, Args)]
pub(crate) struct RmiArgs {
    /// Images, by name or id
    #[arg(required = true, value_name = "IMAGE")]
    pub(crate) images: Vec<String>,
    /// Remove the image even if it has several tags
    #[arg(short, long)]
    pub(crate) force: bool,
}
