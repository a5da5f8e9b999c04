//! Connections that stay open between requests, for a client that sends many: a new one for each leaves its port waiting for a
//! minute, and a host has some 28,000 ports.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;

use crate::transport::Body;

/// Longest rest of a connection to any server. Servers close those that rest for much longer, and a request that crosses such an
/// end on its way would have an unknown fate.
pub(crate) const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Connections that rest at a time; further ones are closed after their request.
const MAX_IDLE_CONNECTIONS: usize = 64;

/// The connections of one endpoint that rest, the last used one last.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionPool {
    idle: Arc<Mutex<Vec<IdleConnection>>>,
    idle_timeout: Duration,
}

#[derive(Debug)]
struct IdleConnection {
    connection: SendRequest<Body>,
    since: Instant,
}

impl ConnectionPool {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self {
            idle: Arc::default(),
            idle_timeout,
        }
    }

    /// A connection that takes a request; none if there has to be a new one.
    pub(crate) async fn take(&self) -> Option<SendRequest<Body>> {
        loop {
            let mut idle = self.pop()?;
            // It has ended, or its server wants no more requests on it.
            if idle.connection.ready().await.is_ok() {
                return Some(idle.connection);
            }
        }
    }

    /// Lets a connection rest whose answer has been read whole.
    pub(crate) fn put(&self, connection: SendRequest<Body>) {
        let mut connections = self.connections();
        if connections.len() < MAX_IDLE_CONNECTIONS && !connection.is_closed() {
            connections.push(IdleConnection {
                connection,
                since: Instant::now(),
            });
        }
    }

    /// Closes all that rest: after one has failed, each of the others would cost a request its time.
    pub(crate) fn clear(&self) {
        self.connections().clear();
    }

    fn connections(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pop(&self) -> Option<IdleConnection> {
        let mut connections = self.connections();
        connections.retain(|idle| idle.since.elapsed() < self.idle_timeout);
        connections.pop()
    }
}
