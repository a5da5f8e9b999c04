//! One client per host contends for a lock while being killed, paused and partitioned. No two of their
//! commands may run at the same time.

use std::path::PathBuf;

use berth_harness::{Berth, Scratch};
use nix::sys::signal::Signal;

use crate::clients::{ClientSupervisor, netns_exec_args};

/// The script that each client runs while it holds the distributed lock. It also takes a local `flock`, which
/// stays held until all its processes exit, so the next holder detects any overlap. Arguments: the `flock`
/// file, the acquisition log and the overlap log.
const LOCK_HOLDER_SCRIPT: &str = r#"flock --nonblock --conflict-exit-code 9 "$0" sh -c 'echo $BERTH_LOCK_INDEX >>"$0"; setsid sleep 1' "$1"
[ $? != 9 ] || echo $BERTH_LOCK_INDEX >>"$2""#;

/// Client processes that compete for one distributed lock, one per host.
#[derive(Debug)]
pub(crate) struct LockContenders {
    clients: ClientSupervisor,
    scratch: Scratch,
}

impl LockContenders {
    /// Starts a client that competes for the lock in each of the network namespaces in `hosts`.
    pub(crate) fn start(berth: &Berth, hosts: &[String], stores: &str) -> LockContenders {
        let scratch = Scratch::new();
        let files = ["held", "turns", "both"].map(|name| scratch.join(name).display().to_string());
        let logs: Vec<PathBuf> = hosts.iter().map(|host| scratch.join(host)).collect();
        let [held, acquisitions, overlaps] = &files;
        let args = [
            "lock",
            "/turns",
            "sh",
            "-c",
            LOCK_HOLDER_SCRIPT,
            held,
            acquisitions,
            overlaps,
        ];
        let commands = hosts.iter().map(|host| netns_exec_args(berth, host, stores, &args));
        LockContenders {
            clients: ClientSupervisor::start(commands.collect(), logs, Box::new(|_| {})),
            scratch,
        }
    }

    /// Sends a signal to a host's client, which may hold the lock.
    pub(crate) fn signal(&self, host: u8, signal: Signal) {
        self.clients.signal(host, signal);
    }

    /// Stops all clients and returns the number of lock acquisitions.
    pub(crate) fn finish(mut self) -> usize {
        self.clients.stop();
        let read = |name: &str| std::fs::read_to_string(self.scratch.join(name)).unwrap_or_default();
        let overlaps = read("both");
        assert!(
            overlaps.is_empty(),
            "these lock holders overlapped with another:\n{overlaps}"
        );
        let acquisitions: Vec<u64> = read("turns").lines().map(|line| line.parse().unwrap()).collect();
        assert!(acquisitions.is_sorted_by(|one, next| one < next), "{acquisitions:?}");
        acquisitions.len()
    }
}
