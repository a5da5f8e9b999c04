//! Whether the logs of members can grow, as they tell each other: in the two highest bits of the number of a ping, which is a
//! time in microseconds and never so large. Members of early versions have none of them set, and echo them.

use std::sync::atomic::{AtomicU8, Ordering};

/// Where the two bits are.
const SHIFT: u32 = 62;

/// What a log has room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LogSpace {
    /// For everything.
    Available = 0,
    /// The disk is full: only for what keeps alive or removes what is there.
    ReserveOnly = 1,
    /// For nothing more.
    Full = 2,
    /// That member has not told yet.
    Unknown = 3,
}

/// The same, shared.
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

    /// The number of a ping that was sent at this time and tells this.
    pub(super) fn to_ping(self, micros: u64) -> u64 {
        ping_timestamp(micros) | u64::from(self as u8) << SHIFT
    }

    /// What the payload of a ping tells.
    pub(super) fn from_ping(payload: &[u8]) -> LogSpace {
        LogSpace::from_bits(payload.first().map_or(LogSpace::Unknown as u8, |byte| byte >> 6))
    }
}

/// The time in the number of a ping.
pub(super) fn ping_timestamp(number: u64) -> u64 {
    number & ((1 << SHIFT) - 1)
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
        // As members of early versions say it.
        assert_eq!(
            LogSpace::from_ping(&1_234_567_u64.to_be_bytes()),
            LogSpace::Available
        );
        assert_eq!(AtomicLogSpace::default().get(), LogSpace::Unknown);
    }
}
