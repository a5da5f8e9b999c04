//! `berth compose`; names and meanings are docker-compose's.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::compose_more::{
    ComposeCpArgs, ComposeImagesArgs, ComposePushArgs, ComposeStatsArgs, ComposeVersionArgs, ComposeWaitArgs,
    ScaleArgs,
};
use super::compose_run::{ComposeExecArgs, ComposeRunArgs};

/// Run the services of a compose file.
///
/// The file is compose.yaml or docker-compose.yml, here or in a folder above, with its override file. docker-compose sees the same
/// projects, and either program can change what the other has started.
///
/// Example: berth compose up -d && berth compose ps && berth compose down
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeArgs {
    /// A compose file; later ones override earlier ones, and - is standard input
    #[arg(short, long = "file", value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// The project's name; that of its folder unless given
    #[arg(short, long, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Where relative paths begin; the folder of the first file unless given
    #[arg(long, value_name = "DIR")]
    pub(crate) project_directory: Option<PathBuf>,
    /// A file with variables, instead of .env
    #[arg(long = "env-file", value_name = "FILE")]
    pub(crate) env_files: Vec<PathBuf>,
    /// Include the services of this profile
    #[arg(long = "profile", value_name = "NAME")]
    pub(crate) profiles: Vec<String>,
    /// Colours and lines that change: never, always or auto
    #[arg(long, value_name = "WHEN", value_parser = ["never", "always", "auto"])]
    pub(crate) ansi: Option<String>,
    /// The same as --ansi never
    #[arg(long, hide = true)]
    pub(crate) no_ansi: bool,
    /// How to show progress: auto, tty, plain or quiet
    #[arg(long, value_name = "HOW", value_parser = ["auto", "tty", "plain", "quiet"])]
    pub(crate) progress: Option<String>,
    /// Name containers as docker-compose in Python did: project_service_1
    #[arg(long)]
    pub(crate) compatibility: bool,
    #[command(subcommand)]
    pub(crate) command: ComposeCommand,
}

/// What to do with a project.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ComposeCommand {
    Up(Box<UpArgs>),
    Down(DownArgs),
    Ps(ComposePsArgs),
    Logs(ComposeLogsArgs),
    Exec(ComposeExecArgs),
    Run(Box<ComposeRunArgs>),
    Build(ComposeBuildArgs),
    Pull(ComposePullArgs),
    Push(ComposePushArgs),
    Images(ComposeImagesArgs),
    #[command(visible_alias = "convert")]
    Config(ConfigArgs),
    Create(CreateArgs),
    /// Start services that were stopped
    Start(ServicesArgs),
    Stop(ComposeStopArgs),
    Restart(ComposeStopArgs),
    Kill(ComposeKillArgs),
    Rm(ComposeRmArgs),
    /// Pause services
    Pause(ServicesArgs),
    /// Continue paused services
    Unpause(ServicesArgs),
    Wait(ComposeWaitArgs),
    Scale(ScaleArgs),
    Cp(ComposeCpArgs),
    Stats(ComposeStatsArgs),
    /// Print the processes of services
    Top(ServicesArgs),
    Port(ComposePortArgs),
    Events(ComposeEventsArgs),
    /// Print all projects that the engine has
    Ls(ProjectsArgs),
    Version(ComposeVersionArgs),
}

/// Services by name.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ServicesArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

/// Create and start the services of the files.
///
/// Services that have not changed keep their containers. In the foreground it shows the output of all services, and Ctrl-C stops
/// them.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct UpArgs {
    /// Services, with their dependencies; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Leave the services running in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) making: CreationArgs,
    /// Leave out dependencies of the named services
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Make and start nothing but the containers
    #[arg(long, conflicts_with = "detach")]
    pub(crate) no_start: bool,
    /// Return when all services run, and are healthy if they have a health check
    #[arg(long)]
    pub(crate) wait: bool,
    /// Longest time to wait, in seconds
    #[arg(long, value_name = "SECONDS", requires = "wait")]
    pub(crate) wait_timeout: Option<u64>,
    /// Stop all when one container ends
    #[arg(long, conflicts_with = "detach")]
    pub(crate) abort_on_container_exit: bool,
    /// The same, and end with the exit code of this service
    #[arg(long, value_name = "SERVICE", conflicts_with = "detach")]
    pub(crate) exit_code_from: Option<String>,
    /// Seconds from a stop signal to the kill
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
    /// Show times before the lines
    #[arg(long)]
    pub(crate) timestamps: bool,
    /// Show the lines without names before them
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
}

