//! Handles SIGTERM and SIGINT while a server reads its flags, before it has a runtime that could.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

/// Tokio's handler calls the one that it replaces, so this one is switched off instead of removed.
static IS_STARTING: AtomicBool = AtomicBool::new(false);

extern "C" fn exit_if_starting(_signal: c_int) {
    if IS_STARTING.load(Ordering::SeqCst) {
        // SAFETY: `_exit` is async-signal-safe, and takes only an integer.
        unsafe { libc::_exit(0) };
    }
}

/// Makes SIGTERM and SIGINT end the process with status 0, until [`stop_exiting_on_signals`]. Only for a process that
/// has nothing to clean up yet.
pub fn exit_on_early_signals() {
    IS_STARTING.store(true, Ordering::SeqCst);
    let handler: extern "C" fn(c_int) = exit_if_starting;
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the handler has the expected signature, and only reads an atomic and calls `_exit`.
        unsafe { libc::signal(signal, handler as libc::sighandler_t) };
    }
}

/// Leaves the signals to the handlers that were installed since [`exit_on_early_signals`].
pub fn stop_exiting_on_signals() {
    IS_STARTING.store(false, Ordering::SeqCst);
}
