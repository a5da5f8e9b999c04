//! Flags of the commands that attach to a process (exec, attach, start), and of wait, events and logs.

use std::path::PathBuf;

use clap::{ArgAction, Args};

/// Run a command in a running container.
///
/// Streams the command's output and exits with its exit code.
///
/// Example: berth exec -it web sh
#[derive(Debug, Clone, Args)]
#[command(override_usage = "berth exec [OPTIONS] CONTAINER COMMAND [ARGUMENT]...")]
pub(crate) struct ExecArgs {
    /// The container, then the command and its arguments
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_name = "CONTAINER COMMAND",
        num_args = 2..
    )]
    words: Vec<String>,
    /// Run the command in the background
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Keep standard input open and forward it to the command
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Key sequence for detaching; defaults to ctrl-p,ctrl-q
    #[arg(long, value_name = "KEYS")]
    pub(crate) detach_keys: Option<String>,
    /// Set an environment variable; NAME alone copies it from the current environment
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Read variables from a file
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User and group, by name or number
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Grant full host privileges
    #[arg(long)]
    pub(crate) privileged: bool,
}

impl ExecArgs {
    /// Arguments for running a command in a container, attached to this process's standard streams.
    pub(crate) fn new(container: &str, command: &[String]) -> Self {
        let container = std::iter::once(container.to_owned());
        Self {
            words: container.chain(command.iter().cloned()).collect(),
            detach: false,
            interactive: true,
            tty: false,
            detach_keys: None,
            env: Vec::new(),
            env_file: Vec::new(),
            workdir: None,
            user: None,
            privileged: false,
        }
    }

    /// The container's name or ID, which is the first positional argument.
    pub(crate) fn container(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// The command and its arguments.
    pub(crate) fn command(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}

/// Attach standard input and output to a running container.
///
/// Exits with the container's exit code; ctrl-p,ctrl-q detaches from a container with a TTY, with exit code 1.
#[derive(Debug, Clone, Args)]
pub(crate) struct AttachArgs {
    /// The container, by name or id
    pub(crate) container: String,
    /// Do not attach standard input
    #[arg(long)]
    pub(crate) no_stdin: bool,
    /// Key sequence for detaching; defaults to ctrl-p,ctrl-q
    #[arg(long, value_name = "KEYS")]
    pub(crate) detach_keys: Option<String>,
    /// Forward signals to the container, unless it has a TTY
    #[arg(long, value_name = "YES", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) sig_proxy: bool,
}

/// Start stopped containers.
#[derive(Debug, Clone, Args)]
pub(crate) struct StartArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
    /// Attach to the container and exit with its exit code
    #[arg(short, long)]
    pub(crate) attach: bool,
    /// Also attach standard input
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Key sequence for detaching; defaults to ctrl-p,ctrl-q
    #[arg(long, value_name = "KEYS")]
    pub(crate) detach_keys: Option<String>,
}

/// Wait until containers stop, and print their exit codes.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaitArgs {
    /// Containers, by name or id
    #[arg(required = true, value_name = "CONTAINER")]
    pub(crate) containers: Vec<String>,
}

/// Stream engine events, one per line, until interrupted.
///
/// With --output json each line is a JSON document.
#[derive(Debug, Clone, Args)]
pub(crate) struct EventsArgs {
    /// Format each event with a Go template, such as '{{.Action}}'
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    /// Include past events since this time: Unix seconds, a date, or an age such as 10m or 1d
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Stream events until this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Filter the events, such as type=container, event=start, container=web
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<String>,
}

/// Print a container's logs, or search all logs.
///
/// With --all, every host searches its containers and the kept logs of ended tasks. The matches are merged by time, and
/// what could not be read is named on standard error.
///
/// Example: berth logs --all --since 12h --grep timeout
#[derive(Debug, Clone, Args)]
pub(crate) struct LogsArgs {
    /// The container, by name or id
    #[arg(required_unless_present_any = ["all", "grep"])]
    pub(crate) container: Option<String>,
    /// Search the logs of all containers on all hosts
    #[arg(long, conflicts_with_all = ["container", "follow", "details"])]
    pub(crate) all: bool,
    /// With --all, show only the lines that contain this text; it is no pattern
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        requires = "all",
        conflicts_with = "container"
    )]
    pub(crate) grep: Option<String>,
    /// With --grep, ignore upper and lower case
    #[arg(short, long, requires = "grep", conflicts_with = "container")]
    pub(crate) ignore_case: bool,
    /// Follow the log until the container exits
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show timestamps
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Show the labels and environment variables logged with each line
    #[arg(long)]
    pub(crate) details: bool,
    /// Number of lines to show from the end of the log, or all
    #[arg(
        short = 'n',
        long,
        value_name = "N",
        default_value = "all",
        allow_hyphen_values = true
    )]
    pub(crate) tail: String,
    /// Show logs since this time: Unix seconds, a date in UTC, or an age such as 10m or 1d
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Show logs until this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
}
