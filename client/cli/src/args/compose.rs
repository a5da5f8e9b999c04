//! Flags of `berth compose`; names and meanings match docker-compose's.

use std::path::PathBuf;
use std::time::Duration;

use berth_wire::deploys::Canary;
use clap::{ArgAction, Args, Subcommand};

use super::compose_more::{
    ComposeCpArgs, ComposeImagesArgs, ComposePushArgs, ComposeStatsArgs, ComposeVersionArgs, ComposeVolumesArgs,
    ComposeWaitArgs, ScaleArgs,
};
use super::compose_run::{ComposeAttachArgs, ComposeCommitArgs, ComposeExecArgs, ComposeExportArgs, ComposeRunArgs};
use super::keys::parse_duration;
use super::output_flag::OutputFlagOverride;

const DESCRIPTION: &str = "\
Deploy, scale and roll back a Compose project, on one host or across the cluster.

The file is compose.yaml or docker-compose.yml in the current or a parent directory, plus its override file. \
docker-compose sees the same projects, except stacks, and either program can manage containers started by the other.

Example: berth compose up -d && berth compose ps && berth compose down

`berth -H cluster compose up -d` deploys a project with replicas as a stack: they spread over the hosts, and every \
host serves their ports. After a change, the same command makes a rolling update. Try this compose.yaml:

    name: hello
    services:
      web:
        image: berth/hello
        ports: ['8080:80']
        deploy: {replicas: 2}";

/// Deploy, scale and roll back a Compose project, on one host or across the cluster.
#[derive(Debug, Clone, Args)]
#[command(long_about = DESCRIPTION)]
pub(crate) struct ComposeArgs {
    /// A compose file; later ones override earlier ones, and - is standard input
    #[arg(short, long = "file", value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Project name; defaults to the name of the project directory
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Base directory for relative paths; defaults to the directory of the first file
    #[arg(long, value_name = "DIR")]
    pub(crate) project_directory: Option<PathBuf>,
    /// Environment file to use instead of .env
    #[arg(long = "env-file", value_name = "FILE")]
    pub(crate) env_files: Vec<PathBuf>,
    /// Include the services of this profile
    #[arg(long = "profile", value_name = "NAME")]
    pub(crate) profiles: Vec<String>,
    /// When to print ANSI colours and control codes: never, always or auto
    #[arg(long, value_name = "WHEN", value_parser = ["never", "always", "auto"])]
    pub(crate) ansi: Option<String>,
    /// The same as --ansi never
    #[arg(long, hide = true)]
    pub(crate) no_ansi: bool,
    /// How to show progress: auto, tty, plain or quiet
    #[arg(long, global = true, value_name = "HOW", value_parser = ["auto", "tty", "plain", "quiet"])]
    pub(crate) progress: Option<String>,
    /// Most pulls or container calls at a time; -1 for the default
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pub(crate) parallel: Option<i64>,
    /// Name containers as docker-compose in Python did: project_service_1
    #[arg(long)]
    pub(crate) compatibility: bool,
    /// With up or rollback: print what would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(subcommand)]
    pub(crate) command: ComposeCommand,
}

/// Subcommands of `berth compose`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ComposeCommand {
    Up(Box<UpArgs>),
    Run(Box<ComposeRunArgs>),
    #[command(flatten)]
    OnContainers(ContainersCommand),
    Scale(ScaleArgs),
    Releases(ReleasesArgs),
    Rollback(RollbackArgs),
    /// Give all replicas the release that runs as a canary
    ///
    /// The deploy that up --canary has begun continues, and this waits for its end. It needs no files.
    ///
    /// Example: berth -H cluster compose -p shop promote
    Promote,
    /// Keep a project's volumes from being removed by mistake
    ///
    /// The cluster then refuses to remove the project's named volumes and its last service, at any socket and from any
    /// client. Deploys, rollbacks, stops, moves and restores work as before.
    ///
    /// Example: berth -H cluster compose -p shop protect
    Protect,
    /// Allow a protected project and its volumes to be removed again
    Unprotect,
    Build(ComposeBuildArgs),
    Pull(ComposePullArgs),
    Push(ComposePushArgs),
    #[command(visible_alias = "convert")]
    Config(ConfigArgs),
    Create(CreateArgs),
    /// List all projects on the engine
    Ls(ProjectsArgs),
    Version(ComposeVersionArgs),
}

