//! Command-line definitions: all commands, flags and help texts. Only those of the daemon are public.
#![allow(rustdoc::bare_urls, reason = "clap prints these comments as plain text")]
#![allow(missing_docs, reason = "clap would print them as help")]

mod access;
mod ambassador;
mod auth;
mod build;
mod cert;
mod changes;
mod compose;
mod compose_more;
mod compose_run;
mod container_access;
mod containers;
mod dns;
mod env_vars;
pub mod etcd;
pub(crate) mod fast_parser;
mod groups;
mod hosts;
mod keys;
mod machine;
mod notify;
mod operations;
mod output_flag;
mod register;
mod registry;
mod run;
mod servers;
mod sessions;
mod source;
mod stats;
mod status;
mod template;
mod tls;
mod v3;
mod volume_policy;

use std::ffi::OsString;
use std::net::SocketAddr;

use clap::{Args, Parser, Subcommand, ValueEnum};

pub(crate) use access::{AccessCommand, GrantArgs, RoleName};
pub use ambassador::{AmbassadorArgs, ServiceArg};
pub(crate) use auth::{
    AccessArgs, AuthArgs, AuthCommand, RoleArgs, RoleChangeArgs, RoleCommand, UserArgs, UserCommand,
};
pub(crate) use build::BuildArgs;
pub(crate) use cert::{CertArgs, CertCommand, LeafCertArgs};
pub(crate) use changes::{
    CommitArgs, CpArgs, DiffArgs, ExportContainerArgs, MaintenanceArgs, PortArgs, RenameArgs, TagArgs,
    UpdateContainerArgs,
};
pub(crate) use compose::{
    ComposeArgs, ComposeBuildArgs, ComposeCommand, ComposeEventsArgs, ComposeKillArgs, ComposeLogsArgs,
    ComposePortArgs, ComposePsArgs, ComposePullArgs, ComposeRestartArgs, ComposeRmArgs, ComposeStartArgs,
    ComposeStopArgs, ConfigArgs, ContainerCreationArgs, ContainersCommand, CreateArgs, DownArgs, ProjectsArgs,
    ReleasesArgs, UpArgs,
};
pub(crate) use compose_more::{
    ComposeCpArgs, ComposeImagesArgs, ComposePushArgs, ComposeStatsArgs, ComposeVersionArgs, ComposeVolumesArgs,
    ComposeWaitArgs, ScaleArgs,
};
pub(crate) use compose_run::{
    ComposeAttachArgs, ComposeCommitArgs, ComposeExecArgs, ComposeExportArgs, ComposeRunArgs, ServiceContainer,
};
pub(crate) use container_access::ContainerAccessArgs;
pub(crate) use containers::{
    ImagesArgs, ImportArgs, InspectArgs, KillArgs, PsArgs, RestartArgs, RmiArgs, RunArgs, StopArgs,
};
pub use dns::{DnsFlags, StoreDnsFlags};
pub(crate) use groups::{
    BuilderCommand, BuilderPruneArgs, ContainerArgs, ContainerCommand, DockerCommand, ImageArgs, ImageCommand,
    InfoArgs, InspectByNameArgs, ListArgs, NetworkArgs, NetworkCommand, NetworkCreateArgs, PruneArgs, RemoveArgs,
    SystemArgs, SystemCommand, SystemPruneArgs, VolumeArgs, VolumeCommand, VolumeCreateArgs, VolumeRestoreArgs,
};
pub(crate) use hosts::{
    AlertSettingFlags, BackupSettingFlags, ClusterAction, ClusterCommand, ClusterInitArgs, ClusterSettingFlags,
    DrainArgs, HostsArgs, HostsCommand, HttpsAction, HttpsSettingFlags, JoinArgs, NetworkModeName, RebalanceArgs,
    RecoverArgs, StrategyName,
};
pub(crate) use keys::{
    DirArgs, ElectArgs, ExecWatchArgs, ExportArgs, GetArgs, HealthArgs, ImportCommandArgs, KeyspaceFlags, LockArgs,
    LookupArgs, LsArgs, MemberArgs, MemberCommand, MkArgs, PortFilter, RmArgs, RmdirArgs, SetArgs, StoreClientFlags,
    TreeArgs, UpdateArgs, WatchArgs, WhyArgs, parse_duration, parse_port_filter,
};
#[cfg(target_os = "linux")]
pub(crate) use machine::{
    DriverName, MachineCommand, MachineCreateArgs, MachineEnvArgs, MachineLsArgs, MachineNamesArgs, MachineScpArgs,
    UserShell,
};
pub(crate) use notify::{HookUrl, NotifyArgs};
pub use operations::{BackupArgs, ProxyArgs, RestoreArgs};
pub(crate) use register::RegisterArgs;
#[cfg(target_os = "linux")]
pub(crate) use register::{ServiceAddress, ServiceCheck, ServiceFlags};
pub(crate) use registry::{HistoryArgs, LoadArgs, LoginArgs, LogoutArgs, PullArgs, PushArgs, SaveArgs, SearchArgs};
pub(crate) use run::ExtraRunArgs;
pub use servers::{DemoArgs, EngineArgs, EngineFlags, ServeArgs, StoreArgs, StoreFlags};
pub(crate) use sessions::{AttachArgs, EventsArgs, ExecArgs, LogsArgs, StartArgs, WaitArgs};
pub(crate) use stats::{PauseArgs, RecordedUsageArgs, StatsArgs, TopArgs, UnpauseArgs};
pub(crate) use status::StatusArgs;
pub(crate) use template::{Owner, TemplateAndTarget, TemplateArgs};
pub use tls::{EngineApiTlsFlags, GatewayTlsFlags, StoreTlsFlags, TlsFlags, TlsProtocolFlags};
pub use v3::{AuthToken, V3Flags, parse_time};
pub(crate) use volume_policy::VolumePolicyArgs;

