//! Parses the command line and runs the command, or passes it to the daemon.

use std::ffi::OsString;
use std::pin::Pin;

use berth_sdk::EtcdClient;
use berth_wire::message;
use berth_wire::message::Remedy;
use clap::CommandFactory;
use tokio::runtime::Builder;

use crate::args::{
    self, BackupArgs, Cli, Command, DemoArgs, EngineArgs, GlobalFlags, ProxyArgs, RestoreArgs, RmArgs, ServeArgs,
    StoreArgs,
};
use crate::commands::{cert, compose, docker, hosts, keys, services, status, supervisors, ui};
use crate::config_file::{self, ConfigError};
use crate::in_container::own_endpoint;
use crate::plumbing::exit::{ENGINE_ERROR, FAILED, Failure, Outcome};
use crate::plumbing::{open_files, terminal};
use crate::{complete, discover, help, remote};

/// Exit code for a usage error, unless docker or etcdctl use a different one.
const USAGE_EXIT_CODE: u8 = 2;

/// A command that starts servers or works on the store's files, which this crate only parses.
#[derive(Debug)]
pub enum DaemonCommand {
    /// `berth demo`.
    Demo(Box<DemoArgs>),
    /// `berth serve`.
    Serve(Box<ServeArgs>),
    /// `berth store`.
    Store(Box<StoreArgs>),
    /// `berth engine`.
    Engine(Box<EngineArgs>),
    /// `berth proxy`.
    Proxy(Box<ProxyArgs>),
    /// `berth backup`, with the store that the global flags name.
    Backup(EtcdClient, BackupArgs),
    /// `berth restore`.
    Restore(RestoreArgs),
}

/// A running command.
pub type CommandFuture<'a> = Pin<Box<dyn Future<Output = Outcome> + 'a>>;

/// Runs a [`DaemonCommand`].
pub type DaemonRunner = fn(&GlobalFlags, DaemonCommand) -> CommandFuture<'_>;

/// If `name` is a hidden mode in which a command re-executes the binary, runs it and exits.
pub fn run_hidden_mode(name: &str) {
    match name {
        remote::ssh::SUBCOMMAND => remote::ssh::exec(),
        #[cfg(target_os = "linux")]
        crate::plumbing::child::GUARD_SUBCOMMAND => crate::plumbing::child::guard(),
        help::manual::MANUAL_SUBCOMMAND => help::manual::run(),
        _ => {}
    }
}

/// Runs a command line of `berth`, prints any error and returns the exit code.
///
/// It is neither generic nor async, so that the commands are compiled in this crate and not in the caller's.
pub fn run(argv: &[OsString], daemon: DaemonRunner) -> u8 {
    let cli = match config_file::parse(argv) {
        Ok(cli) => cli,
        Err(ConfigError::File(error)) => {
            terminal::print_diagnostic(error);
            return FAILED;
        }
        Err(ConfigError::Arguments(error)) => return print_help_or_usage_error(error, argv),
    };

    execute(cli, daemon).unwrap_or_else(|Failure { code, error }| {
        if let Some(error) = error {
            terminal::print_diagnostic(docker::hints::with_hint(&error));
        }
        code
    })
}

/// Prints what clap returns in place of a command, and returns the exit code. A request for help counts as success.
fn print_help_or_usage_error(error: clap::Error, argv: &[OsString]) -> u8 {
    let is_valid = help::print_top_level_help(&error, argv).unwrap_or_else(|| {
        let is_valid = !error.use_stderr();
        match help::hints::usage_error_hint(&error, argv) {
            Some(hint) => terminal::print_diagnostic(hint),
            None => drop(help::hints::with_short_usage(error).print()),
        }
        is_valid
    });
    if is_valid { 0 } else { usage_exit_code(argv) }
}

/// Commands that also exist in etcdctl.
const ETCDCTL_COMMANDS: [&str; 17] = [
    "set",
    "get",
    "ls",
    "watch",
    "rm",
    "mk",
    "mkdir",
    "setdir",
    "updatedir",
    "update",
    "rmdir",
    "exec-watch",
    "member",
    "user",
    "role",
    "auth",
    "cluster-health",
];