/// The subcommands that act on what a project already has, and need little more than its name.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ContainersCommand {
    Down(DownArgs),
    Ps(ComposePsArgs),
    Logs(ComposeLogsArgs),
    Exec(ComposeExecArgs),
    Attach(ComposeAttachArgs),
    Stats(ComposeStatsArgs),
    /// Start services that were stopped
    Start(ComposeStartArgs),
    /// Stop services
    Stop(ComposeStopArgs),
    /// Restart services
    Restart(ComposeRestartArgs),
    Kill(ComposeKillArgs),
    Rm(ComposeRmArgs),
    /// Pause services
    Pause(ServicesArgs),
    /// Resume paused services
    Unpause(ServicesArgs),
    Wait(ComposeWaitArgs),
    Cp(ComposeCpArgs),
    Commit(ComposeCommitArgs),
    Export(ComposeExportArgs),
    Images(ComposeImagesArgs),
    Volumes(ComposeVolumesArgs),
    /// Print the processes of services
    Top(ServicesArgs),
    Port(ComposePortArgs),
    Events(ComposeEventsArgs),
}

/// List the last releases of a stack, and the steps of each deploy that is under way.
///
/// The cluster carries out a deploy, also if the command that has submitted it is killed or loses its connection.
/// This command needs no files.
///
/// Example: berth -H cluster compose -p shop releases --follow
#[derive(Debug, Clone, Args)]
pub(crate) struct ReleasesArgs {
    /// Wait for the end of the newest deploy, and exit with its result; Ctrl-C leaves it running
    #[arg(long)]
    pub(crate) follow: bool,
    /// Cancel each deploy that is under way: the steps that have begun finish, and no other begins
    #[arg(long, conflicts_with = "follow")]
    pub(crate) cancel: bool,
}

