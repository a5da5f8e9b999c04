//! Signals for this process and for the command that runs beside it.

use std::io;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tokio::io::unix::AsyncFd;

use crate::boot_time::register;

/// What is passed on to a command. All of them end a process that does nothing about them.
const FORWARDED_SIGNALS: [Signal; 6] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// What the kernel says of a signal that a person sent with a key, as Ctrl-C.
const SI_KERNEL: i32 = 0x80;

/// The signals for this process from now on. They are blocked, which processes that are started inherit:
/// [`berth_exec::UnblockedCommand`] starts one without that.
pub(crate) struct Signals(AsyncFd<SignalFd>);

/// A signal that came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceivedSignal {
    pub(crate) signal: Signal,
    /// It came from the terminal, which sent it to the command as well.
    pub(crate) by_terminal: bool,
}

impl Signals {
    /// To be called before there is another thread, which would take them.
    pub(crate) fn new() -> io::Result<Self> {
        let signals: SigSet = FORWARDED_SIGNALS.into_iter().collect();
        signals.thread_block()?;
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        Ok(Self(register(SignalFd::with_flags(&signals, flags)?)?))
    }

    /// Forgets those that have come by now. Ctrl-C for a command that ends at once may be seen after its end.
    pub(crate) fn discard_pending(&mut self) {
        while let Ok(Some(_)) = self.0.get_ref().read_signal() {}
    }

    /// The next one.
    pub(crate) async fn next(&mut self) -> io::Result<ReceivedSignal> {
        loop {
            let mut ready = self.0.readable().await?;
            let read = ready.try_io(|signals| {
                let read = signals.get_ref().read_signal()?;
                read.ok_or_else(|| io::ErrorKind::WouldBlock.into())
            });
            if let Ok(read) = read {
                let read = read?;
                let signal = Signal::try_from(read.ssi_signo.cast_signed())?;
                return Ok(ReceivedSignal {
                    signal,
                    // A terminal that closes tells the leader of its session, who may not be the command.
                    by_terminal: read.ssi_code == SI_KERNEL && signal != Signal::SIGHUP,
                });
            }
        }
    }
}

impl ReceivedSignal {
    /// The exit code of a process that this signal ended, as a shell has it.
    pub(crate) fn exit_code(self) -> u8 {
        128 + self.signal as u8
    }
}
