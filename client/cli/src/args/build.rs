//! Flags of `berth build`; names and meanings match docker's.

use std::path::PathBuf;

use clap::Args;

/// Build an image from a Dockerfile and its build context.
///
/// Example: berth build -t app . && berth run -d app
#[derive(Debug, Clone, Args)]
pub(crate) struct BuildArgs {
    /// Build context: a directory, the URL of an archive or Dockerfile, or - to read either from standard input
    #[arg(value_name = "FOLDER|URL|-")]
    pub(crate) context: PathBuf,
    /// Name of the image
    #[arg(short, long, value_name = "NAME[:TAG]")]
    pub(crate) tag: Vec<String>,
    /// Path of the Dockerfile; defaults to the one in the build context
    #[arg(short, long, value_name = "FILE|-")]
    pub(crate) file: Option<PathBuf>,
    /// Build stage to build; defaults to the last
    #[arg(long, value_name = "STAGE")]
    pub(crate) target: Option<String>,
    /// Set a build argument (ARG); without VALUE it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) build_arg: Vec<String>,
    /// Set a label on the image
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) label: Vec<String>,
    /// File or environment variable for `RUN --mount=type=secret`; not stored in the image
    #[arg(long, value_name = "id=ID[,src=FILE|,env=NAME]")]
    pub(crate) secret: Vec<String>,
    /// Named build context (directory or image) for FROM, COPY --from and mounts
    #[arg(long, value_name = "NAME=FOLDER|docker-image://IMAGE")]
    pub(crate) build_context: Vec<String>,
    /// Network for RUN instructions: default, host, none, or a network name
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network: Option<String>,
    /// Add an /etc/hosts entry for RUN instructions
    #[arg(long, value_name = "HOST:IP")]
    pub(crate) add_host: Vec<String>,
    /// Do not use the build cache
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Pull base images even if they exist locally
    #[arg(long)]
    pub(crate) pull: bool,
    /// Accepted for docker compatibility: the build cache is always used
    #[arg(long, value_name = "IMAGE", hide = true)]
    pub(crate) cache_from: Vec<String>,
    /// Target platform; only this machine's is supported
    #[arg(long, value_name = "OS/ARCHITECTURE")]
    pub(crate) platform: Option<String>,
    /// Also write the image ID to a file
    #[arg(long, value_name = "FILE")]
    pub(crate) iidfile: Option<PathBuf>,
    /// Accepted for docker compatibility: intermediate containers are always removed
    #[arg(long, alias = "force-rm", overrides_with = "rm", hide = true, num_args = 0..=1, require_equals = true)]
    pub(crate) rm: Option<Option<bool>>,
    /// Print only the image ID
    #[arg(short, long)]
    pub(crate) quiet: bool,
}
