//! Relays for TCP and UDP: accepting clients within the limit of open files, and passing their bytes on. The engine relays
//! published ports to a fixed address with it; an ambassador chooses an instance of a service for each client.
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
pub use tcp::{accept_streams, prepare_stream, relay_bidirectional};
pub use udp::{DatagramService, connect_datagrams, relay_datagrams};

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

async fn back_off(error: &io::Error) {
    tracing::debug!(%error, "a socket of a relay failed");
    tokio::time::sleep(ERROR_BACKOFF).await;
}