/// The default socket of this host's engine.
pub(crate) const LOCAL_SOCKET: &str = "unix:///run/berth/berth.sock";

const INTRODUCTION: &str = "\
Berth runs containers on 1 to 100 hosts behind the Docker API, and deploys Compose projects across them. You can \
keep using docker, etcdctl and curl. The manual is in docs/ of the source, which the package installs in \
/usr/share/doc/berth.

Berth's replicated store speaks etcd's v2 and v3 APIs. It lists each exposed or published port of a healthy container \
under /services/NAME/PORT-PROTOCOL. Containers reach the store at http://keys.berth.internal:2379, without a password. \
For other machines, `berth access grant` creates a client certificate.

`berth demo` gives a tour. To get from one host to a deployed stack, run these as root:

    berth serve                       # on each host, unless the berth service runs there
    berth cluster init                # on the first host; prints the join command
    berth join TOKEN                  # on the other hosts
    berth -H cluster compose up -d    # beside a compose.yaml; berth compose --help has one
    berth -H cluster compose ps       # what runs on which host
    berth status                      # problems, and how to fix them";

/// Service discovery and containers in one binary.
#[derive(Debug, Parser)]
#[command(name = "berth", version = crate::version::description(), long_about = INTRODUCTION, max_term_width = 110)]
#[command(mut_args = env_vars::prefix_flag_env_var, mut_subcommands = env_vars::prefix_command_env_vars)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalFlags,
    #[command(flatten)]
    pub(crate) store: StoreClientFlags,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Flags shared by all client commands.
#[derive(Debug, Clone, Args)]
pub struct GlobalFlags {
    /// URLs of the key-value store's members, comma-separated
    #[arg(
        long,
        visible_alias = "endpoint",
        global = true,
        env,
        value_name = "URL[,URL]",
        default_value = "http://127.0.0.1:2379",
        help_heading = "Connections"
    )]
    pub endpoints: String,
    /// Domain whose SRV records (_etcd-client._tcp) list the members, instead of --endpoints
    #[arg(long, global = true, value_name = "DOMAIN", help_heading = "Connections")]
    pub(crate) discovery_srv: Option<String>,
    /// DNS server for the SRV lookup; defaults to those in /etc/resolv.conf
    #[arg(long, global = true, env, value_name = "IP:PORT", help_heading = "Connections")]
    pub(crate) dns_server: Option<SocketAddr>,
    /// Engine address: unix:///path, ssh://user@host, or tcp://host:port, usually with --tlsverify. With -H cluster
    /// or BERTH_HOST=cluster, commands act on all hosts, through /run/berth/cluster.sock or a loaded grant. ssh leads
    /// to the host's cluster, if it has one, and to its store; a port and a socket's path may follow
    #[arg(
        short = 'H',
        long,
        global = true,
        env,
        value_name = "URL",
        default_value = LOCAL_SOCKET,
        help_heading = "Connections"
    )]
    pub host: String,
    /// Docker context to use instead of --host; Docker's current context is ignored
    #[arg(long = "context", global = true, value_name = "NAME", help_heading = "Connections")]
    pub(crate) docker_context: Option<String>,
    /// Whether --host was given on the command line.
    #[arg(skip)]
    pub host_typed: bool,
    /// Whether --endpoints was given on the command line.
    #[arg(skip)]
    pub endpoints_typed: bool,
    /// Whether neither a flag nor a variable names the store.
    #[arg(skip)]
    pub(crate) endpoints_default: bool,
    #[command(flatten)]
    pub(crate) tls: EngineApiTlsFlags,
    /// Output format: text, text with key metadata, or JSON
    #[arg(
        short = 'o',
        long = "output",
        global = true,
        env = "BERTH_OUTPUT",
        value_enum,
        value_name = "FORMAT",
        default_value_t = Format::Text,
        help_heading = "Connections"
    )]
    pub(crate) format: Format,
    /// `--output` reduced to text or JSON, for commands that have no `extended` format.
    #[arg(skip)]
    pub output: Output,
}

