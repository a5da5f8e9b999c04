//! Commands of `berth compose` beside those that bring a project up and down.

use clap::Args;

/// Push the images of services to their registries.
///
/// Pushes images that are built and have a name in the file, with their further tags.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposePushArgs {
    /// Services; all unless given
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

/// Print the images that the containers of a project have.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeImagesArgs {
    /// Services; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Only ids
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// table or json
    #[arg(long = "format", value_name = "FORMAT", value_parser = ["table", "json"])]
    pub(crate) shape: Option<String>,
}

/// Wait until a container of these services ends, and end with its exit code.
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeWaitArgs {
    /// Services
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Stop and remove the project afterwards
    #[arg(long)]
    pub(crate) down_project: bool,
}

/// Give services another number of containers.
///
/// Example: berth compose scale web=3 worker=2
#[derive(Debug, Clone, Args)]
pub(crate) struct ScaleArgs {
    /// Services with their numbers
    #[arg(required = true, value_name = "SERVICE=NUMBER")]
    pub(crate) services: Vec<String>,
    /// Leave out dependencies of the named services
    #[arg(long)]
    pub(crate) no_deps: bool,
}

/// Copy files between a service and this machine, even if the service is stopped.
///
/// Example: berth compose cp tests:/report ./report
#[derive(Debug, Clone, Args)]
pub(crate) struct ComposeCpArgs {
    /// What to copy: SERVICE:PATH, a path here, or - for an archive
    #[arg(value_name = "SOURCE", allow_hyphen_values = true)]
    pub(crate) from: String,
    /// The target; for a service, all of its containers
    #[arg(value_name = "TARGET", allow_hyphen_values = true)]
    pub(crate) to: String,
    /// Which one of its containers
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
    /// Containers of run, too
    #[arg(long)]
    pub(crate) all: bool,
    /// Keep the owners of the files, as far as permitted
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// If the source is a link, copy its target
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
}

/// Show how much CPU and memory the containers of a project use.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeStatsArgs {
    /// A service; all unless given
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// For docker-compose's scripts: it always prints once
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// The output, as one of docker's templates
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}

/// Print the corresponding version of docker-compose.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ComposeVersionArgs {
    /// Only the number
    #[arg(long)]
    pub(crate) short: bool,
    /// pretty or json
    #[arg(short = 'f', long = "format", value_name = "FORMAT", value_parser = ["pretty", "json"])]
    pub(crate) shape: Option<String>,
}
