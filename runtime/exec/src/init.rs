//! The first process of a container that asks for one: it runs the command, passes signals on to it, and reaps whatever
//! loses its parent. It ends when the command does, as the command did.

use std::ffi::OsString;
use std::process::exit;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::spawn::UnblockedCommand;

/// As shells have it: the command is not there.
const EXIT_NOT_FOUND: i32 = 127;

/// The command cannot be executed.
const EXIT_NOT_EXECUTABLE: i32 = 126;

/// What stands for the end by a signal, before its number.
const EXIT_SIGNAL_BASE: i32 = 128;

/// Runs the words behind `--` to their end.
pub fn run(args: impl Iterator<Item = OsString>) -> ! {
    let mut args = args.skip_while(|arg| arg != "--").skip(1);
    let Some(program) = args.next() else {
        exit(EXIT_NOT_FOUND);
    };
    // Waited for below, one after the other; none has an effect by itself.
    let all = SigSet::all();
    if all.thread_block().is_err() {
        exit(EXIT_NOT_EXECUTABLE);
    }
    // A group of its own: what a terminal sends reaches it once, not twice.
    let start = UnblockedCommand {
        program: &program,
        args: args.collect(),
        streams: [None; 3],
        has_own_group: true,
    };
    let child = match start.spawn() {
        Ok(child) => child,
        Err(error) => {
            // Nobody else can say it: the start itself has gone well.
            let text = format!("init: exec {}: {error}\n", program.to_string_lossy());
            let _ = rustix::io::write(rustix::stdio::stderr(), text.as_bytes());
            let missing = error.kind() == std::io::ErrorKind::NotFound;
            exit(if missing {
                EXIT_NOT_FOUND
            } else {
                EXIT_NOT_EXECUTABLE
            });
        }
    };
    set_foreground(child);
    loop {
        match all.wait() {
            Ok(Signal::SIGCHLD) => reap(child),
            // They are for whoever reads from a terminal out of turn.
            Ok(Signal::SIGTTIN | Signal::SIGTTOU) => {}
            // Its end is seen by the next SIGCHLD.
            Ok(signal) => drop(kill(child, signal)),
            Err(_) => {}
        }
    }
}

/// The terminal, if there is one, is the command's; it may have been stopped for reading too early.
fn set_foreground(child: Pid) {
    let stdin = rustix::stdio::stdin();
    let group = rustix::process::Pid::from_raw(child.as_raw());
    if let (true, Some(group)) = (rustix::termios::isatty(stdin), group)
        && rustix::termios::tcsetpgrp(stdin, group).is_ok()
    {
        let _ = kill(child, Signal::SIGCONT);
    }
}

/// Takes the status of everything that has ended. One signal may stand for several.
fn reap(child: Pid) {
    let mut status = None;
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => status = Some(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                status = Some(EXIT_SIGNAL_BASE + signal as i32);
            }
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => break,
            Ok(_) | Err(_) => {}
        }
    }
    if let Some(code) = status {
        exit(code);
    }
}
