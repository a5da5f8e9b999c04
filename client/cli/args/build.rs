//! Images made by Dockerfiles; names and meanings are docker's.

use std::path::PathBuf;

use clap::Args;

/// Build an image from a Dockerfile and the files beside it.
///
/// Example: berth build -t app . && berth run -d app
#[derive(Debug, Clone, Args)]
pub(crate) struct BuildArgs {
    /// The folder with the files, or an archive or a Dockerfile by its URL, or - for one from standard input
    #[arg(value_name = "FOLDER|URL|-")]
    pub(crate) context: PathBuf,
    /// Name of the image
    #[arg(short, long, value_name = "NAME[:TAG]")]
    pub(crate) tag: Vec<String>,
    /// The Dockerfile; the one in the folder unless given
    #[arg(short, long, value_name = "FILE|-")]
    pub(crate) file: Option<PathBuf>,
    /// The stage to build; the last one unless given
    #[arg(long, value_name = "STAGE")]
    pub(crate) target: Option<String>,
    /// A value for an ARG; without one it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) build_arg: Vec<String>,
    /// A label of the image
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) label: Vec<String>,
    /// A file or variable for `RUN --mount=type=secret`, which the image does not keep
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]")]
    pub(crate) secret: Vec<String>,
    /// A name for a folder or an image, for FROM, COPY --from and mounts
    #[arg(long, value_name = "NAME=FOLDER|docker-image://IMAGE")]
    pub(crate) build_context: Vec<String>,
    /// The network of the commands: default, host, none, or one by name
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: Option<String>,
    /// A further entry for /etc/hosts of the commands
    #[arg(long, value_name = "HOST:IP")]
    pub(crate) add_host: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Pull base images even if they are here
    #[arg(long)]
    pub(crate) pull: bool,
    /// For docker's scripts: the build cache is always used
    #[arg(long, value_name = "IMAGE", hide = true)]
    pub(crate) cache_from: Vec<String>,
    /// The platform; only that of this machine can be built
    #[arg(long, value_name = "OS/ARCHITECTURE")]
    pub(crate) platform: Option<String>,
    /// Write the image's id into a file, too
    #[arg(long, value_name = "FILE")]
    pub(crate) iidfile: Option<PathBuf>,
    /// For docker's scripts: intermediate containers are always removed
    #[arg(long, alias = "force-rm", overrides_with = "rm", hide = true, num_args = 0..=1, require_equals = true)]
    pub(crate) rm: Option<Option<bool>>,
    /// Print only the id
    #[arg(short, long)]
    pub(crate) quiet: bool,
}