/// The values of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text and tables.
    #[value(alias = "simple")]
    Text,
    /// Like text, but keys are printed with their indexes and TTL.
    Extended,
    /// Machine-readable JSON.
    Json,
}

impl Format {
    /// Reduces the format to text or JSON, for commands that have no `extended` format.
    pub(crate) fn text_or_json(self) -> Output {
        match self {
            Self::Text | Self::Extended => Output::Text,
            Self::Json => Output::Json,
        }
    }
}

/// Output format of results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Output {
    /// Human-readable text and tables.
    #[default]
    Text,
    /// Machine-readable JSON.
    Json,
}

/// The top-level subcommands of `berth`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Demo(Box<DemoArgs>),
    Serve(Box<ServeArgs>),
    Store(Box<StoreArgs>),
    Engine(Box<EngineArgs>),
    Proxy(Box<ProxyArgs>),
    Ambassador(Box<AmbassadorArgs>),
    /// Open the cluster's web UI to a browser on this machine
    ///
    /// Prints an address on 127.0.0.1, and serves the UI there until you press Ctrl-C. The page has your rights:
    /// those of this host's sockets, of the ssh login or of the grant. The address contains a random token, so
    /// keep it to yourself.
    ///
    /// berth -H ssh://root@host ui
    Ui,
    Status(StatusArgs),

    #[command(flatten)]
    Cluster(ClusterCommand),

    Run(Box<RunArgs>),
    Compose(Box<ComposeArgs>),
    Ps(PsArgs),
    Logs(LogsArgs),
    Start(StartArgs),
    Stop(StopArgs),
    Restart(RestartArgs),
    Kill(KillArgs),
    Rm(RmArgs),
    Inspect(InspectArgs),
    Images(ImagesArgs),
    Import(ImportCommandArgs),
    Rmi(RmiArgs),
    #[command(flatten)]
    More(DockerCommand),

    Set(SetArgs),
    Get(GetArgs),
    Ls(LsArgs),
    Watch(WatchArgs),
    // These six names are etcdctl's. They work for scripts, and the help teaches the flags of `set` and `rm` instead.
    #[command(hide = true)]
    Mk(MkArgs),
    /// Create a directory in the key-value store
    #[command(hide = true)]
    Mkdir(DirArgs),
    /// Create a directory, or set a new TTL if the key exists
    #[command(hide = true)]
    Setdir(DirArgs),
    /// Set a new TTL on a directory
    #[command(hide = true)]
    Updatedir(DirArgs),
    #[command(hide = true)]
    Update(UpdateArgs),
    #[command(hide = true)]
    Rmdir(RmdirArgs),
    Tree(TreeArgs),
    Lookup(LookupArgs),
    Register(Box<RegisterArgs>),
    Template(Box<TemplateArgs>),
    Why(WhyArgs),
    ExecWatch(ExecWatchArgs),
    Notify(NotifyArgs),
    Lock(LockArgs),
    Elect(ElectArgs),
    Export(ExportArgs),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Member(MemberArgs),
    User(UserArgs),
    Role(RoleArgs),
    Auth(AuthArgs),
    ClusterHealth(HealthArgs),
    Cert(CertArgs),

    /// Print the versions of client, engine and store
    Version(InfoArgs),
    /// Print the state of the engine
    Info(InfoArgs),
    /// Print a completion script for a shell
    ///
    /// For bash: `berth completion bash > /etc/bash_completion.d/berth`
    Completion {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}

