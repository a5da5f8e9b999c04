//! More flags of `berth run` and `berth create`; names and meanings are docker's.

use std::path::PathBuf;

use clap::{ArgAction, Args};

/// Health checks, logs, mounts and what else a container may have.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ExtraRunArgs {
    /// Attach to these streams only: stdin, stdout, stderr
    #[arg(short, long, value_name = "STREAM", ignore_case = true, value_parser = ["stdin", "stdout", "stderr"])]
    pub(crate) attach: Vec<String>,
    /// When to pull the image
    #[arg(long, value_name = "WHEN", default_value = "missing", value_parser = ["always", "missing", "never"])]
    pub(crate) pull: String,
    /// Pull without output
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Signals go to the container
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value_t = true,
        default_missing_value = "true"
    )]
    pub(crate) sig_proxy: bool,

    /// Command that checks whether the container is healthy
    #[arg(long, value_name = "COMMAND", help_heading = "Health")]
    pub(crate) health_cmd: Option<String>,
    /// Time between two checks, such as 30s
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_interval: Option<String>,
    /// Time after which a check has failed
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_timeout: Option<String>,
    /// Failures in a row that make it unhealthy
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Health")]
    pub(crate) health_retries: Option<i64>,
    /// Time after the start in which failures do not count
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_start_period: Option<String>,
    /// Time between two checks in that time
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_start_interval: Option<String>,
    /// No check, also if the image has one
    #[arg(long, help_heading = "Health")]
    pub(crate) no_healthcheck: bool,

    /// Where the output is kept: json-file or none
    #[arg(long, value_name = "DRIVER", help_heading = "Process")]
    pub(crate) log_driver: Option<String>,
    /// An option of the log, such as max-size=10m
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Process")]
    pub(crate) log_opt: Vec<String>,
    /// Read labels from a file
    #[arg(long, value_name = "FILE", help_heading = "Process")]
    pub(crate) label_file: Vec<PathBuf>,
    /// An annotation, shown by inspect
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Process")]
    pub(crate) annotation: Vec<String>,
    /// The runtime, by name
    #[arg(long, value_name = "NAME", help_heading = "Process")]
    pub(crate) runtime: Option<String>,

    /// Mount a volume, a directory of the host or a tmpfs: type=bind,source=/a,target=/b,readonly
    #[arg(long, value_name = "KEY=VALUE[,..]", help_heading = "Files")]
    pub(crate) mount: Vec<String>,
    /// The driver of volumes
    #[arg(long, value_name = "NAME", help_heading = "Files")]
    pub(crate) volume_driver: Option<String>,

    /// Weight of reading and writing block devices, 10 to 1000
    #[arg(long, value_name = "N", help_heading = "Limits")]
    pub(crate) blkio_weight: Option<u16>,
    /// How readily memory is swapped out, 0 to 100
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) memory_swappiness: Option<i64>,
    /// Let processes wait at the memory limit instead of killing them
    #[arg(long, help_heading = "Limits")]
    pub(crate) oom_kill_disable: bool,
    /// The cgroup above the container's
    #[arg(long, value_name = "PATH", help_heading = "Limits")]
    pub(crate) cgroup_parent: Option<String>,

    /// Whose users it has: host
    #[arg(long, value_name = "MODE", help_heading = "Rights")]
    pub(crate) userns: Option<String>,
}
