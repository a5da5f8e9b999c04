//! Keep-alive connection pool for busy clients. Without it, each request leaves a port in `TIME_WAIT` for a
//! minute, and a host has only about 28,000 ephemeral ports.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;

use crate::transport::Body;

/// How long an idle connection stays in the pool by default. Well below any server's idle timeout, because a
/// request sent just as the server closes the connection has an unknown outcome.
pub(crate) const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum idle connections. Further ones are closed after use.
const MAX_IDLE_CONNECTIONS: usize = 64;

/// Idle connections to one endpoint, most recently used last.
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

    /// Takes a usable idle connection; `None` if a new one is needed.
    pub(crate) async fn take(&self) -> Option<SendRequest<Body>> {
        loop {
            let mut idle = self.pop()?;
            // Skip connections that are closed or no longer accept requests.
            if idle.connection.ready().await.is_ok() {
                return Some(idle.connection);
            }
        }
    }

    /// Returns a connection to the pool after its response has been fully read.
    pub(crate) fn put(&self, connection: SendRequest<Body>) {
        let mut connections = self.connections();
        if connections.len() < MAX_IDLE_CONNECTIONS && !connection.is_closed() {
            connections.push(IdleConnection {
                connection,
                since: Instant::now(),
            });
        }
    }

    /// Closes all idle connections. If one connection has failed, the others may be dead too, and each would
    /// make another request time out.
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
