//! The engine's connection to the tunnel process.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;

use super::TunnelConfig;
use super::protocol::{Peers, Request, Status, TUNNEL, VERSION};
use crate::detached::{self, Family};
use crate::error::ExecError;

/// A connection to the tunnel process. Dropping it leaves the process running.
#[derive(Debug)]
pub(super) struct Process(detached::Process);

impl Process {
    /// Connects to the running process, of any version. `None` if none responds.
    pub(super) fn find(config: &TunnelConfig) -> Result<Option<Self>, ExecError> {
        Ok(family(config).find()?.map(Self))
    }

    /// Starts a process and waits until it is confined to its own namespaces.
    pub(super) fn start(config: &TunnelConfig) -> Result<Self, ExecError> {
        family(config).start(TUNNEL.socket).map(Self)
    }

    /// Opens the network namespace. A later response proves that the PID still belonged to the process.
    pub(super) fn namespace(&self) -> io::Result<File> {
        self.0.open_proc_file("ns/net")
    }

    /// Sends a request, and returns the peers that the process has afterwards.
    pub(super) fn request(&self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> io::Result<Peers> {
        match serde_json::from_slice(&self.0.request(request, descriptors)?.bytes)? {
            Status {
                version: VERSION,
                peers,
            } => Ok(peers),
            Status { version, .. } => Err(io::Error::other(format!(
                "the tunnel process speaks protocol {version}, not {VERSION}"
            ))),
        }
    }

    pub(super) fn stop(&self) -> Result<(), ExecError> {
        self.0.handle.kill()
    }
}

/// Stops any tunnel process of this engine and removes the socket.
pub(super) fn stop_all(config: &TunnelConfig) -> Result<(), ExecError> {
    family(config).stop_all()
}

fn family(config: &TunnelConfig) -> Family<'_> {
    Family {
        kind: &TUNNEL,
        bridge: &config.bridge,
        run_dir: &config.run_dir,
        executable: &config.executable,
        cgroup_parent: &config.cgroup_parent,
    }
}
