//! An access port: terminates TLS, identifies a person by a pinned certificate, and proxies the connection to an API
//! for as long as the grant lasts. It opens no file and starts no thread, so that the front can run it.
#![forbid(unsafe_code)]

mod connection;
mod rejection;
pub mod routes;
mod tls;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use berth_access::Connecting;
use berth_tls::UnauthenticatedConnections;
use berth_wire::access::{ClientInfo, Person};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;

use connection::Server;

/// A port's connections with a grant, and separately those in their handshake. Further ones with a grant get a 503;
/// of the others, the oldest is closed.
pub const MAX_CONNECTIONS: usize = 1_024;
/// The request header in which the Docker port names its client to the cluster socket, as a JSON [`ClientInfo`]. That
/// socket limits a grant to its projects by it. Any other client of it is root.
pub const CLIENT_HEADER: &str = "berth-client";
/// Delay after a failed `accept`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The certificate that a port presents, and the people that it admits right now.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The server's private key and certificate.
    pub server_pem: String,
    /// The holders of valid grants, by their fingerprints.
    pub people: BTreeMap<String, Person>,
    /// When the last confirmation by a quorum runs out. The front does not learn it.
    #[serde(skip)]
    pub deadline: Option<Instant>,
}

impl Admission {
    /// Whether the person has a grant that is still confirmed, even if this process has stalled.
    #[must_use]
    pub fn confirms(&self, person: &Person) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() < deadline)
            && self.people.values().any(|admitted| admitted == person)
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Admission").field(&self.people).finish_non_exhaustive()
    }
}

/// A bound access port.
#[derive(Debug, Clone)]
pub struct AccessPort {
    /// A non-blocking listener.
    pub listener: Arc<std::net::TcpListener>,
    /// Dropping the sender closes the port and its connections.
    pub admission: watch::Receiver<Admission>,
}

impl AccessPort {
    /// Proxies each admitted client to what `connect` opens, until the port is closed. `protocols` are for ALPN.
    /// With `h2`, it is the keys port, whose errors have etcd's formats.
    pub async fn serve(
        self,
        protocols: &[&str],
        connect: impl Fn(ClientInfo) -> Connecting<'static> + Send + Sync + 'static,
    ) {
        let server = Arc::new(Server {
            admission: self.admission.clone(),
            connect: Box::new(connect),
            serves_keys: protocols.contains(&"h2"),
            open_sessions: Mutex::default(),
        });
        if let Err(error) = self.accept(protocols, server).await {
            tracing::error!(%error, "cannot serve an access port");
        }
    }

    /// Accepts connections until the sender of the admission is dropped. A new server certificate applies to later
    /// connections only.
    async fn accept(mut self, protocols: &[&str], server: Arc<Server>) -> io::Result<()> {
        let listener = TcpListener::from_std(self.listener.try_clone()?)?;
        let mut unidentified = UnauthenticatedConnections::new(MAX_CONNECTIONS / 2, MAX_CONNECTIONS);
        let mut pem = self.admission.borrow_and_update().server_pem.clone();
        let mut config = tls::server_config(&pem, protocols)?;

        loop {
            let accepted = tokio::select! {
                biased;
                changed = self.admission.changed() => {
                    let Ok(()) = changed else { return Ok(()) };
                    if pem != self.admission.borrow().server_pem {
                        pem.clone_from(&self.admission.borrow().server_pem);
                        config = tls::server_config(&pem, protocols)?;
                    }
                    continue;
                }
                accepted = listener.accept() => accepted,
            };

            match accepted {
                Ok((socket, client)) => {
                    let server = Arc::clone(&server);
                    let config = Arc::clone(&config);
                    let probation = unidentified.admit(client.ip());
                    berth_futures::spawn(async move {
                        if let Err(error) = server.serve(socket, config, probation).await {
                            tracing::debug!(%client, %error, "a connection to an access port ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection at an access port");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}
