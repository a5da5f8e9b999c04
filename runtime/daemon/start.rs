//! Chooses what this process is: a helper, `etcd`, `etcdctl` or `berth`.

use std::ffi::OsString;

use berth_cli::applet::{Applet, select_applet};

use crate::{commands, etcd, hidden_modes, inodes, version};

pub(crate) fn run() {
    berth_cli::version::set_commit(version::COMMIT);
    hidden_modes::run_if_named();

    let argv: Vec<OsString> = std::env::args_os().collect();
    let applet = select_applet(argv.first().map(OsString::as_os_str));
    if serves_a_store(&applet, &argv) {
        berth_exec::exit_on_early_signals();
    }

    berth_exec::unmap_large_buffers();
    berth_wire::failure::explain_full_disks(inodes::exhaustion_hint);
    berth_cli::handle_completion_request();
    let code = match applet {
        Applet::Etcd => etcd::run(&argv),
        Applet::Etcdctl => berth_cli::run_etcdctl(&argv),
        Applet::Berth => berth_cli::run(&argv, commands::run),
    };
    // Exit explicitly: a thread blocked on stdin would otherwise keep the process alive.
    std::process::exit(i32::from(code));
}

/// Whether the command runs a member or a gateway. It cannot wait for the parser, which takes most of the time that
/// a signal could arrive in.
fn serves_a_store(applet: &Applet, argv: &[OsString]) -> bool {
    match applet {
        Applet::Etcd => true,
        Applet::Etcdctl => false,
        Applet::Berth => matches!(
            argv.get(1).and_then(|name| name.to_str()),
            Some("serve" | "store" | "proxy")
        ),
    }
}
