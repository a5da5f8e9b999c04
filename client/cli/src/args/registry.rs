//! Flags of the commands that transfer images to and from registries and archives; names and meanings match docker's.

use std::path::PathBuf;

use clap::Args;

use super::output_flag::OutputFlagOverride;

/// Pull images from a registry.
#[derive(Debug, Clone, Args)]
pub(crate) struct PullArgs {
    /// The image; the registry defaults to Docker Hub and the tag to `latest`
    #[arg(value_name = "NAME[:TAG|@DIGEST]")]
    pub(crate) image: String,
    /// Pull all tags of the repository
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Platform to pull; only this machine's is supported
    #[arg(long, value_name = "OS/ARCHITECTURE")]
    pub(crate) platform: Option<String>,
    /// Print only the image name, without progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Push images to a registry.
#[derive(Debug, Clone, Args)]
pub(crate) struct PushArgs {
    /// Image name, including its registry
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) image: String,
    /// Push all local tags of the repository
    #[arg(short, long)]
    pub(crate) all_tags: bool,
    /// Print only the image name, without progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Write images to an archive that docker and berth can load.
///
/// Example: berth save app | ssh other berth load
#[derive(Debug, Clone, Args)]
pub(crate) struct SaveArgs {
    /// Images, by name or id; a name without a tag means all tags
    #[arg(required = true, value_name = "IMAGE")]
    pub(crate) images: Vec<String>,
    /// Output file; defaults to standard output
    #[arg(
        short = 'o',
        long = "output",
        visible_short_alias = 'f',
        visible_alias = "file",
        value_name = "FILE"
    )]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    _output: OutputFlagOverride,
}

/// Load images from an archive in docker's or OCI's format, compressed or not.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Archive to read; defaults to standard input
    #[arg(short, long, value_name = "FILE")]
    pub(crate) input: Option<PathBuf>,
    /// Print only the names of the loaded images
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

/// Search images in a registry that supports it, such as Docker Hub.
#[derive(Debug, Clone, Args)]
pub(crate) struct SearchArgs {
    /// Search term; for a registry other than Docker Hub, prefix its host: registry.example.org/app
    pub(crate) term: String,
    /// Maximum number of results
    #[arg(long, value_name = "NUMBER", default_value_t = 25, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) limit: u8,
    /// Filters, such as stars=10 or is-official=true
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
    /// Do not shorten columns
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// Show an image's build history, newest first.
#[derive(Debug, Clone, Args)]
pub(crate) struct HistoryArgs {
    /// The image, by name or id
    pub(crate) image: String,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not shorten columns
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// Log in to a registry, for berth and docker alike.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoginArgs {
    /// Registry; defaults to Docker Hub
    pub(crate) server: Option<String>,
    /// User name; prompted for if omitted
    #[arg(short, long)]
    pub(crate) username: Option<String>,
    /// Password; may be visible to other users of this machine
    #[arg(short, long, conflicts_with = "password_stdin")]
    pub(crate) password: Option<String>,
    /// Read the password from standard input
    #[arg(long)]
    pub(crate) password_stdin: bool,
}

/// Log out of a registry.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogoutArgs {
    /// Registry; defaults to Docker Hub
    pub(crate) server: Option<String>,
}
