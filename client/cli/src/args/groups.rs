//! docker's management commands: container, image, volume, network, system.

use clap::{Arg, Args, Subcommand};

use super::output_flag::DriverOptions;
use super::source::parse_source;
use super::{
    AttachArgs, BuildArgs, CommitArgs, CpArgs, DiffArgs, EventsArgs, ExecArgs, ExportContainerArgs, HistoryArgs,
    ImagesArgs, ImportArgs, InspectArgs, KillArgs, LoadArgs, LoginArgs, LogoutArgs, LogsArgs, MaintenanceArgs,
    PauseArgs, PortArgs, PsArgs, PullArgs, PushArgs, RenameArgs, RestartArgs, RmArgs, RmiArgs, RunArgs, SaveArgs,
    SearchArgs, StartArgs, StatsArgs, StopArgs, TagArgs, TopArgs, UnpauseArgs, UpdateContainerArgs, WaitArgs,
};

/// Gives one command its own help for a flag that several commands share.
fn with_help(help: &'static str) -> impl FnOnce(Arg) -> Arg {
    move |flag: Arg| flag.help(help)
}

/// Leaves out of one command's help a shared flag that has no effect there.
fn hidden(flag: Arg) -> Arg {
    flag.hide(true)
}

/// The docker commands whose names do not overlap with other berth commands.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DockerCommand {
    Pause(PauseArgs),
    Unpause(UnpauseArgs),
    Top(TopArgs),
    Stats(StatsArgs),
    #[command(about = "Create a container without starting it and print its id", long_about = None)]
    #[command(override_usage = "berth create [OPTIONS] IMAGE [COMMAND] [ARGUMENT]...")]
    Create(Box<RunArgs>),
    Exec(ExecArgs),
    Attach(AttachArgs),
    Wait(WaitArgs),
    Rename(RenameArgs),
    Maintenance(MaintenanceArgs),
    Port(PortArgs),
    Cp(CpArgs),
    Diff(DiffArgs),
    Commit(CommitArgs),
    Tag(TagArgs),
    Build(Box<BuildArgs>),
    Pull(PullArgs),
    Push(PushArgs),
    Save(SaveArgs),
    Search(SearchArgs),
    Load(LoadArgs),
    History(HistoryArgs),
    Login(LoginArgs),
    Logout(LogoutArgs),
    Events(EventsArgs),
    Container(ContainerArgs),
    Image(ImageArgs),
    Volume(VolumeArgs),
    Network(NetworkArgs),
    System(SystemArgs),
    Builder(BuilderArgs),
}

/// Manage containers; most of these commands also exist at the top level
#[derive(Debug, Clone, Args)]
pub(crate) struct ContainerArgs {
    #[command(subcommand)]
    pub(crate) command: ContainerCommand,
}

/// Subcommands of `berth container`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ContainerCommand {
    Attach(AttachArgs),
    Commit(CommitArgs),
    Cp(CpArgs),
    #[command(about = "Create a container without starting it and print its id", long_about = None)]
    #[command(override_usage = "berth create [OPTIONS] IMAGE [COMMAND] [ARGUMENT]...")]
    Create(Box<RunArgs>),
    Diff(DiffArgs),
    Exec(ExecArgs),
    Export(ExportContainerArgs),
    Inspect(InspectArgs),
    Kill(KillArgs),
    Logs(LogsArgs),
    #[command(visible_aliases = ["ps", "list"])]
    Ls(PsArgs),
    Pause(PauseArgs),
    Port(PortArgs),
    /// Remove stopped containers
    ///
    /// With -H cluster, name one host with --filter node=NAME.
    #[command(mut_arg("all", hidden))]
    Prune(PruneArgs),
    Rename(RenameArgs),
    Restart(RestartArgs),
    Rm(RmArgs),
    Run(Box<RunArgs>),
    Start(StartArgs),
    Stats(StatsArgs),
    Stop(StopArgs),
    Top(TopArgs),
    Unpause(UnpauseArgs),
    Update(UpdateContainerArgs),
    Wait(WaitArgs),
}

