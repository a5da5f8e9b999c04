//! The wall clock. Times are nanoseconds since 1970 in an `i64`, good until 2262.

use std::time::{SystemTime, UNIX_EPOCH};

pub use berth_wire::clock::*;

/// The current time.
#[must_use]
pub fn now() -> i64 {
    unix_nanos(SystemTime::now())
}

/// Converts a `SystemTime` to Unix nanoseconds, saturating.
#[must_use]
pub fn unix_nanos(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |nanos| -nanos),
    }
}
