//! Limits unauthenticated connections. At a limit the oldest is closed rather than the new one: a container
//! shares its host's address and must not lock the host out by holding connections open.

use std::collections::VecDeque;
use std::net::IpAddr;

use tokio::sync::oneshot;

/// A listener's unauthenticated connections, oldest first.
#[derive(Debug)]
pub struct UnauthenticatedConnections {
    per_address: usize,
    total: usize,
    open: VecDeque<(IpAddr, oneshot::Sender<()>)>,
}

/// Counts a connection as unauthenticated until dropped.
#[derive(Debug)]
pub struct PendingAuth(oneshot::Receiver<()>);

impl UnauthenticatedConnections {
    /// Creates a tracker with a per-address limit and a total limit.
    #[must_use]
    pub fn new(per_address: usize, total: usize) -> Self {
        Self {
            per_address,
            total,
            open: VecDeque::new(),
        }
    }

    /// Tracks a new unauthenticated connection. If a limit is reached, the oldest connection counted against
    /// that limit is closed.
    pub fn admit(&mut self, address: IpAddr) -> PendingAuth {
        self.open.retain(|(_, sender)| !sender.is_closed());
        let same_address = self.open.iter().enumerate().filter(|(_, (other, _))| *other == address);
        if let Some((oldest, _)) = same_address.rev().nth(self.per_address - 1) {
            self.open.remove(oldest);
        } else if self.open.len() >= self.total {
            self.open.pop_front();
        }
        let (sender, receiver) = oneshot::channel();
        self.open.push_back((address, sender));
        PendingAuth(receiver)
    }
}

impl PendingAuth {
    /// Runs the client's authentication. Returns `None` if the connection is evicted first.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.0 => None,
            done = work => Some(done),
        }
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn oldest_connection_is_evicted_at_either_limit() {
        let mut open = super::UnauthenticatedConnections::new(2, 4);
        let mut kept = Vec::new();
        for pending in [1, 2, 3, 3, 3, 4].map(|host| open.admit([192, 0, 2, host].into())) {
            kept.push(pending.run(async {}).await.is_some());
        }
        assert_eq!(kept, [false, true, false, true, true, true]);
    }
}
