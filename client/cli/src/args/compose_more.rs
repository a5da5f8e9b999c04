//! Flags of the auxiliary `berth compose` commands: push, images, volumes, wait, scale, cp, stats and version.

use clap::Args;

/// Push the images of services to their registries.
///
/// Pushes built images that are named in the compose file, including their additional tags.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePushArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Include dependencies
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Continue if an image cannot be pushed
    #[arg(long)]
    pub(crate) ignore_push_failures: bool,
    /// Print no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// List the images used by a project's containers.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeImagesArgs {
    /// Compose services to act on; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Output format: table or json
    #[arg(long = "format", value_name = "FORMAT", value_parser = ["table", "json"])]
    pub(crate) shape: Option<String>,
}

/// List the volumes of a project.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeVolumesArgs {
    /// Only the volumes that these services mount
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Print only names
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Output format: table, json (one document per line), or a Go template
    #[arg(long = "format", value_name = "FORMAT")]
    pub(crate) template: Option<String>,
}

/// Wait until a container of these services exits, and return its exit code.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeWaitArgs {
    /// Compose services to wait for; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Stop and remove the project afterwards
    #[arg(long)]
    pub(crate) down_project: bool,
}

/// Change the number of containers of services.
///
/// Example: berth compose scale web=3 worker=2
#[derive(Debug, Clone, Args)]
pub(crate) struct ScaleArgs {
    /// Services with their replica counts
    #[arg(required = true, value_name = "SERVICE=NUMBER")]
    pub(crate) services: Vec<String>,
    /// Skip dependencies of the named services
    #[arg(long)]
    pub(crate) no_deps: bool,
}

/// Copy files between a service and this machine, even if the service is stopped.
///
/// Example: berth compose cp tests:/report ./report
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeCpArgs {
    /// Source: SERVICE:PATH, a local path, or - for an archive
    #[arg(value_name = "SOURCE", allow_hyphen_values = true)]
    pub(crate) from: String,
    /// Destination path; SERVICE:PATH copies to every container of the service
    #[arg(value_name = "TARGET", allow_hyphen_values = true)]
    pub(crate) to: String,
    /// Index of the service's container
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
    /// Include containers created by `compose run`
    #[arg(long)]
    pub(crate) all: bool,
    /// Preserve file ownership where permitted
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// If the source is a symlink, copy its target
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
}

/// Show how much CPU and memory the containers of a project use.
///
/// On a terminal it follows the replicas on all hosts until Ctrl-C. With --since, it shows what was recorded instead,
/// with the requests of HTTPS routes, and the releases and problems of each row.
///
/// Example: berth compose stats --since 12h web
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeStatsArgs {
    /// Service; defaults to all
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Print once, as without a terminal
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Include containers that are not running
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Format the output with a Go template, as in docker
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    #[command(flatten)]
    pub(crate) recorded: super::RecordedUsageArgs,
}

/// Print the docker-compose version that berth is compatible with.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeVersionArgs {
    /// Print only the version number
    #[arg(long)]
    pub(crate) short: bool,
    /// Output format: pretty or json
    #[arg(short = 'f', long = "format", value_name = "FORMAT", value_parser = ["pretty", "json"])]
    pub(crate) shape: Option<String>,
}
