//! The program as it is built for macOS: every command is known, and those that need Linux say so.

use std::ffi::OsString;

use crate::applet::{Applet, select_applet};
use crate::args::GlobalFlags;
use crate::commands::keys;
use crate::complete;
use crate::dispatch::{CommandFuture, DaemonCommand, run, run_hidden_mode};
use crate::plumbing::exit::{FAILED, Failure};
use crate::plumbing::terminal;

/// Runs this process's command line, and exits.
pub fn main() -> ! {
    let argv: Vec<OsString> = std::env::args_os().collect();
    if let Some(name) = argv.get(1).and_then(|name| name.to_str()) {
        run_hidden_mode(name);
    }
    complete::handle_request();

    let code = match select_applet(argv.first().map(OsString::as_os_str)) {
        Applet::Berth => run(&argv, refuse),
        Applet::Etcdctl => keys::etcdctl::run(&argv),
        Applet::Etcd => {
            terminal::print_diagnostic("etcd needs Linux: run it on a host, with `ssh HOST etcd`");
            FAILED
        }
    };
    // A thread that is blocked on stdin would otherwise keep the process alive.
    std::process::exit(i32::from(code))
}

fn refuse(_: &GlobalFlags, command: DaemonCommand) -> CommandFuture<'_> {
    let name = match command {
        DaemonCommand::Demo(_) => "demo",
        DaemonCommand::Serve(_) => "serve",
        DaemonCommand::Store(_) => "store",
        DaemonCommand::Engine(_) => "engine",
        DaemonCommand::Proxy(_) => "proxy",
        DaemonCommand::Backup(..) => "backup",
        DaemonCommand::Restore(_) => "restore",
    };
    Box::pin(async move { Err(Failure::needs_linux(name)) })
}