/// Return all services of a stack to an earlier release.
///
/// This is a rolling update to the release's images, settings, secrets and copied files. It builds and pulls nothing,
/// runs no migration or other one-time job, and leaves volumes as they are.
///
/// Example: berth -H cluster compose -p shop rollback
#[derive(Debug, Clone, Args)]
pub(crate) struct RollbackArgs {
    /// A number from compose releases; defaults to the last good release before the present state
    #[arg(value_name = "RELEASE")]
    pub(crate) release: Option<u64>,
    /// Print which services and secrets would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Arguments of the Compose commands that take only service names.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ServicesArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

/// Create and start the project's services.
///
/// Services that have not changed keep their containers. In the foreground it shows the output of all services, and Ctrl-C stops
/// them.
///
/// With -H cluster, a project runs as a stack if a service has an HTTPS route, a schedule, or a deploy key such as
/// replicas. The deploy keys resources, restart_policy and labels do not make a stack. A stack stays one until down.
///
/// For a stack, up builds what has changed, rolls it out across the hosts, waits, and exits with 1 if a service is not
/// healthy. Ctrl-C or SIGTERM cancels what has not begun, and leaves the services running. After a lost connection, the
/// cluster finishes the deploy.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct UpArgs {
    /// Services, with their dependencies; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Leave the services running in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) making: ContainerCreationArgs,
    /// Skip dependencies of the named services
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Print what would change and on which hosts, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Update one replica of each changed service of a stack, and wait for compose promote; with a time such as 10m,
    /// the cluster promotes the release after it, or rolls it back if it fails
    #[arg(long, value_name = "TIME", require_equals = true, value_parser = parse_trial_time)]
    #[arg(conflicts_with_all = ["no_stack", "no_start"])]
    canary: Option<Option<Duration>>,
    /// In a cluster, run plain containers even if the files ask for a stack
    #[arg(long)]
    pub(crate) no_stack: bool,
    /// Create the containers without starting them
    #[arg(long, conflicts_with = "detach")]
    pub(crate) no_start: bool,
    /// Wait until all services are running, and healthy if they have a health check
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for the services to be ready, in seconds
    #[arg(long, value_name = "SECONDS")]
    pub(crate) wait_timeout: Option<u64>,
    /// Stop all containers when one exits
    #[arg(long, conflicts_with = "detach")]
    pub(crate) abort_on_container_exit: bool,
    /// Stop all containers when one exits with another code than 0
    #[arg(long, conflicts_with_all = ["detach", "abort_on_container_exit"])]
    pub(crate) abort_on_container_failure: bool,
    /// Show the output of only this service
    #[arg(long, value_name = "SERVICE")]
    pub(crate) attach: Vec<String>,
    /// Do not show the output of this service
    #[arg(long, value_name = "SERVICE")]
    pub(crate) no_attach: Vec<String>,
    /// Accepted for docker-compose compatibility: the output of dependencies is shown anyway
    #[arg(long, hide = true)]
    attach_dependencies: bool,
    /// Accepted for docker-compose compatibility: there is no menu
    #[arg(long, hide = true, value_name = "YES", action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    menu: Option<bool>,
    /// Print no colours
    #[arg(long)]
    pub(crate) no_color: bool,
    /// Like --abort-on-container-exit, and exit with this service's exit code
    #[arg(long, value_name = "SERVICE", conflicts_with = "detach")]
    pub(crate) exit_code_from: Option<String>,
    /// Seconds between the stop signal and SIGKILL
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
    /// Show timestamps
    #[arg(long)]
    pub(crate) timestamps: bool,
    /// Do not prefix log lines with container names
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
}

impl UpArgs {
    /// How long the services may take to be ready. As in Compose, `--wait-timeout 0` sets no limit.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        self.wait_timeout
            .filter(|seconds| *seconds > 0)
            .map(Duration::from_secs)
    }

    /// What `--canary` asks for.
    pub(crate) fn canary(&self) -> Option<Canary> {
        let trial_ms = self
            .canary?
            .map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Some(Canary { trial_ms })
    }
}

fn parse_trial_time(text: &str) -> Result<Duration, &'static str> {
    let time = parse_duration(text).ok().filter(|time| time.as_secs() > 0);
    time.ok_or("it must be a time of at least 1s, such as 30s, 10m or 1h")
}

/// Container creation flags shared by `up` and `create`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ContainerCreationArgs {
    /// Build images first, even if they exist
    #[arg(long)]
    pub(crate) build: bool,
    /// Do not build missing images
    #[arg(long, conflicts_with = "build")]
    pub(crate) no_build: bool,
    /// When to pull images: always, missing or never; defaults to the compose file's policy
    #[arg(long, value_name = "WHEN", value_parser = PULL_POLICIES)]
    pub(crate) pull: Option<String>,
    /// Pull without showing progress
    #[arg(long)]
    pub(crate) quiet_pull: bool,
    /// Build without showing the output
    #[arg(long)]
    pub(crate) quiet_build: bool,
    /// Accepted for docker-compose compatibility: nothing prompts
    #[arg(short = 'y', long = "yes", hide = true)]
    pub(crate) assumes_yes: bool,
    /// Recreate all containers
    #[arg(long)]
    pub(crate) force_recreate: bool,
    /// Keep existing containers, even if their service has changed
    #[arg(long, conflicts_with = "force_recreate")]
    pub(crate) no_recreate: bool,
    /// With --force-recreate: also recreate dependencies
    #[arg(long)]
    pub(crate) always_recreate_deps: bool,
    /// Give new containers new anonymous volumes
    #[arg(short = 'V', long)]
    pub(crate) renew_anon_volumes: bool,
    /// Remove containers of services that are no longer in the compose files
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Number of containers of a service
    #[arg(long, value_name = "SERVICE=NUMBER")]
    pub(crate) scale: Vec<String>,
    /// Copy the project's read-only and single-file binds even to a host that has them; a cluster remembers this
    #[arg(long)]
    pub(crate) copy_binds: bool,
    /// Use live binds again wherever the host has the files
    #[arg(long, conflicts_with = "copy_binds")]
    pub(crate) no_copy_binds: bool,
    /// Start without the recorded data of this volume, or of the binds at or below this path; the files stay behind
    #[arg(long, value_name = "PATH")]
    pub(crate) forget_bind: Vec<String>,
}

