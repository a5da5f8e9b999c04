//! Connections whose client has not proved who it is. At a limit the oldest one is closed, not the new one: a container shares the
//! address of its host, and must not lock that host out with connections that it merely holds.

use std::collections::VecDeque;
use std::net::IpAddr;

use tokio::sync::oneshot;

/// Those of one listener, oldest first.
#[derive(Debug)]
pub struct UnauthenticatedConnections {
    per_address: usize,
    total: usize,
    open: VecDeque<(IpAddr, oneshot::Sender<()>)>,
}

/// Counts a connection as unidentified until it is dropped.
#[derive(Debug)]
pub struct PendingAuth(oneshot::Receiver<()>);

impl UnauthenticatedConnections {
    /// With the limits for one address, and for all.
    #[must_use]
    pub fn new(per_address: usize, total: usize) -> Self {
        Self {
            per_address,
            total,
            open: VecDeque::new(),
        }
    }

    /// Adds a new connection.
    pub fn admit(&mut self, address: IpAddr) -> PendingAuth {
        self.open.retain(|(_, sender)| !sender.is_closed());
        let same_address = self
            .open
            .iter()
            .enumerate()
            .filter(|(_, (other, _))| *other == address);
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
    /// Does the work that identifies the client. None if the connection has to make room first.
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
