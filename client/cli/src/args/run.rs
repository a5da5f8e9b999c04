//! More flags of `berth run` and `berth create`; names and meanings are docker's.

use std::path::PathBuf;

use clap::{ArgAction, Args};

/// Health check, logging, mount and other additional container flags.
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
    /// Forward signals to the container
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
    /// Health check interval, such as 30s
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_interval: Option<String>,
    /// Health check timeout
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_timeout: Option<String>,
    /// Consecutive failures before the container is unhealthy
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Health")]
    pub(crate) health_retries: Option<i64>,
    /// Grace period after start during which failed checks are ignored
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_start_period: Option<String>,
    /// Health check interval during the start period
    #[arg(long, value_name = "TIME", help_heading = "Health")]
    pub(crate) health_start_interval: Option<String>,
    /// Disable health checks, including the image's
    #[arg(long, help_heading = "Health")]
    pub(crate) no_healthcheck: bool,

    /// Log driver: json-file, local, journald, syslog or none
    #[arg(long, value_name = "DRIVER", help_heading = "Process")]
    pub(crate) log_driver: Option<String>,
    /// Log driver option, such as max-size=10m
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Process")]
    pub(crate) log_opt: Vec<String>,
    /// Read labels from a file
    #[arg(long, value_name = "FILE", help_heading = "Process")]
    pub(crate) label_file: Vec<PathBuf>,
    /// An annotation, shown by inspect
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Process")]
    pub(crate) annotation: Vec<String>,
    /// Name of the container runtime to use
    #[arg(long, value_name = "NAME", help_heading = "Process")]
    pub(crate) runtime: Option<String>,

    /// Mount a volume, a directory of the host or a tmpfs: type=bind,source=/a,target=/b,readonly
    #[arg(long, value_name = "KEY=VALUE[,..]", help_heading = "Files")]
    pub(crate) mount: Vec<String>,
    /// Volume driver
    #[arg(long, value_name = "NAME", help_heading = "Files")]
    pub(crate) volume_driver: Option<String>,

    /// Block I/O weight, 10 to 1000
    #[arg(long, value_name = "N", help_heading = "Limits")]
    pub(crate) blkio_weight: Option<u16>,
    /// How readily memory is swapped out, 0 to 100
    #[arg(long, value_name = "N", allow_hyphen_values = true, help_heading = "Limits")]
    pub(crate) memory_swappiness: Option<i64>,
    /// Let processes wait at the memory limit instead of killing them
    #[arg(long, help_heading = "Limits")]
    pub(crate) oom_kill_disable: bool,
    /// Parent cgroup of the container
    #[arg(long, value_name = "PATH", help_heading = "Limits")]
    pub(crate) cgroup_parent: Option<String>,

    /// User namespace: pass host to share the host's
    #[arg(long, value_name = "MODE", help_heading = "Privileges")]
    pub(crate) userns: Option<String>,
}
