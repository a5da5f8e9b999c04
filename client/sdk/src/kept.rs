//! Connections that stay open between requests, for a client that sends many: a new one for each leaves its port waiting for a
//! minute, and a host has some 28,000 ports.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;

use crate::transport::Body;

/// Longest rest of a connection to any server. Servers close those that rest for much longer, and a request that crosses such an
/// end on its way would have an unknown fate.
pub(crate) const LONGEST_REST: Duration = Duration::from_secs(2);

/// Connections that rest at a time; further ones are closed after their request.
const MOST: usize = 64;

/// The connections of one endpoint that rest, the last used one last.
#[derive(Debug, Clone)]
pub(crate) struct KeptConnections {
    resting: Arc<Mutex<Vec<Resting>>>,
    longest_rest: Duration,
}

#[derive(Debug)]
struct Resting {
    connection: SendRequest<Body>,
    since: Instant,
}

impl KeptConnections {
    pub(crate) fn new(longest_rest: Duration) -> Self {
        Self {
            resting: Arc::default(),
            longest_rest,
        }
    }

    /// A connection that takes a request; none if there has to be a new one.
    pub(crate) async fn take(&self) -> Option<SendRequest<Body>> {
        loop {
            let mut resting = self.pop()?;
            // It has ended, or its server wants no more requests on it.
            if resting.connection.ready().await.is_ok() {
                return Some(resting.connection);
            }
        }
    }

    /// Lets a connection rest whose answer has been read whole.
    pub(crate) fn keep(&self, connection: SendRequest<Body>) {
        let mut all = self.all();
        if all.len() < MOST && !connection.is_closed() {
            all.push(Resting {
                connection,
                since: Instant::now(),
            });
        }
    }

    /// Closes all that rest: after one has failed, each of the others would cost a request its time.
    pub(crate) fn clear(&self) {
        self.all().clear();
    }

    fn all(&self) -> MutexGuard<'_, Vec<Resting>> {
        self.resting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pop(&self) -> Option<Resting> {
        let mut all = self.all();
        all.retain(|resting| resting.since.elapsed() < self.longest_rest);
        all.pop()
    }
}
