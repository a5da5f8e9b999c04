//! Entry point of the `berth` binary: parses the command line, runs the command and exits with its code.
#![forbid(unsafe_code)]

mod applet;
mod args;
mod boot_time;
mod cert;
mod child;
mod complete;
mod compose;
mod config_file;
mod config_yaml;
mod daemon;
mod demo;
mod discover;
mod docker;
mod exit;
mod format;
mod help;
mod hosts;
mod keys;
mod lease;
mod password;
mod progress;
mod remote;
mod services;
mod shell;
mod terminal;
mod version;

use std::ffi::OsString;
use std::process::exit;

use clap::CommandFactory;
use tokio::runtime::Builder;

use crate::applet::{Applet, select_applet};
use crate::args::{Cli, Command, GlobalFlags, RmArgs};
use crate::config_file::ConfigError;
use crate::exit::{ENGINE_ERROR, FAILED, Failure, Outcome};

/// Exit code for a usage error, unless docker or etcdctl use a different one.
const USAGE_EXIT_CODE: u8 = 2;

fn main() {
    // Handle the hidden subcommands with which berth re-executes itself as a helper process. They must start
    // single-threaded, without a Tokio runtime.
    match std::env::args_os().nth(1).as_deref().and_then(|arg| arg.to_str()) {
        Some("__keeper") => berth_exec::keeper::run(),
        Some("__tunnel") => berth_exec::tunnel::run(),
        Some(berth_exec::timed_freeze::FREEZE_ARG) => berth_exec::timed_freeze::run(),
        Some(berth_docker_api::FRONT_PROCESS_ARG) => {
            daemon::log::init_stderr();
            berth_docker_api::run_front()
        }
        Some("__raise-limits") => raise_kernel_limits(),
        Some(berth_cluster::restic::SUBCOMMAND) => berth_cluster::restic::launch(),
        Some("__hello") => help::hello::run(),
        Some("__init") => berth_exec::init::run(std::env::args_os()),
        // The container init process is normally run as `ld.so --library-path … berth __init`. A static build
        // is run in the loader's place, so it sees those arguments itself.
        Some("--library-path") if std::env::args_os().nth(4).is_some_and(|arg| arg == "__init") => {
            berth_exec::init::run(std::env::args_os())
        }
        Some(demo::apps::SERVER_SUBCOMMAND) => demo::apps::run_server(),
        Some(demo::apps::CLIENT_SUBCOMMAND) => demo::apps::run_client(),
        Some(demo::JANITOR_SUBCOMMAND) => demo::janitor(),
        Some(remote::ssh::SUBCOMMAND) => remote::ssh::exec(),
        Some(child::GUARD_SUBCOMMAND) => child::guard(),
        Some(help::manual::MANUAL_SUBCOMMAND) => help::manual::run(),
        _ => {}
    }
    berth_exec::unmap_large_buffers();
    berth_wire::failure::explain_full_disks(daemon::inodes::exhaustion_hint);
    complete::handle_request();
    let argv: Vec<OsString> = std::env::args_os().collect();
    match select_applet(argv.first().map(OsString::as_os_str)) {
        Applet::Etcd => exit(i32::from(daemon::etcd::run(&argv))),
        Applet::Etcdctl => exit(i32::from(keys::etcdctl::run(&argv))),
        Applet::Berth => {}
    }
    let cli = match config_file::parse(&argv) {
        Ok(cli) => cli,
        Err(ConfigError::File(error)) => {
            terminal::print_diagnostic(&error);
            exit(i32::from(FAILED));
        }
        Err(ConfigError::Arguments(error)) => {
            let is_usage_error = error.use_stderr();
            match help::hints::usage_error_hint(&error, &argv) {
                Some(hint) => terminal::print_diagnostic(&hint),
                None if help::print_top_level_help(&error).unwrap_or(true) => {}
                None => drop(help::hints::with_short_usage(error).print()),
            }
            exit(if is_usage_error {
                i32::from(usage_exit_code(&argv))
            } else {
                0
            });
        }
    };
    let outcome = execute(cli);
    let code = outcome.unwrap_or_else(|Failure { code, error }| {
        if let Some(error) = error {
            terminal::print_diagnostic(&docker::hints::with_hint(&error));
        }
        code
    });
    // Exit explicitly: a thread blocked on stdin would otherwise keep the process alive.
    exit(i32::from(code));
}

