//! TCP and UDP relays that stay within the open file limit. The engine uses them to forward published ports
//! to a fixed address; an ambassador (a local proxy for a service) picks a service instance for each client.
#![forbid(unsafe_code)]

mod clients;
mod port;
mod slots;
mod tcp;
mod udp;

use std::io;
use std::time::Duration;

pub use port::Port;
pub use slots::{RelaySlots, SlotPool};
pub use tcp::{accept_streams, relay_bidirectional, set_nodelay_and_keepalive};
pub use udp::{DatagramService, connect_upstream_udp, relay_datagrams};

/// Delay after a socket error, so that a persistent error does not cause a busy loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

async fn back_off(error: &io::Error) {
    tracing::debug!(%error, "relay socket error");
    tokio::time::sleep(ERROR_BACKOFF).await;
}
