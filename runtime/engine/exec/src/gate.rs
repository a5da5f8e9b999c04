//! A pipe that blocks the container setup process until the container's network interface is ready. This lets
//! the setup run while the engine attaches the interface to the bridge, which gets slower as the bridge gains
//! ports.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::io::{Errno, retry_on_intr};
use rustix::pipe::{PipeFlags, pipe_with};

/// The engine's (write) end of the network-ready pipe. If it is dropped unused, for example when the engine
/// dies, the container's start fails.
#[derive(Debug)]
pub(crate) struct NetworkReadySender(OwnedFd);

/// Creates the network-ready pipe. Returns the read end, on which the container setup process blocks, and the
/// handle that unblocks it.
pub(crate) fn new() -> Result<(OwnedFd, NetworkReadySender), Errno> {
    let (gate, opener) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((gate, NetworkReadySender(opener)))
}

impl NetworkReadySender {
    pub(crate) fn signal_ready(self) {
        // Ignore errors: the write fails only if the waiting container setup process is gone.
        let _ = retry_on_intr(|| rustix::io::write(&self.0, &[1]));
    }
}

/// Blocks until the network interface is ready. Does not allocate.
pub(crate) fn wait_for_network_ready(gate: BorrowedFd<'_>) -> Result<(), Errno> {
    match retry_on_intr(|| rustix::io::read(gate, &mut [0]))? {
        0 => Err(Errno::NETDOWN),
        _ => Ok(()),
    }
}
