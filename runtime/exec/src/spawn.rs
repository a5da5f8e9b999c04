//! Starting a command that may get every signal, from a process that blocks some to wait for them.
//!
//! A child inherits what the thread that starts it blocks. To unblock the signals in that thread for a moment is no way out: one that
//! comes in this moment ends the whole process. So the child's own mask is given to the system with the order to start it.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;

use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;

/// A command as it is to be started. It gets the variables and the working directory of this process.
#[derive(Debug)]
pub struct UnblockedCommand<'a> {
    /// Found as a shell finds it.
    pub program: &'a OsStr,
    /// The words behind the program's name.
    pub args: Vec<OsString>,
    /// Standard input, output and error; this process's own for none.
    pub streams: [Option<BorrowedFd<'a>>; 3],
    /// It leads a process group of its own: what a terminal sends does not reach it.
    pub has_own_group: bool,
}

impl UnblockedCommand<'_> {
    /// Starts the command. The caller has to wait for its end.
    pub fn spawn(self) -> io::Result<Pid> {
        let mut attributes = PosixSpawnAttr::init()?;
        let mut flags = PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF;
        attributes.set_sigmask(&SigSet::empty())?;
        // Rust ignores it for the whole process, which is inherited.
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
        let args: Result<Vec<CString>, _> = self
            .args
            .into_iter()
            .map(|arg| CString::new(arg.into_vec()))
            .collect();
        let mut args = args?;
        args.insert(0, program.clone());
        let variables: Result<Vec<CString>, _> = std::env::vars_os()
            .map(|(name, value)| CString::new([name.into_vec(), value.into_vec()].join(&b'=')))
            .collect();
        Ok(posix_spawnp(&program, &streams, &attributes, &args, &variables?)?)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;

    use nix::sys::wait::{WaitStatus, waitpid};

    use super::*;

    #[test]
    fn child_does_not_inherit_signal_mask() {
        SigSet::all().thread_block().expect("blocked signals");
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let start = UnblockedCommand {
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
        let start = UnblockedCommand {
            program: OsStr::new("/nowhere/a-program"),
            args: Vec::new(),
            streams: [None; 3],
            has_own_group: false,
        };
        let error = start.spawn().expect_err("an error");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
