//! When an interface carries packets. The kernel brings one up in two steps: what the caller asked for is done at once, and a
//! worker of its own connects the queue, or lets the bridge forward, a moment later. What is sent in between is lost, and TCP
//! and ARP try again only after a second.

use std::thread;
use std::time::{Duration, Instant};

use super::route;
use super::socket::Socket;

/// The worker takes microseconds. Without a cable, or behind a bridge that looks for loops first, no waiting helps.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(100);
const INITIAL_BACKOFF: Duration = Duration::from_micros(50);

/// Waits until these interfaces of one namespace carry packets; kernels since 6.8 see to it when they are asked. One that does
/// not in time, or is gone, is no error: packets are repeated.
pub(super) fn wait_for(socket: &mut Socket, interfaces: &[u32]) {
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    for &index in interfaces {
        let mut backoff = INITIAL_BACKOFF;
        while matches!(route::is_operational(socket, index), Ok(false)) && Instant::now() < deadline {
            thread::sleep(backoff);
            backoff *= 2;
        }
    }
}
