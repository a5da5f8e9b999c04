//! Spawns a command with an empty signal mask from a process that blocks signals for `sigwait`.
//!
//! A child inherits the spawning thread's signal mask. Briefly unblocking signals in that thread would let
//! one kill the whole process, so the child's mask is passed to `posix_spawn` instead.
#![forbid(unsafe_code)]

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;

use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;

/// A command to spawn. It inherits this process's environment and working directory.
#[derive(Debug)]
pub struct SignalsUnblockedCommand<'a> {
    /// The program, looked up in `PATH`.
    pub program: &'a OsStr,
    /// The arguments after the program name.
    pub args: Vec<OsString>,
    /// Stdin, stdout and stderr; `None` inherits this process's stream.
    pub streams: [Option<BorrowedFd<'a>>; 3],
    /// Run in a new process group, which does not receive the terminal's signals.
    pub has_own_group: bool,
}

impl SignalsUnblockedCommand<'_> {
    /// Spawns the command. The caller must reap it.
    pub fn spawn(self) -> io::Result<Pid> {
        let mut attributes = PosixSpawnAttr::init()?;
        let mut flags = PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF;
        attributes.set_sigmask(&SigSet::empty())?;
        // Reset `SIGPIPE` to its default action: Rust ignores it process-wide, and the child would inherit that.
        attributes.set_sigdefault(&[Signal::SIGPIPE].into_iter().collect())?;
        if self.has_own_group {
            flags |= PosixSpawnFlags::POSIX_SPAWN_SETPGROUP;
            attributes.set_pgroup(Pid::from_raw(0))?;
        }
        attributes.set_flags(flags)?;
        let mut streams = PosixSpawnFileActions::init()?;
        for (number, stream) in (0..).zip(self.streams) {
            if let Some(stream) = stream {
                streams.add_dup2(stream.as_raw_fd(), number)?;
            }
        }
        let program = CString::new(self.program.as_encoded_bytes())?;
        let args: Result<Vec<CString>, _> = self.args.into_iter().map(|arg| CString::new(arg.into_vec())).collect();
        let mut args = args?;
        args.insert(0, program.clone());
        let variables: Result<Vec<CString>, _> = std::env::vars_os()
            .map(|(name, value)| CString::new([name.into_vec(), value.into_vec()].join(&b'=')))
            .collect();
        Ok(posix_spawnp(&program, &streams, &attributes, &args, &variables?)?)
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;

    use nix::sys::wait::{WaitStatus, waitpid};

    use super::*;

    #[test]
    fn child_does_not_inherit_signal_mask() {
        SigSet::all().thread_block().expect("blocked signals");
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let start = SignalsUnblockedCommand {
            program: OsStr::new("sh"),
            args: ["-c", "grep SigBlk /proc/self/status; kill -PIPE $$"]
                .map(OsString::from)
                .to_vec(),
            streams: [None, Some(writer.as_fd()), None],
            has_own_group: true,
        };
        let child = start.spawn().expect("a command");
        drop(writer);
        let mut output = String::new();
        reader.read_to_string(&mut output).expect("its output");
        assert_eq!(output, "SigBlk:\t0000000000000000\n");
        let ended = waitpid(child, None).expect("its end");
        assert_eq!(ended, WaitStatus::Signaled(child, Signal::SIGPIPE, false));
    }

    #[test]
    fn missing_program_is_an_error() {
        let start = SignalsUnblockedCommand {
            program: OsStr::new("/nowhere/a-program"),
            args: Vec::new(),
            streams: [None; 3],
            has_own_group: false,
        };
        let error = start.spawn().expect_err("an error");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