/// Flags shared by the prune commands. Each command words the help of `--all`, or hides that flag.
#[derive(Debug, Clone, Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused objects
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Prune only matching objects, such as until=24h, label=a=b
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Do not prompt for confirmation; there is no prompt without a terminal
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    pub(crate) force: bool,
}

/// Manage images
#[derive(Debug, Clone, Args)]
pub(crate) struct ImageArgs {
    #[command(subcommand)]
    pub(crate) command: ImageCommand,
}

/// Subcommands of `berth image`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ImageCommand {
    History(HistoryArgs),
    #[command(visible_alias = "list")]
    Ls(ImagesArgs),
    Import(ImportArgs),
    Inspect(InspectArgs),
    Load(LoadArgs),
    /// Remove untagged images, or all unused images with --all
    ///
    /// With -H cluster, it prunes all hosts and prints the space freed on each. Without a filter, it then also removes
    /// their build cache. --filter node=NAME removes only the images of one host. Images that a service or a release
    /// needs are kept.
    #[command(mut_arg("all", with_help("Also remove tagged images that no container uses")))]
    Prune(PruneArgs),
    Pull(PullArgs),
    Push(PushArgs),
    Rm(RmiArgs),
    Save(SaveArgs),
    Tag(TagArgs),
}

/// Manage, back up and restore volumes
#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    pub(crate) command: VolumeCommand,
}

const VOLUME_RM_FORCE_HELP: &str = "\
Delete a volume even if a service still needs it: a stopped or scaled-down service whose containers are gone loses \
its data. Also ignore volumes that do not exist";

/// Subcommands of `berth volume`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Give up the data that containers wait for, so that they start on whatever is there
    ///
    /// That is a volume whose host was removed or no longer has it, a volume or bind whose disk is not mounted, or one
    /// that is older than its last snapshot. The next start uses another volume of that name if a host has one, or
    /// else an empty one. No file and no snapshot is deleted.
    Abandon {
        /// The host whose copy is given up, if there are several
        #[arg(long, value_name = "HOST")]
        on: Option<String>,
        /// Volume names or absolute host paths, as berth why shows them
        #[arg(required = true, value_name = "VOLUME|PATH")]
        names: Vec<String>,
    },
    /// Take snapshots now, and wait for them
    ///
    /// Each snapshot has all writes from before this command. Volumes that share a container are saved together.
    Backup {
        /// Volume names or paths of binds, on all hosts; without any, all data and then the cluster's state
        #[arg(value_name = "VOLUME", value_parser = parse_source)]
        names: Vec<String>,
    },
    /// Create a volume and print its name
    Create(VolumeCreateArgs),
    /// Delete the snapshots of a removed or superseded volume
    ///
    /// Otherwise its newest one stays for ever. Lists them and asks first. The last snapshot of a current or lost
    /// volume is never deleted, nor is one from before berth recover.
    Forget {
        /// Volume name, or path of a bind
        #[arg(value_parser = parse_source)]
        volume: String,
        /// Delete only this snapshot, which may also be of a current volume
        #[arg(long, value_name = "ID")]
        snapshot: Option<String>,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Show details of volumes, as a JSON list
    Inspect(InspectByNameArgs),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show or change how volumes are backed up
    ///
    /// Volumes that share a container are paused together, with the shortest interval and pause limit among them.
    Policy(super::volume_policy::VolumePolicyArgs),
    /// Make the old copy that a move has left behind the current volume again
    ///
    /// Renames NAME.moved-ID to NAME on the host that has it. Nothing is overwritten or deleted, and the command fails
    /// while a newer copy may exist.
    Promote {
        /// The old copy, as shown by berth -H cluster volume ls
        #[arg(value_name = "NAME.moved-ID")]
        name: String,
        /// Turn the current volume into an old copy first; its users must be stopped
        #[arg(long)]
        replace: bool,
        /// Promote it although a newer copy may exist
        #[arg(short, long)]
        force: bool,
    },
    /// Remove unused anonymous volumes, or all unused volumes with --all
    ///
    /// Volumes that a service needs are kept, and so are the NAME.moved-ID volumes that a move or restore leaves
    /// behind. With -H cluster, name one host with --filter node=NAME.
    #[command(mut_arg("all", with_help("Also delete unused named volumes, with all their data")))]
    Prune(PruneArgs),
    Restore(VolumeRestoreArgs),
    /// Remove volumes, with all their data
    ///
    /// Even with --force, it fails for a volume of a protected project, and for a volume that a running or stopped
    /// container mounts.
    #[command(visible_alias = "remove", mut_arg("force", with_help(VOLUME_RM_FORCE_HELP)))]
    Rm(RemoveArgs),
    /// Show the state of all backups, or the snapshots of one volume
    ///
    /// Without VOLUME, it also names the data that is not backed up. It exits with 1 if backups are off, if one has
    /// failed or is overdue, or if the repository's check has failed. With VOLUME, other volumes' backups do not count.
    Snapshots {
        /// List its snapshots in the repository, also after its removal; '(cluster)' lists the cluster's
        #[arg(value_parser = parse_source)]
        volume: Option<String>,
    },
}

