//! Tracks inbound connections per peer. A peer whose process has exited has none.

use crate::peers::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Number of open inbound connections per peer. The listener limits the total.
#[derive(Debug, Default)]
pub(crate) struct InboundConnections(Mutex<BTreeMap<u64, usize>>);

/// Guard that counts one inbound connection until dropped.
pub(crate) struct InboundGuard<'a> {
    inbound: &'a InboundConnections,
    from: u64,
}

impl InboundConnections {
    /// Registers an inbound connection from a peer.
    pub(crate) fn register(&self, from: u64) -> InboundGuard<'_> {
        *locked(&self.0).entry(from).or_default() += 1;
        InboundGuard { inbound: self, from }
    }

    /// Whether the peer has an open inbound connection.
    pub(crate) fn is_connected(&self, member: u64) -> bool {
        locked(&self.0).contains_key(&member)
    }
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        let mut open = locked(&self.inbound.0);
        if let Some(count) = open.get_mut(&self.from) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.from);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::InboundConnections;

    #[test]
    fn peer_is_connected_until_last_connection_closes() {
        let inbound = InboundConnections::default();
        let (one, two) = (inbound.register(5), inbound.register(5));
        drop(one);
        assert!(inbound.is_connected(5) && !inbound.is_connected(6));
        drop(two);
        assert!(!inbound.is_connected(5));
    }
}
