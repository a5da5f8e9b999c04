//! A stage sets its container up while the engine still plugs the network into its bridge, which takes longer the more ports the
//! bridge has. The stage waits at this gate before it needs the interface.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::{PipeFlags, pipe_with};

/// The engine's end. If it is dropped unused, as when the engine dies, the stage fails.
#[derive(Debug)]
pub(crate) struct GateOpener(OwnedFd);

/// A closed gate, which is for the stage, and its opener.
pub(crate) fn new() -> Result<(OwnedFd, GateOpener), Errno> {
    let (gate, opener) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((gate, GateOpener(opener)))
}

impl GateOpener {
    pub(crate) fn open(self) {
        // It fails only if nobody waits any more.
        let _ = retry_on_intr(|| rustix::io::write(&self.0, &[1]));
    }
}

/// Waits until the gate is open. It allocates nothing.
pub(crate) fn wait(gate: BorrowedFd<'_>) -> Result<(), Errno> {
    match retry_on_intr(|| rustix::io::read(gate, &mut [0]))? {
        0 => Err(Errno::NETDOWN),
        _ => Ok(()),
    }
}