/// Bring back a volume from its backup, with the volumes that were saved together with it
///
/// Shows what it will do and asks first. The volume's users stop only once the download is verified, and then start
/// again. The replaced data stays as NAME.moved-ID. The restore continues if this command is interrupted.
#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeRestoreArgs {
    /// Volume name, or path of a bind
    #[arg(required_unless_present = "lost", value_parser = parse_source)]
    pub(crate) volume: Option<String>,
    /// Restore every volume whose host is lost or removed, or no longer has it
    #[arg(long, conflicts_with_all = ["volume", "snapshot", "new_name"])]
    pub(crate) lost: bool,
    /// Use this snapshot of berth volume snapshots VOLUME instead of the newest
    #[arg(long, value_name = "ID")]
    pub(crate) snapshot: Option<String>,
    /// Restore on this host, even against the constraints of the volume's users
    #[arg(long, value_name = "HOST")]
    pub(crate) to: Option<String>,
    /// Restore only this volume, under a new name; stops nothing
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) new_name: Option<String>,
    /// Leave the volumes that were saved with it as they are
    #[arg(long, conflicts_with_all = ["lost", "cancel"])]
    pub(crate) alone: bool,
    /// Begin although the snapshot is larger than the free space, as with sparse files
    #[arg(long)]
    pub(crate) skip_space_check: bool,
    /// End the volume's restore while it is still downloading
    #[arg(long, conflicts_with_all = ["lost", "snapshot", "to", "new_name", "skip_space_check"])]
    pub(crate) cancel: bool,
    /// Do not ask; needed without a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Flags of `berth volume create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct VolumeCreateArgs {
    /// Volume name; generated if omitted
    pub(crate) name: Option<String>,
    /// Volume driver; only local is supported
    #[arg(short, long, default_value = "local")]
    pub(crate) driver: String,
    /// Set a label on the volume
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<String>,
    #[command(flatten)]
    pub(crate) options: DriverOptions,
}

