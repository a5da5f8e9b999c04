//! Whether the logs of members can grow, as they tell each other: in the two highest bits of the number of a ping, which is a
//! time in microseconds and never so large. Members of early versions have none of them set, and echo them.

use std::sync::atomic::{AtomicU8, Ordering};

/// Where the two bits are.
const SHIFT: u32 = 62;

/// What a log has room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LogRoom {
    /// For everything.
    Left = 0,
    /// The disk is full: only for what keeps alive or removes what is there.
    Upkeep = 1,
    /// For nothing more.
    Nothing = 2,
    /// That member has not told yet.
    Unknown = 3,
}

/// The same, shared.
#[derive(Debug)]
pub(crate) struct SharedRoom(AtomicU8);

impl Default for SharedRoom {
    fn default() -> SharedRoom {
        SharedRoom(AtomicU8::new(LogRoom::Unknown as u8))
    }
}

impl SharedRoom {
    pub(crate) fn set(&self, room: LogRoom) {
        self.0.store(room as u8, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> LogRoom {
        LogRoom::of(self.0.load(Ordering::Relaxed))
    }
}

impl LogRoom {
    fn of(bits: u8) -> LogRoom {
        match bits {
            0 => LogRoom::Left,
            1 => LogRoom::Upkeep,
            2 => LogRoom::Nothing,
            _ => LogRoom::Unknown,
        }
    }

    /// The number of a ping that was sent at this time and tells this.
    pub(super) fn mark(self, micros: u64) -> u64 {
        time(micros) | u64::from(self as u8) << SHIFT
    }

    /// What the payload of a ping tells.
    pub(super) fn told(payload: &[u8]) -> LogRoom {
        LogRoom::of(payload.first().map_or(LogRoom::Unknown as u8, |byte| byte >> 6))
    }
}

/// The time in the number of a ping.
pub(super) fn time(number: u64) -> u64 {
    number & ((1 << SHIFT) - 1)
}

#[cfg(test)]
mod tests {
    use super::{LogRoom, SharedRoom, time};

    #[test]
    fn a_ping_tells_of_room_beside_its_time() {
        for room in [LogRoom::Left, LogRoom::Upkeep, LogRoom::Nothing, LogRoom::Unknown] {
            let number = room.mark(1_234_567);
            assert_eq!(
                (time(number), LogRoom::told(&number.to_be_bytes())),
                (1_234_567, room)
            );
        }
        // As members of early versions say it.
        assert_eq!(LogRoom::told(&1_234_567_u64.to_be_bytes()), LogRoom::Left);
        assert_eq!(SharedRoom::default().get(), LogRoom::Unknown);
    }
}
