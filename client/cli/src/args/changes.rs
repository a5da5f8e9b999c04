//! Flags of the commands that modify containers or copy their files.

use std::path::PathBuf;

use clap::{ArgAction, Args};

use super::output_flag::OutputFlagOverride;

/// Take a container out of service lookups, or put it back
///
/// It keeps running. Links and lookups by DNS and HTTP no longer lead to it, and Consul's API lists it as critical.
/// Published ports and Docker's own names still do. Maintenance ends when the container stops.
///
/// Example: berth maintenance api-1 on --reason 'heap dump'
#[derive(Debug, Clone, Args)]
pub(crate) struct MaintenanceArgs {
    /// Container, by name or ID
    pub(crate) container: String,
    /// Whether it is in maintenance
    #[arg(value_parser = ["on", "off"])]
    pub(crate) state: String,
    /// Why; berth why and Consul's API show it
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
}

/// Rename a container
#[derive(Debug, Clone, Args)]
pub(crate) struct RenameArgs {
    /// The container, by name or id
    pub(crate) container: String,
    /// New name of the container
    pub(crate) name: String,
}

/// Update the resource limits and restart policy of containers; other settings are unchanged
#[derive(Debug, Clone, Args)]
pub(crate) struct UpdateContainerArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE")]
    pub(crate) memory: Option<String>,
    /// Limit on memory plus swap; -1 for unlimited
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    pub(crate) memory_swap: Option<String>,
    /// Memory soft limit, reserved when the host is low on memory
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_reservation: Option<String>,
    /// Number of CPUs, such as 0.5
    #[arg(long, value_name = "N")]
    pub(crate) cpus: Option<String>,
    /// CPU weight relative to other containers
    #[arg(short, long, value_name = "N")]
    pub(crate) cpu_shares: Option<i64>,
    /// CPU scheduler (CFS) period in microseconds
    #[arg(long, value_name = "N")]
    pub(crate) cpu_period: Option<i64>,
    /// CPU quota per period in microseconds
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) cpu_quota: Option<i64>,
    /// CPUs to use, such as 0-2,7
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_cpus: Option<String>,
    /// NUMA memory nodes that the container may use
    #[arg(long, value_name = "LIST")]
    pub(crate) cpuset_mems: Option<String>,
    /// Maximum number of processes; -1 for unlimited
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pub(crate) pids_limit: Option<i64>,
    /// Restart policy: no, on-failure, on-failure:N, always, unless-stopped
    #[arg(long, value_name = "POLICY")]
    pub(crate) restart: Option<String>,
}

/// List a container's published ports and their host addresses
#[derive(Debug, Clone, Args)]
pub(crate) struct PortArgs {
    /// The container, by name or id
    pub(crate) container: String,
    /// Show only the mapping of this port
    #[arg(value_name = "PORT[/PROTO]")]
    pub(crate) port: Option<String>,
}

/// Copy files between a container and this machine.
///
/// One side is CONTAINER:PATH. With - as the other side, a tar archive goes to standard output or comes from standard input. DIR/.
/// copies only the contents of a directory.
///
/// Example: berth cp web:/etc/hosts . ; berth cp page.html web:/www/
#[derive(Debug, Clone, Args)]
pub(crate) struct CpArgs {
    /// Source path
    #[arg(value_name = "SOURCE", allow_hyphen_values = true)]
    pub(crate) from: String,
    /// Destination path
    #[arg(value_name = "TARGET", allow_hyphen_values = true)]
    pub(crate) to: String,
    /// Preserve file ownership where permitted
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// If the source is a symlink, copy its target
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Accepted for docker compatibility: there is no output to suppress
    #[arg(short, long, hide = true)]
    pub(crate) quiet: bool,
}

/// Show which files a container has changed: A added, C changed, D deleted
#[derive(Debug, Clone, Args)]
pub(crate) struct DiffArgs {
    /// The container, by name or id
    pub(crate) container: String,
}

/// Export a container's file system as a tar archive
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportContainerArgs {
    /// The container, by name or id
    pub(crate) container: String,
    /// Write to this file instead of standard output
    #[arg(short = 'o', long = "output", visible_alias = "file", value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) _output: OutputFlagOverride,
}

/// Create an image from a container and print its ID
#[derive(Debug, Clone, Args)]
pub(crate) struct CommitArgs {
    /// The container, by name or id
    pub(crate) container: String,
    /// The image's name
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) reference: Option<String>,
    /// Author of the image
    #[arg(short, long)]
    pub(crate) author: Option<String>,
    /// Apply a Dockerfile instruction to the image
    #[arg(short, long, value_name = "INSTRUCTION")]
    pub(crate) change: Vec<String>,
    /// Commit message for the image
    #[arg(short, long)]
    pub(crate) message: Option<String>,
    /// Pause the container during the commit
    #[arg(short, long, value_name = "YES", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) pause: bool,
}

/// Add a tag to an image
#[derive(Debug, Clone, Args)]
pub(crate) struct TagArgs {
    /// The image, by name or id
    pub(crate) image: String,
    /// New name and tag of the image
    #[arg(value_name = "NAME[:TAG]")]
    pub(crate) reference: String,
}
