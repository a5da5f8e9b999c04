//! WAL space status, exchanged in the top two bits of the ping payload. The payload is a microsecond
//! timestamp that never reaches those bits.

use std::sync::atomic::{AtomicU8, Ordering};

/// Bit offset of the status in the ping payload.
const STATUS_BIT_OFFSET: u32 = 62;

/// Which writes a member's WAL has space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LogSpace {
    /// The WAL has disk space for all kinds of writes.
    Available = 0,
    /// The disk is full: the WAL's remaining space is reserved for TTL renewals and deletes.
    ReserveOnly = 1,
    /// The WAL has no space for any write, not even TTL renewals or deletes.
    Full = 2,
    /// The member has not reported its WAL space yet.
    Unknown = 3,
}

/// A `LogSpace` that can be shared between threads.
#[derive(Debug)]
pub(crate) struct AtomicLogSpace(AtomicU8);

impl Default for AtomicLogSpace {
    fn default() -> AtomicLogSpace {
        AtomicLogSpace(AtomicU8::new(LogSpace::Unknown as u8))
    }
}

impl AtomicLogSpace {
    pub(crate) fn set(&self, space: LogSpace) {
        self.0.store(space as u8, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> LogSpace {
        LogSpace::from_bits(self.0.load(Ordering::Relaxed))
    }
}

impl LogSpace {
    fn from_bits(bits: u8) -> LogSpace {
        match bits {
            0 => LogSpace::Available,
            1 => LogSpace::ReserveOnly,
            2 => LogSpace::Full,
            _ => LogSpace::Unknown,
        }
    }

    /// Packs this status and a timestamp into a ping payload.
    pub(super) fn to_ping(self, micros: u64) -> u64 {
        ping_timestamp(micros) | u64::from(self as u8) << STATUS_BIT_OFFSET
    }

    /// Extracts the status from a ping payload.
    pub(super) fn from_ping(payload: &[u8]) -> LogSpace {
        LogSpace::from_bits(payload.first().map_or(LogSpace::Unknown as u8, |byte| byte >> 6))
    }
}

/// Extracts the timestamp from a ping payload.
pub(super) fn ping_timestamp(number: u64) -> u64 {
    number & ((1 << STATUS_BIT_OFFSET) - 1)
}

#[cfg(test)]
mod tests {
    use super::{AtomicLogSpace, LogSpace, ping_timestamp};

    #[test]
    fn ping_carries_log_space_and_timestamp() {
        for space in [
            LogSpace::Available,
            LogSpace::ReserveOnly,
            LogSpace::Full,
            LogSpace::Unknown,
        ] {
            let number = space.to_ping(1_234_567);
            assert_eq!(
                (ping_timestamp(number), LogSpace::from_ping(&number.to_be_bytes())),
                (1_234_567, space)
            );
        }
        assert_eq!(AtomicLogSpace::default().get(), LogSpace::Unknown);
    }
}