/// The systemd units run this before the engine.
fn raise_kernel_limits() -> ! {
    let raised = berth_exec::kernel_tables::raise_limits();
    if let Err(error) = &raised {
        terminal::print_diagnostic(&berth_wire::failure::chain(error));
    }
    exit(i32::from(raised.is_err()))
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

fn execute(cli: Cli) -> Outcome {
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
    let mut global = cli.global;
    global.output = global.format.text_or_json();
    let runtime = runtime?;
    if cli.store.peers.is_some() && !is_server {
        (global.endpoints_typed, global.endpoints_default) = (true, false);
    }
    // Resolve `--discovery-srv` to store endpoints for client commands only; servers do their own SRV lookup.
    if let Some(domain) = global
        .discovery_srv
        .take()
        .filter(|domain| !is_server && !domain.is_empty())
    {
        global.endpoints = discover::resolve_srv_endpoints(&runtime, domain, global.dns_server)?;
        (global.endpoints_typed, global.endpoints_default) = (true, false);
    }
    let session = || keys::kv::StoreSession::open(&global, &cli.store);
    let subject = remote::Subject::of(&cli.command);
    let command = Box::pin(dispatch(&global, &session, cli.command));
    let outcome = runtime.block_on(remote::run(&global, subject, command));
    if !is_server {
        // Do not wait for a thread that is blocked on keyboard input.
        runtime.shutdown_background();
    }
    outcome
}

async fn dispatch(
    global: &GlobalFlags,
    session: &dyn Fn() -> Result<keys::kv::StoreSession, Failure>,
    command: Command,
) -> Outcome {
    let served = |served: anyhow::Result<()>| match served {
        Ok(()) => Ok(0),
        Err(error) => Err(Failure::new(FAILED, error)),
    };
    match command {
        Command::Demo(args) => demo::run(*args).await,
        Command::Serve(args) => served(daemon::serve::run_store_and_engine(global, *args).await),
        Command::Store(args) => served(daemon::serve::run_store(*args).await),
        Command::Engine(args) => served(daemon::serve::run_engine(global, *args).await),
        Command::Proxy(args) => served(daemon::serve::run_proxy(global, &args).await),
        Command::Ambassador(args) => served(daemon::serve::run_ambassador(session()?.client().clone(), &args).await),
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
        Command::Register(args) => services::register::run(&session()?, *args).await,
        Command::Template(args) => services::template::run(&session()?, *args).await,
        Command::Why(args) => services::why::why(global, &session()?, args).await,
        Command::Watch(args) => keys::keyspaces::watch(&session()?, args).await,
        Command::ExecWatch(args) => keys::kv::exec::run(&session()?, args).await,
        Command::Notify(args) => services::notify::run(global, &session()?, args).await,
        Command::Member(args) => keys::kv::members::run_member_command(&session()?, args.command).await,
        Command::User(args) => keys::kv::users::run_user_command(&session()?, args.command).await,
        Command::Role(args) => keys::kv::users::run_role_command(&session()?, args.command).await,
        Command::Auth(args) => keys::kv::users::run_auth_command(&session()?, args.command).await,
        Command::ClusterHealth(args) => keys::kv::members::run_cluster_health(&session()?, args).await,
        Command::Lock(args) => keys::lock::run(&session()?, args).await,
        Command::Elect(args) => keys::elect::run(&session()?, args).await,
        Command::Export(args) => keys::keyspaces::export(&session()?, args).await,
        Command::Backup(args) => daemon::backup::backup(&session()?, global.output, args).await,
        Command::Restore(args) => daemon::backup::restore(global.output, args),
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
    if args.keyspace.v3 || keys > 0 && keys == args.names.len() {
        return keys::keyspaces::remove(&session()?, args).await;
    }
    if keys > 0 {
        return Err(Failure::usage(
            "keys (with a leading slash) and containers cannot be removed by one command".to_owned(),
        ));
    }
    if let Some(name) = args.names.iter().find(|name| name.contains('/')) {
        return Err(Failure::usage(format!(
            "no container has a slash in its name, and keys begin with one: berth rm /{name}"
        )));
    }
    docker::containers::remove(global, args).await
}
