//! Reaches containers from a machine outside the cluster: through ssh or a grant, and then through their own host.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use berth_sdk::{Attached, EngineClient};
use berth_wire::message;
use berth_wire::message::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::catalog::{Entry, Hidden};

/// Allows for a slow link, and for the router's search of the container. After it, the next instance is tried.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// As much as one frame of an ssh session carries.
const BUFFER_BYTES: usize = 64 << 10;

/// The far end of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ContainerPort {
    pub(super) id: String,
    pub(super) port: u16,
    /// Whether this machine may also reach its registered address, as with a published port.
    pub(super) is_routed: bool,
}

/// Why a tunnel did not open.
#[derive(Debug)]
pub(super) enum TunnelError {
    /// The container does not accept the connection.
    Instance(String),
    /// The grant does not allow tunnels, or has ended.
    Denied(String),
    /// Anything between here and that host has failed.
    Path(String),
}

/// The way from one listening port to the containers of a cluster.
#[derive(Debug)]
pub struct Tunnel {
    engine: EngineClient,
    print: fn(Message),
    /// What was printed last, unless a tunnel has opened since.
    reported: Mutex<String>,
}

impl ContainerPort {
    pub(super) fn of(entry: &Entry<'_>) -> Option<Self> {
        let endpoint = entry.endpoint;
        let is_offered = matches!(entry.verdict, Ok(_) | Err(Hidden::OutOfReach));
        let container = endpoint.container().filter(|_| is_offered)?;
        Some(Self {
            id: container.id.clone(),
            port: endpoint.port,
            is_routed: entry.verdict.is_ok(),
        })
    }
}

impl TunnelError {
    /// Whether another attempt would fail in the same way.
    pub(super) fn is_lasting(&self) -> bool {
        matches!(self, Self::Denied(_))
    }
}

impl Tunnel {
    /// `engine` is behind ssh or an access port. `print` shows a message to the user.
    #[must_use]
    pub fn new(engine: EngineClient, print: fn(Message)) -> Self {
        Self {
            engine,
            print,
            reported: Mutex::default(),
        }
    }

    pub(super) async fn open(&self, to: &ContainerPort) -> Result<Attached, TunnelError> {
        let timed_out = |_| TunnelError::Path(format!("{} did not respond", self.engine.endpoint()));
        let opened = timeout(OPEN_TIMEOUT, self.engine.tunnel(&to.id, to.port))
            .await
            .map_err(timed_out)?;
        let attached = opened.map_err(|error| match error.engine_status() {
            Some(409) => TunnelError::Instance(error.chain()),
            Some(403) => TunnelError::Denied(error.chain()),
            Some(_) | None => TunnelError::Path(error.chain()),
        })?;

        self.replace_reported("");
        Ok(attached)
    }

    /// Says why a client was not served, unless that was said last.
    pub(super) fn report(&self, service: &str, error: &TunnelError) {
        let (TunnelError::Instance(text) | TunnelError::Denied(text) | TunnelError::Path(text)) = error;
        let message = message!("no tunnel to {service}: {text}");
        if self.replace_reported(message.text()) {
            (self.print)(message);
        }
    }

    /// Remembers `message` as the last one printed. Returns whether it differs from the one before.
    fn replace_reported(&self, message: &str) -> bool {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *reported, message.to_owned()) != message
    }
}

/// Copies both ways until both have ended. `on_request` and `on_response` receive the byte counts.
pub(super) async fn relay(
    client: &mut TcpStream,
    mut service: Attached,
    mut on_request: impl FnMut(u64),
    mut on_response: impl FnMut(u64),
) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let mut to_service = service.take_input().ok_or(io::ErrorKind::NotConnected)?;

    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let length = from_client.read(&mut buffer).await?;
            // A service that reads no more may still have a response on its way.
            if length == 0
                || to_service.write_all(&buffer[..length]).await.is_err()
                || to_service.flush().await.is_err()
            {
                drop(to_service.shutdown().await);
                return Ok::<(), io::Error>(());
            }
            on_request(length as u64);
        }
    };

    let responses = async {
        while let Some(frame) = service.next().await? {
            to_client.write_all(&frame.payload).await?;
            on_response(frame.payload.len() as u64);
        }
        to_client.shutdown().await
    };

    tokio::try_join!(requests, responses).map(drop)
}

#[cfg(test)]
mod tests {
    use berth_sdk::Endpoint;
    use tokio::net::UnixStream;

    use super::*;

    /// An engine that responds to a tunnel with this status.
    fn engine_with(status: u16) -> EngineClient {
        EngineClient::new(Endpoint::behind_ssh("ssh://a")).with_connector(move || async move {
            let (near, mut far) = UnixStream::pair()?;
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(far.read_u8().await.unwrap());
                }
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 16\r\n\r\n{{\"message\":\"no\"}}");
                far.write_all(response.as_bytes()).await.unwrap();
            });
            Ok::<UnixStream, io::Error>(near)
        })
    }

    #[tokio::test]
    async fn a_failed_tunnel_is_explained() {
        let to = ContainerPort {
            id: "0123456789ab".to_owned(),
            port: 5432,
            is_routed: false,
        };
        for (status, is_lasting) in [(403, true), (404, false), (409, false)] {
            let tunnel = Tunnel::new(engine_with(status), |_| ());

            let error = tunnel.open(&to).await.unwrap_err();
            tunnel.report("db", &error);

            assert_eq!(error.is_lasting(), is_lasting, "{status}");
            assert_eq!(*tunnel.reported.lock().unwrap(), "no tunnel to db: no");
        }
    }
}
