//! Relays for TCP and UDP: accepting clients within the limit of open files, and passing their bytes on. The engine relays
//! published ports to a fixed address with it; an ambassador chooses an instance of a service for each client.
#![forbid(unsafe_code)]

mod clients;
mod datagrams;
mod places;
mod port;
mod streams;

use std::io;
use std::time::Duration;

pub use datagrams::{DatagramService, connect_datagrams, relay_datagrams};
pub use places::{Places, RelayPlaces};
pub use port::Port;
pub use streams::{accept_streams, pass_on, prepare_stream};

/// The pause after a socket has failed, so that a lasting failure does not take all of a processor.
const PAUSE: Duration = Duration::from_millis(100);

async fn pause(error: &io::Error) {
    tracing::debug!(%error, "a socket of a relay failed");
    tokio::time::sleep(PAUSE).await;
}
