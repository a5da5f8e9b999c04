//! Prepares a host of a large cluster for the moments in which all others turn to the members at once
//! (`docs/adr/0059-an-overload-ends-with-its-cause.md`).

use std::fs::{self, File};

use super::JoinedHost;
use crate::error::ClusterError;
use crate::state::MAX_HOSTS_OF_SMALL_CLUSTER;

/// The niceness of this process's session, by which the kernel shares the processors outside of cgroups.
const SESSION_NICENESS_FILE: &str = "/proc/self/autogroup";
/// This gives nine times the share of another session.
const MEMBER_NICENESS: &str = "-10";
const USUAL_NICENESS: &str = "0";

/// What this host has done about its cluster's size.
#[derive(Debug, Default)]
pub(super) struct Crowd {
    has_priority: bool,
}

impl Crowd {
    /// Follows the number of hosts in the view, and this host's role.
    pub(super) fn follow(&mut self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let view = joined.store.snapshot();
        let count = view.hosts.len();
        if view.is_synced {
            joined.transport.set_hosts(count);
        }
        self.set_priority(joined.transport.is_large() && joined.identity.local_config().is_member);

        // After a power cut of all hosts, none has a view that would tell it to go gently.
        let dir = &joined.identity.dir;
        if view.is_synced && is_worth_saving(count, dir.read_host_count()) {
            dir.write_host_count(count)?;
        }
        Ok(())
    }

    /// Lets Raft and the leases go before the machine's other programs. A terminal's session has the user's too.
    fn set_priority(&mut self, is_wanted: bool) {
        if std::mem::replace(&mut self.has_priority, is_wanted) == is_wanted || File::open("/dev/tty").is_ok() {
            return;
        }

        let niceness = if is_wanted { MEMBER_NICENESS } else { USUAL_NICENESS };
        if let Err(error) = fs::write(SESSION_NICENESS_FILE, niceness) {
            tracing::debug!(%error, "cannot change this process's share of the processors");
        }
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.set_priority(false);
    }
}

/// Not for each join, and never in a cluster that has always been small.
fn is_worth_saving(count: usize, saved: usize) -> bool {
    let step = |count: usize| count.saturating_sub(1) / MAX_HOSTS_OF_SMALL_CLUSTER as usize;
    step(count) != step(saved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_saved_in_steps_from_the_first_large_size_on() {
        let (mut saved, mut writes) = (0, Vec::new());
        for count in (1..=100).chain([15, 3]) {
            if is_worth_saving(count, saved) {
                saved = count;
                writes.push(count);
            }
        }
        assert_eq!(writes, [21, 41, 61, 81, 15]);
    }
}