/// The values of `--pull`. `policy` stands for that of the files.
pub(super) const PULL_POLICIES: [&str; 5] = ["always", "missing", "never", "build", "policy"];

/// Create the containers without starting them.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct CreateArgs {
    /// Services, with their dependencies; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    #[command(flatten)]
    pub(crate) making: ContainerCreationArgs,
}

/// Stop and remove containers and networks.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct DownArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Remove volumes and the project's keys, too
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Also remove images: all, or local for built images that the compose files do not name
    #[arg(long, value_name = "WHICH", value_parser = ["all", "local"])]
    pub(crate) rmi: Option<String>,
    /// Make the cluster forget which binds and volumes the project has used; their files stay
    #[arg(long, conflicts_with = "services")]
    pub(crate) forget_binds: bool,
    /// Remove containers of services that are no longer in the compose files
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Seconds between the stop signal and SIGKILL
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
}

/// Print the containers of a project.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePsArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Include containers that are not running
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Print only service names
    #[arg(long = "services", id = "names")]
    pub(crate) names: bool,
    /// Output format: table, json (one document per line), or a Go template
    #[arg(long = "format", value_name = "FORMAT")]
    pub(crate) template: Option<String>,
    /// Filter by state: created, running, paused, restarting, removing, exited or dead
    #[arg(long, value_name = "STATE", value_parser = CONTAINER_STATES)]
    pub(crate) status: Vec<String>,
    /// Filter by state, like --status
    #[arg(long, value_name = "status=STATE")]
    pub(crate) filter: Option<String>,
    /// Do not truncate IDs and commands
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Include containers of services that the files do not define; the default is true
    #[arg(long, value_name = "YES", action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) orphans: Option<bool>,
}

/// The states that a container can be in.
const CONTAINER_STATES: [&str; 7] = [
    "created",
    "running",
    "paused",
    "restarting",
    "removing",
    "exited",
    "dead",
];

/// Print the output of services.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeLogsArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Follow the output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Number of lines from the end of each log, or all
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all")]
    pub(crate) tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Show logs since this time: a date, Unix seconds, or an age such as 10m or 1d
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Show logs until this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Do not prefix log lines with container names
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// Print no colours
    #[arg(long)]
    pub(crate) no_color: bool,
    /// Show only the container with this index
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
}

/// Build the images of services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeBuildArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Pull base images even if they exist locally
    #[arg(long)]
    pub(crate) pull: bool,
    /// Set a build argument (ARG); without VALUE it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) build_arg: Vec<String>,
    /// Print no build output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Include dependencies
    #[arg(long)]
    pub(crate) with_dependencies: bool,
    /// Push the images afterwards
    #[arg(long)]
    pub(crate) push: bool,
    /// Accepted for docker-compose compatibility, which also ignores it
    #[arg(short, long, hide = true, value_name = "BYTES")]
    pub(crate) memory: Option<String>,
    /// Accepted for docker-compose compatibility, which also ignores them
    #[arg(long = "parallel", hide = true, aliases = ["compress", "force-rm", "no-rm"], action = ArgAction::Count)]
    pub(crate) obsolete: u8,
}