/// The arguments that may name a command. That excludes the program, and the `cluster` of `-H cluster`.
pub(crate) fn command_candidates(argv: &[OsString]) -> impl Iterator<Item = &str> {
    argv.iter()
        .zip(argv.iter().skip(1))
        .filter(|(before, _)| !matches!(before.to_str(), Some("-H" | "--host" | "--context")))
        .filter_map(|(_, argument)| argument.to_str())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    /// Flags whose environment variable is not `BERTH_<FLAG>`, because client commands have the same flag or
    /// docker uses another name.
    const IRREGULAR_ENV_VARS: [&str; 11] = [
        "ca-file=ETCDCTL_CA_FILE",
        "cert-file=ETCDCTL_CERT_FILE",
        "dial-timeout=BERTH_PROXY_DIAL_TIMEOUT",
        "failure-wait=BERTH_PROXY_FAILURE_WAIT",
        "key-file=ETCDCTL_KEY_FILE",
        "read-only=BERTH_PROXY_READ_ONLY",
        "read-timeout=BERTH_PROXY_READ_TIMEOUT",
        "refresh-interval=BERTH_PROXY_REFRESH_INTERVAL",
        "tlscertpath=BERTH_CERT_PATH",
        "username=ETCDCTL_USERNAME",
        "write-timeout=BERTH_PROXY_WRITE_TIMEOUT",
    ];

    fn collect_irregular_env_vars(command: &clap::Command, irregular: &mut std::collections::BTreeSet<String>) {
        for flag in command.get_arguments() {
            let (long, variable) = (flag.get_long().unwrap_or_default(), flag.get_env());
            let Some(variable) = variable.map(|name| name.to_string_lossy()) else {
                continue;
            };
            let normalize = |text: &str| text.to_ascii_uppercase().replace(['-', '_'], "");
            if normalize(&variable) != normalize(&format!("BERTH_{long}")) {
                irregular.insert(format!("{long}={variable}"));
            }
        }
        for command in command.get_subcommands() {
            collect_irregular_env_vars(command, irregular);
        }
    }

    #[test]
    fn env_vars_are_named_after_their_flags() {
        let mut irregular = std::collections::BTreeSet::new();
        collect_irregular_env_vars(&Cli::command(), &mut irregular);
        assert_eq!(irregular.into_iter().collect::<Vec<_>>(), IRREGULAR_ENV_VARS);
    }

    #[test]
    fn compose_up_takes_a_wait_timeout_without_wait() {
        assert!(Cli::try_parse_from("berth compose up -d --wait-timeout 60".split(' ')).is_ok());
    }

    #[test]
    fn hidden_commands_and_flags_are_accepted() {
        for line in [
            "berth mk --in-order /a 1",
            "berth mkdir /a",
            "berth setdir /a",
            "berth updatedir /a --ttl 5",
            "berth update /a 1",
            "berth rmdir /a",
            "berth -C http://127.0.0.1:1 --no-sync ls",
            "berth store --ca-file a --peer-ca-file b --store-username c:d",
            "berth container prune --all",
            "berth network prune -a",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn yes_skips_the_prompts_that_force_skips() {
        for command in [
            "container prune",
            "image prune",
            "volume prune",
            "network prune",
            "system prune",
            "builder prune",
            "compose rm",
            "rebalance",
            "machine regenerate-certs a",
        ] {
            for flag in ["--yes", "-y", "--force", "-f"] {
                let line = format!("berth {command} {flag}");
                let cli = Cli::try_parse_from(line.split(' ')).expect(&line);
                assert!(format!("{:?}", cli.command).contains("force: true"), "{line}");
            }
        }
    }

    #[test]
    fn yes_forces_no_removal_of_a_volume() {
        assert!(Cli::try_parse_from("berth volume rm --yes data".split(' ')).is_err());
    }

    #[test]
    fn args_after_the_image_go_to_the_container() {
        let args = "berth run -d --name web -p 8000:80 app httpd -f -p 80 --output json";
        let cli = Cli::try_parse_from(args.split(' ')).expect("a command line");
        let Command::Run(run) = cli.command else {
            panic!("not run")
        };
        assert_eq!(run.image(), "app");
        assert_eq!(run.command(), ["httpd", "-f", "-p", "80", "--output", "json"]);
        assert_eq!(run.publish, ["8000:80"]);
        assert!(run.detach && cli.global.output == Output::Text);
    }
}
