//! The identity with which a host reads and writes the store.

use berth_wire::ids::HostId;

use super::{State, TransactionBuilder};

/// Identifies a host's agent, which carries out the scheduler's decisions on that host.
#[derive(Debug, Clone, Copy)]
pub struct Agent<'a> {
    /// The id of the host that this agent runs on.
    pub host: &'a HostId,
    /// The value of the host's liveness lease key, which identifies this run of the daemon.
    pub lease: &'a str,
}

impl Agent<'_> {
    /// Whether the cached cluster state shows this daemon's lease, and therefore also every write made before
    /// that lease was acquired.
    #[must_use]
    pub fn sees_own_lease(&self, state: &State) -> bool {
        state.leases.get(self.host).is_some_and(|lease| lease == self.lease) && state.hosts.contains_key(self.host)
    }

    pub(crate) fn new_transaction(&self) -> TransactionBuilder {
        let mut writes = TransactionBuilder::default();
        writes.if_lease(self.host, self.lease);
        writes
    }
}
