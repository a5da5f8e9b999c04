//! `berth compose exec` and `run`.

use clap::Args;

/// Run a command in a running container of a service.
///
/// Allocates a TTY when run from a terminal. Exits with the command's exit code.
#[derive(Debug, Clone, Args)]
#[command(override_usage = "berth compose exec [OPTIONS] SERVICE COMMAND [ARGUMENT]...")]
pub(crate) struct ComposeExecArgs {
    /// The service, then the command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "SERVICE COMMAND", num_args = 2..)]
    words: Vec<String>,
    /// Do not allocate a TTY
    #[arg(short = 'T', long = "no-TTY", alias = "no-tty")]
    pub(crate) no_tty: bool,
    /// Run the command in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Set an environment variable; NAME alone copies it from the current environment
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User and group, by name or number
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Grant full host privileges
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Index of the service's container; defaults to the first
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<u32>,
}

impl ComposeExecArgs {
    /// The service name, which is the first positional argument.
    pub(crate) fn service(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// The command and its arguments.
    pub(crate) fn command(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}

/// Run a command in a new container of a service.
///
/// Starts the dependencies of the service first. Does not publish its ports, since the service may use them.
#[derive(Debug, Clone, Default, Args)]
#[command(override_usage = "berth compose run [OPTIONS] SERVICE [COMMAND] [ARGUMENT]...")]
pub(crate) struct ComposeRunArgs {
    /// The service, then the command and its arguments; defaults to the service's command
    #[arg(required = true, trailing_var_arg = true, value_name = "SERVICE [COMMAND]")]
    words: Vec<String>,
    /// Remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Run in the background and print the container's name
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Do not allocate a TTY
    #[arg(short = 'T', long = "no-TTY", alias = "no-tty")]
    pub(crate) no_tty: bool,
    /// Do not start the service's dependencies
    #[arg(long)]
    pub(crate) no_deps: bool,
    /// Build the image first, even if it exists
    #[arg(long)]
    pub(crate) build: bool,
    /// The container's name
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Run this instead of the service's entrypoint
    #[arg(long, value_name = "COMMAND")]
    pub(crate) entrypoint: Option<String>,
    /// Set an environment variable; NAME alone copies it from the current environment
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Set a label on the container
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<String>,
    /// Publish a port of the container on the host
    #[arg(short, long, value_name = "[IP:][HOST:]PORT[/PROTO]")]
    pub(crate) publish: Vec<String>,
    /// Publish the ports of the service
    #[arg(short = 'P', long)]
    pub(crate) service_ports: bool,
    /// Use the service's network aliases
    #[arg(long)]
    pub(crate) use_aliases: bool,
    /// Add a mount
    #[arg(short, long, value_name = "SOURCE:TARGET[:MODE]")]
    pub(crate) volume: Vec<String>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User and group, by name or number
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_drop: Vec<String>,
}

impl ComposeRunArgs {
    /// The service name, which is the first positional argument.
    pub(crate) fn service(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// The command and its arguments.
    pub(crate) fn command(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}
