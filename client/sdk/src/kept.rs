//! Connections that stay open between requests, for a client that sends many: a new one for each leaves its port waiting for a
//! minute, and a host has some 28,000 ports.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hyper::client::conn::http1::SendRequest;

use crate::transport::Body;

/// Longest rest of a connection. Servers close those that rest for much longer, and a request that crosses such an end on its way
/// would have an unknown fate.
const LONGEST_REST: Duration = Duration::from_secs(2);

/// Connections that rest at a time; further ones are closed after their request.
const MOST: usize = 64;

/// The connections of one endpoint that rest, the last used one last.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeptConnections(Arc<Mutex<Vec<Resting>>>);

#[derive(Debug)]
struct Resting {
    connection: SendRequest<Body>,
    since: Instant,
}

impl KeptConnections {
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
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() < MOST && !connection.is_closed() {
            all.push(Resting {
                connection,
                since: Instant::now(),
            });
        }
    }

    fn pop(&self) -> Option<Resting> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|resting| resting.since.elapsed() < LONGEST_REST);
        all.pop()
    }
}
