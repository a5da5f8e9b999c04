//! The alarm with which a host tells all others that the peer which it watches has stopped replying
//! (`docs/adr/0059-an-overload-ends-with-its-cause.md`).
//!
//! It is a ping whose size names that peer, so it needs neither the store nor a connection. It only makes the others
//! ping the peer at once. A false one costs each of them a ping.

use std::time::Duration;

use berth_wire::network::MAX_HOST_NUMBER;

/// An alarm has this size plus the peer's number, which lies between the small pings and the full-size ones.
const BASE_BYTES: u32 = 256;

/// Between two alarms of one host. A further dead peer is noticed by its lease meanwhile.
pub(super) const MIN_GAP: Duration = Duration::from_secs(10);
/// A host with more overdue peers raises none: it is probably cut off or overloaded itself.
pub(super) const MAX_OVERDUE_PEERS: usize = 10;

/// The size of the alarm about a peer.
pub(super) fn size_for(peer: u8) -> u32 {
    BASE_BYTES + u32::from(peer)
}

/// The peer that a ping of this size is an alarm about.
pub(super) fn subject_of(size: u32) -> Option<u8> {
    let peer = u8::try_from(size.checked_sub(BASE_BYTES)?).ok()?;
    (1..=MAX_HOST_NUMBER).contains(&peer).then_some(peer)
}