/// Exit code for a usage error: 125 for `run` as in docker, 1 for key commands as in etcdctl.
fn usage_exit_code(argv: &[OsString]) -> u8 {
    let command = args::command_candidates(argv).find(|arg| Cli::command().find_subcommand(arg).is_some());
    match command {
        Some("run") => ENGINE_ERROR,
        Some(arg) if ETCDCTL_COMMANDS.contains(&arg) => FAILED,
        _ => USAGE_EXIT_CODE,
    }
}

/// Number of connection worker threads for a standalone store: half the CPUs, leaving the rest for the store
/// thread, disk I/O and the kernel's network stack.
fn store_worker_thread_count() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (processors / 2).max(1)
}

/// Builds the runtime that suits the command, selects the store's endpoints, and runs the command.
fn execute(cli: Cli, daemon: DaemonRunner) -> Outcome {
    open_files::raise_limit();

    let is_server = matches!(
        &cli.command,
        Command::Serve(_) | Command::Store(_) | Command::Engine(_) | Command::Proxy(_)
    );
    let runtime = if matches!(&cli.command, Command::Store(_)) {
        Builder::new_multi_thread()
            .worker_threads(store_worker_thread_count())
            .enable_all()
            .build()
    } else if is_server || matches!(&cli.command, Command::Ambassador(_)) {
        Builder::new_multi_thread().enable_all().build()
    } else {
        Builder::new_current_thread().enable_all().build()
    };
    let runtime = runtime?;

    let mut global = cli.global;
    global.output = global.format.text_or_json();
    if cli.store.peers.is_some() && !is_server {
        global.endpoints_typed = true;
        global.endpoints_default = false;
    }
    // Resolve `--discovery-srv` to store endpoints for client commands only; servers do their own SRV lookup.
    if let Some(domain) = global.discovery_srv.take()
        && !is_server
        && !domain.is_empty()
    {
        global.endpoints = discover::resolve_srv_endpoints(&runtime, domain, global.dns_server)?;
        global.endpoints_typed = true;
        global.endpoints_default = false;
    }
    if global.endpoints_default
        && let Some(endpoint) = own_endpoint(&cli.command)
    {
        endpoint.clone_into(&mut global.endpoints);
    }

    let session = || keys::kv::StoreSession::open(&global, &cli.store);
    let subject = remote::Subject::of(&cli.command);
    let on_loss = remote::OnLoss::of(&cli.command);
    let is_status = matches!(cli.command, Command::Status(_));
    let command = Box::pin(dispatch(&global, &session, daemon, cli.command));
    let outcome = runtime.block_on(remote::run(&global, subject, on_loss, command));
    if !is_server {
        // Do not wait for a thread that is blocked on keyboard input.
        runtime.shutdown_background();
    }
    if is_status {
        outcome.map_err(status::as_unknown)
    } else {
        outcome
    }
}

