//! The hidden subcommands with which berth re-executes itself as a helper process.

use std::process::exit;

use berth_cli::plumbing::{log, terminal};

use crate::{demo, hello};

/// If the first argument names a hidden mode, runs it and exits. They must start single-threaded, without a Tokio
/// runtime.
pub(crate) fn run_if_named() {
    match std::env::args_os().nth(1).as_deref().and_then(|arg| arg.to_str()) {
        Some("__keeper") => berth_exec::keeper::run(),
        Some("__tunnel") => berth_exec::tunnel::run(),
        Some(berth_exec::https::HTTPS_ARG) => berth_cluster::run_proxy(),
        Some(berth_exec::timed_freeze::FREEZE_ARG) => berth_exec::timed_freeze::run(),
        Some(berth_history::CHILD_ARG) => {
            drop(berth_exec::close_inherited_fds());
            berth_history::run_child()
        }
        Some(berth_docker_api::FRONT_PROCESS_ARG) => {
            log::init_stderr();
            berth_docker_api::run_front()
        }
        Some("__raise-limits") => raise_kernel_limits(),
        Some(berth_cluster::restic::SUBCOMMAND) => berth_cluster::restic::launch(),
        Some("__hello") => hello::run(),
        Some("__init") => berth_exec::init::run(std::env::args_os()),
        // The container init process is normally run as `ld.so --library-path … berth __init`. A static build
        // is run in the loader's place, so it sees those arguments itself.
        Some("--library-path") if std::env::args_os().nth(4).is_some_and(|arg| arg == "__init") => {
            berth_exec::init::run(std::env::args_os())
        }
        Some(demo::apps::SERVER_SUBCOMMAND) => demo::apps::run_server(),
        Some(demo::apps::CLIENT_SUBCOMMAND) => demo::apps::run_client(),
        Some(demo::JANITOR_SUBCOMMAND) => demo::janitor(),
        Some(name) => berth_cli::run_hidden_mode(name),
        None => {}
    }
}

/// The systemd units run this before the engine.
fn raise_kernel_limits() -> ! {
    let raised = berth_exec::kernel_tables::raise_limits();
    if let Err(error) = &raised {
        terminal::print_diagnostic(berth_wire::failure::chain(error));
    }
    exit(i32::from(raised.is_err()))
}