/// Pull the images of services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePullArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Include dependencies
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Continue if an image cannot be pulled
    #[arg(long)]
    pub(crate) ignore_pull_failures: bool,
    /// Pull always, or only missing images
    #[arg(long, value_name = "WHEN", value_parser = ["always", "missing"])]
    pub(crate) policy: Option<String>,
    /// Accepted for docker-compose compatibility: images that can be built are never pulled
    #[arg(long, hide = true)]
    ignore_buildable: bool,
    /// Print no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Print the merged compose files with variables interpolated, or report errors.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConfigArgs {
    /// Services, with their dependencies; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) selected: Vec<String>,
    /// Write to this file; json, text and extended name the output format, as elsewhere
    #[arg(short = 'o', long = "output", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    _output: OutputFlagOverride,
    /// Print only profile names
    #[arg(long)]
    pub(crate) profiles: bool,
    /// Only validate the files
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Print only service names
    #[arg(long)]
    pub(crate) services: bool,
    /// Print only volume names
    #[arg(long)]
    pub(crate) volumes: bool,
    /// Print only network names
    #[arg(long)]
    pub(crate) networks: bool,
    /// Print only image names
    #[arg(long)]
    pub(crate) images: bool,
    /// Output format: yaml or json
    #[arg(long = "format", value_name = "FORMAT", value_parser = ["yaml", "json"])]
    pub(crate) shape: Option<String>,
}

/// Flags of `berth compose start`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeStartArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Wait until they are running, and healthy if they have a health check; a stack always does
    #[arg(long)]
    pub(crate) wait: bool,
    /// Timeout for the services to be ready, in seconds
    #[arg(long, value_name = "SECONDS")]
    pub(crate) wait_timeout: Option<u64>,
}

/// Flags of `berth compose restart`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeRestartArgs {
    #[command(flatten)]
    pub(crate) stop: ComposeStopArgs,
    /// Do not restart the services that depend on these
    #[arg(long)]
    pub(crate) no_deps: bool,
}

/// Stop or restart services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeStopArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Seconds between the stop signal and SIGKILL
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
}

/// Send a signal to services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeKillArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Signal name or number; defaults to SIGKILL
    #[arg(short, long, value_name = "SIGNAL")]
    pub(crate) signal: Option<String>,
    /// Accepted for docker-compose compatibility: without a service, all containers get the signal
    #[arg(long, hide = true)]
    remove_orphans: bool,
}

/// Remove stopped containers.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeRmArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Stop the containers first
    #[arg(short, long)]
    pub(crate) stop: bool,
    /// Also remove anonymous volumes
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Do not prompt for confirmation; there is no prompt without a terminal
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    pub(crate) force: bool,
}

/// Print the host address of a service's published port.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposePortArgs {
    /// Name of the Compose service
    pub(crate) service: String,
    /// Container port
    pub(crate) port: u16,
    /// Protocol of the port: tcp or udp
    #[arg(long, value_name = "NAME", default_value = "tcp")]
    pub(crate) protocol: String,
    /// Index of the service's container; defaults to the first
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
}

/// Print events of the containers of a project until Ctrl-C.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeEventsArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Print one JSON document per line
    #[arg(long)]
    pub(crate) json: bool,
    /// Show events since this time: a date, Unix seconds, or an age such as 10m or 1d
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// End at this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
}

/// Flags of `berth compose ls`, which lists projects.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ProjectsArgs {
    /// Include projects without running containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Only projects whose name contains this text
    #[arg(long, value_name = "name=TEXT")]
    pub(crate) filter: Vec<String>,
    /// Output format: table or json
    #[arg(long = "format", value_name = "FORMAT", value_parser = ["table", "json"])]
    pub(crate) shape: Option<String>,
    /// Print only project names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}