/// Runs a command. Only commands that use the store call `session`, which opens it.
async fn dispatch(
    global: &GlobalFlags,
    session: &dyn Fn() -> Result<keys::kv::StoreSession, Failure>,
    daemon: DaemonRunner,
    command: Command,
) -> Outcome {
    let store = || session().map(|session| session.client().clone());

    match command {
        Command::Demo(args) => daemon(global, DaemonCommand::Demo(args)).await,
        Command::Serve(args) => daemon(global, DaemonCommand::Serve(args)).await,
        Command::Store(args) => daemon(global, DaemonCommand::Store(args)).await,
        Command::Engine(args) => daemon(global, DaemonCommand::Engine(args)).await,
        Command::Proxy(args) => daemon(global, DaemonCommand::Proxy(args)).await,
        Command::Ambassador(args) => services::ambassador::run(global, store()?, &args).await,
        Command::Ui => ui::run(global, store()?).await,
        Command::Status(args) => status::run(global, args).await,
        Command::Cluster(command) => hosts::run(global, command).await,

        Command::Run(args) => docker::containers::run::run(global, *args).await,
        Command::Compose(args) => compose::run(global, *args).await,
        Command::Ps(args) => docker::containers::ps(global, args).await,
        Command::Logs(args) => docker::containers::operations::logs(global, args).await,
        Command::Start(args) => docker::containers::attach::start(global, args).await,
        Command::Stop(args) => docker::containers::stop(global, args).await,
        Command::Restart(args) => docker::containers::restart(global, args).await,
        Command::Kill(args) => docker::containers::kill(global, args).await,
        Command::Rm(args) => remove_keys_or_containers(global, session, args).await,
        Command::Inspect(args) => docker::containers::inspect(global, args).await,
        Command::Images(args) => docker::images::images(global, args).await,
        Command::Import(args) if args.v3 => keys::transfer::v3_file::import(&session()?, args).await,
        Command::Import(args) if args.keys => keys::transfer::import(&session()?, args).await,
        Command::Import(args) if args.etcd => keys::transfer::etcd3::import(&session()?, args).await,
        Command::Import(args) => docker::images::import(global, args.image).await,
        Command::Rmi(args) => docker::images::remove(global, args).await,
        Command::More(command) => docker::groups::dispatch(global, command).await,

        Command::Set(args) => keys::keyspaces::set(&session()?, args).await,
        Command::Get(args) => keys::keyspaces::get(&session()?, args).await,
        Command::Ls(args) => keys::keyspaces::ls(&session()?, args).await,
        Command::Mk(args) => keys::kv::mk(&session()?, args).await,
        Command::Mkdir(args) => keys::kv::write_directory(&session()?, args, keys::kv::DirWriteMode::Create).await,
        Command::Setdir(args) => keys::kv::write_directory(&session()?, args, keys::kv::DirWriteMode::Set).await,
        Command::Updatedir(args) => keys::kv::write_directory(&session()?, args, keys::kv::DirWriteMode::Update).await,
        Command::Update(args) => keys::kv::update(&session()?, args).await,
        Command::Rmdir(args) => keys::kv::rmdir(&session()?, &args.key).await,
        Command::Tree(args) => keys::kv::tree::run(&session()?, args).await,
        Command::Lookup(args) => keys::kv::lookup::lookup(&session()?, args).await,
        Command::Template(args) => services::template::run(&session()?, *args).await,
        Command::Why(args) => services::why::why(global, &session()?, args).await,
        Command::Watch(args) => keys::keyspaces::watch(&session()?, args).await,
        Command::Notify(args) => services::notify::run(global, &session()?, args).await,
        Command::Member(args) => keys::kv::members::run_member_command(&session()?, args.command).await,
        Command::User(args) => keys::kv::users::run_user_command(&session()?, args.command).await,
        Command::Role(args) => keys::kv::users::run_role_command(&session()?, args.command).await,
        Command::Auth(args) => keys::kv::users::run_auth_command(&session()?, args.command).await,
        Command::ClusterHealth(args) => keys::kv::members::run_cluster_health(&session()?, args).await,
        Command::Register(args) => supervisors::register(&session()?, *args).await,
        Command::ExecWatch(args) => supervisors::exec_watch(&session()?, args).await,
        Command::Lock(args) => supervisors::lock(&session()?, args).await,
        Command::Elect(args) => supervisors::elect(&session()?, args).await,
        Command::Export(args) => keys::keyspaces::export(&session()?, args).await,
        Command::Backup(args) => daemon(global, DaemonCommand::Backup(store()?, args)).await,
        Command::Restore(args) => daemon(global, DaemonCommand::Restore(args)).await,

        Command::Cert(args) => cert::run(args),
        Command::Version(args) => docker::system::version(global, session()?.client(), args).await,
        Command::Info(args) => docker::system::info(global, args).await,
        Command::Completion { shell } => {
            terminal::print(&String::from_utf8_lossy(&complete::completion_script(shell)))?;
            Ok(0)
        }
    }
}

/// Removes containers, or keys if the names start with a slash.
async fn remove_keys_or_containers(
    global: &GlobalFlags,
    session: &dyn Fn() -> Result<keys::kv::StoreSession, Failure>,
    args: RmArgs,
) -> Outcome {
    let keys = args.names.iter().filter(|name| keys::kv::is_key(name)).count();
    let has_only_keys = keys > 0 && keys == args.names.len();
    if args.keyspace.v3 || has_only_keys {
        return keys::keyspaces::remove(&session()?, args).await;
    }

    if keys > 0 {
        return Err(Failure::usage(
            "keys (with a leading slash) and containers cannot be removed by one command".to_owned(),
        ));
    }
    if let Some(name) = args.names.iter().find(|name| name.contains('/')) {
        let remove_key = Remedy::new("berth rm").arg(format!("/{name}"));
        return Err(Failure::usage(message!(
            "no container has a slash in its name, and keys begin with one: {}",
            remove_key
        )));
    }

    docker::containers::remove(global, args).await
}
