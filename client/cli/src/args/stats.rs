//! Flags of pause, unpause, top and stats.

use clap::Args;

/// Pause all processes in containers
#[derive(Debug, Clone, Args)]
pub(crate) struct PauseArgs {
    /// Containers to pause, by name or ID
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Resume paused containers
#[derive(Debug, Clone, Args)]
pub(crate) struct UnpauseArgs {
    /// Containers to resume, by name or ID
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Show the processes of a container
///
/// Example: berth top web -o pid,args
#[derive(Debug, Clone, Args)]
#[command(override_usage = "berth top CONTAINER [PS ARGUMENTS]")]
pub(crate) struct TopArgs {
    /// Name or id, then arguments of ps: -ef, aux, or -o with a list of columns
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "CONTAINER [PS ARGUMENTS]"
    )]
    words: Vec<String>,
}

impl TopArgs {
    /// Splits the positional arguments into the container name and the arguments for `ps`.
    pub(crate) fn container_and_ps_args(&self) -> (&str, String) {
        let (container, arguments) = self
            .words
            .split_first()
            .map_or(("", &[][..]), |(first, rest)| (first, rest));
        (container, arguments.join(" "))
    }
}

/// Show container resource usage: CPU, memory, network, block I/O, processes
///
/// Takes two samples, one second apart. Example: berth stats web
#[derive(Debug, Clone, Args)]
pub(crate) struct StatsArgs {
    /// Names or IDs; defaults to all running containers
    #[arg(value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Accepted for docker compatibility: statistics are always printed once
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Format the output with a Go template, such as '{{.Name}}'; 'table …' for columns
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
}
