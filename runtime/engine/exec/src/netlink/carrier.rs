//! Waits for interfaces to become operational. Setting a link up returns at once, but a kernel worker
//! activates its queue, or bridge forwarding, a moment later. Packets sent in between are lost, and TCP and
//! ARP retry only after a second.

use std::thread;
use std::time::{Duration, Instant};

use super::route;
use super::socket::Socket;

/// How long to wait for an interface to become operational, which normally takes microseconds. With no
/// carrier, or on a bridge running STP, waiting longer would not help.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(100);
const INITIAL_BACKOFF: Duration = Duration::from_micros(50);

/// Polls until these interfaces are operational; since Linux 6.8, querying a link also applies its pending
/// state change. A timeout or missing interface is ignored, since lost packets are retransmitted.
pub(super) fn wait_until_operational(socket: &mut Socket, interfaces: &[u32]) {
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    for &index in interfaces {
        let mut backoff = INITIAL_BACKOFF;
        while matches!(route::is_operational(socket, index), Ok(false)) && Instant::now() < deadline {
            thread::sleep(backoff);
            backoff *= 2;
        }
    }
}