/// Volumes or networks to inspect, by name or ID.
#[derive(Debug, Clone, Args)]
pub(crate) struct InspectByNameArgs {
    /// Names or IDs of the volumes or networks to inspect
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Format the output with a Go template, as in docker
    #[arg(short = 'f', long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Volumes or networks to remove. For volumes, `--force` does more and has its own help.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Names or IDs of the volumes or networks to remove
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Ignore networks that do not exist
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// Flags for listing volumes or networks.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Print only names or IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Filter the list, such as name=web, label=a=b
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Do not shorten columns
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Format the output with a Go template, such as '{{.Name}}'; 'table …' for columns
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Flags of `berth info` and `berth version`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InfoArgs {
    /// Format the output with a Go template, such as '{{json .}}'
    #[arg(short = 'f', long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Manage networks
#[derive(Debug, Clone, Args)]
pub(crate) struct NetworkArgs {
    #[command(subcommand)]
    pub(crate) command: NetworkCommand,
}

/// Subcommands of `berth network`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Probe the cluster network between all hosts
    ///
    /// Prints the mode and one line per host. Exit code 1 means that a path is broken or a host is not
    /// connected; the last lines name the cause.
    Check,
    /// Connect a container to a network
    Connect(ConnectArgs),
    /// Create a network and print its ID
    Create(Box<NetworkCreateArgs>),
    /// Disconnect a container from a network
    Disconnect(DisconnectArgs),
    /// Show details of networks, as a JSON list
    Inspect(InspectByNameArgs),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Remove networks without containers
    ///
    /// Networks that a service needs are kept. With -H cluster, name one host with --filter node=NAME.
    #[command(mut_arg("all", hidden))]
    Prune(PruneArgs),
    /// Remove networks
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
}

/// Flags of `berth network create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct NetworkCreateArgs {
    /// Network name
    pub(crate) name: String,
    /// Network driver: bridge for one host, overlay for all hosts of a cluster
    #[arg(short, long, default_value = "bridge")]
    pub(crate) driver: String,
    /// Block external access from the network
    #[arg(long)]
    pub(crate) internal: bool,
    /// Allow containers to be attached manually
    #[arg(long)]
    pub(crate) attachable: bool,
    /// Enable IPv6
    #[arg(long)]
    pub(crate) ipv6: bool,
    /// Subnet in CIDR notation; repeat for IPv6
    #[arg(long, value_name = "CIDR")]
    pub(crate) subnet: Vec<String>,
    /// Gateway of the corresponding --subnet, matched by position
    #[arg(long, value_name = "IP")]
    pub(crate) gateway: Vec<String>,
    /// Allocation range within the corresponding --subnet, matched by position
    #[arg(long, value_name = "CIDR")]
    pub(crate) ip_range: Vec<String>,
    /// Set a label on the network
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<String>,
    #[command(flatten)]
    pub(crate) options: DriverOptions,
}

/// Flags of `berth network connect`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectArgs {
    /// Network to connect the container to
    pub(crate) network: String,
    /// Container to connect
    pub(crate) container: String,
    /// Add a network alias for the container
    #[arg(long, value_name = "NAME")]
    pub(crate) alias: Vec<String>,
    /// Static IPv4 address
    #[arg(long, value_name = "IP")]
    pub(crate) ip: Option<String>,
    /// Static IPv6 address
    #[arg(long, value_name = "IP")]
    pub(crate) ip6: Option<String>,
}

/// Flags of `berth network disconnect`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DisconnectArgs {
    /// Network to disconnect the container from
    pub(crate) network: String,
    /// Container to disconnect
    pub(crate) container: String,
    /// Disconnect regardless of the container's state
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// Manage the build cache
#[derive(Debug, Clone, Args)]
pub(crate) struct BuilderArgs {
    #[command(subcommand)]
    pub(crate) command: BuilderCommand,
}

/// Subcommands of `berth builder`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BuilderCommand {
    /// Remove the build cache; with -H cluster, on all hosts
    Prune(BuilderPruneArgs),
}

/// Flags of `berth builder prune`.
#[derive(Debug, Clone, Args)]
pub(crate) struct BuilderPruneArgs {
    /// Accepted for docker's scripts: the whole cache is always removed
    #[arg(short, long)]
    pub(crate) all: bool,
    /// With -H cluster, prune only this host
    #[arg(long, value_name = "node=NAME")]
    pub(crate) filter: Vec<String>,
    /// Do not prompt for confirmation; there is no prompt without a terminal
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    pub(crate) force: bool,
}

/// Inspect and clean up the engine
#[derive(Debug, Clone, Args)]
pub(crate) struct SystemArgs {
    #[command(subcommand)]
    pub(crate) command: SystemCommand,
}

/// Subcommands of `berth system`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SystemCommand {
    /// Show disk usage; in a cluster, also that of each host
    Df,
    /// Connect standard input and output to the socket of --host, for clients that use ssh
    DialStdio,
    Events(EventsArgs),
    /// Print the state of the engine
    Info(InfoArgs),
    /// Remove stopped containers, unused networks, untagged images and, with --volumes, unused anonymous volumes
    ///
    /// Named volumes are kept, also with --all. With -H cluster, name one host with --filter node=NAME.
    #[command(mut_arg("all", with_help("Also remove tagged images that no container uses")))]
    Prune(SystemPruneArgs),
}

/// Flags of `berth system prune`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SystemPruneArgs {
    #[command(flatten)]
    pub(crate) prune: PruneArgs,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    pub(crate) volumes: bool,
}