/// How containers are made, for `up` and `create`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct CreationArgs {
    /// Build images first, even if they exist
    #[arg(long)]
    pub(crate) build: bool,
    /// Do not build missing images
    #[arg(long, conflicts_with = "build")]
    pub(crate) no_build: bool,
    /// When to pull images: always, missing or never; as the files say unless given
    #[arg(long, value_name = "WHEN", value_parser = ["always", "missing", "never"])]
    pub(crate) pull: Option<String>,
    /// Pull without showing progress
    #[arg(long)]
    pub(crate) quiet_pull: bool,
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
    /// Remove containers of services that the files no longer have
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Number of containers of a service
    #[arg(long, value_name = "SERVICE=NUMBER")]
    pub(crate) scale: Vec<String>,
}

/// Create the containers without starting them.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct CreateArgs {
    /// Services, with their dependencies; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    #[command(flatten)]
    pub(crate) making: CreationArgs,
}

/// Stop and remove containers and networks.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct DownArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Remove volumes, too
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Remove images, too: all, or local for built images without a name in the files
    #[arg(long, value_name = "WHICH", value_parser = ["all", "local"])]
    pub(crate) rmi: Option<String>,
    /// Remove containers of services that the files no longer have
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Seconds from a stop signal to the kill
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
}

/// Print the containers of a project.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePsArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Also those that do not run
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Only the names of services
    #[arg(long = "services", id = "names")]
    pub(crate) names: bool,
    /// table, json for a document on each line, or a template in Go's words
    #[arg(long = "format", value_name = "FORMAT")]
    pub(crate) template: Option<String>,
    /// Only those in this state: created, running, paused, restarting, removing, exited or dead
    #[arg(long, value_name = "STATE", value_parser = STATES)]
    pub(crate) status: Vec<String>,
    /// The same as status=STATE
    #[arg(long, value_name = "status=STATE")]
    pub(crate) filter: Option<String>,
    /// Show ids and commands whole
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// For docker-compose's scripts: containers of removed services are always shown
    #[arg(long, hide = true)]
    pub(crate) orphans: bool,
}

/// The states that a container can be in.
const STATES: [&str; 7] = [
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
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Follow the output
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Number of lines from the end of each log, or all
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all")]
    pub(crate) tail: String,
    /// Show times before the lines
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// From this time on: a date, Unix seconds, or an age such as 10m
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Up to this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Show the lines without names before them
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// For docker-compose's scripts: names have a colour on terminals only
    #[arg(long, hide = true)]
    pub(crate) no_color: bool,
}

/// Build the images of services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeBuildArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Pull base images even if they are here
    #[arg(long)]
    pub(crate) pull: bool,
    /// A value for an ARG; without one it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) build_arg: Vec<String>,
    /// Print no build output
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Pull the images of services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePullArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Include dependencies
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Continue if an image cannot be pulled
    #[arg(long)]
    pub(crate) ignore_pull_failures: bool,
    /// Print no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Print the files as one, with all variables replaced, or report errors.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ConfigArgs {
    /// Only check the files
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Only the names of services
    #[arg(long)]
    pub(crate) services: bool,
    /// Only the names of volumes
    #[arg(long)]
    pub(crate) volumes: bool,
    /// Only the names of networks
    #[arg(long)]
    pub(crate) networks: bool,
    /// Only the images
    #[arg(long)]
    pub(crate) images: bool,
    /// yaml or json
    #[arg(long = "format", value_name = "FORMAT", value_parser = ["yaml", "json"])]
    pub(crate) shape: Option<String>,
}

/// Stop services, and for restart start them again.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeStopArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Seconds from the stop signal to the kill
    #[arg(short, long, value_name = "SECONDS")]
    pub(crate) timeout: Option<i64>,
}

/// Send a signal to services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeKillArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// The signal, by name or number; SIGKILL unless given
    #[arg(short, long, value_name = "SIGNAL")]
    pub(crate) signal: Option<String>,
}

/// Remove containers that do not run.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeRmArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Stop them first
    #[arg(short, long)]
    pub(crate) stop: bool,
    /// Remove their volumes that have no name
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Do not ask; without a terminal there is no question
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// Print where a port of a service is on the host.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposePortArgs {
    /// The service
    pub(crate) service: String,
    /// The port in its container
    pub(crate) port: u16,
    /// tcp or udp
    #[arg(long, value_name = "NAME", default_value = "tcp")]
    pub(crate) protocol: String,
    /// Which one of its containers; the first unless given
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
}

/// Print events of the containers of a project until Ctrl-C.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeEventsArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// A JSON document on each line
    #[arg(long)]
    pub(crate) json: bool,
}

/// Which projects to print.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ProjectsArgs {
    /// Include projects without running containers
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Only names
    #[arg(short, long)]
    pub(crate) quiet: bool,
}
