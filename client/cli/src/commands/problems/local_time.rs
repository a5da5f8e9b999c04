//! Times in the reader's zone.

use berth_wire::clock::{MINUTE_FORMAT, at_second};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::plumbing::clock::now_unix_seconds;

/// The reader's time zone and the present. All times are Unix seconds.
#[derive(Debug)]
pub(crate) struct LocalClock {
    zone: TimeZone,
    now: i64,
}

impl LocalClock {
    /// Uses `TZ`, or else the system's zone. As in the C library, a zone that cannot be read is UTC.
    pub(crate) fn of_reader() -> Self {
        Self {
            zone: TimeZone::try_system().unwrap_or(TimeZone::UTC),
            now: now_unix_seconds(),
        }
    }

    #[cfg(test)]
    pub(crate) fn utc(now: i64) -> Self {
        Self {
            zone: TimeZone::UTC,
            now,
        }
    }

    /// `03:12` today, `yesterday 03:12`, or else as [`Self::dated`].
    pub(crate) fn recent(&self, time: i64) -> String {
        let (local, today) = (self.local(time), self.local(self.now).date());
        if local.date() == today {
            local.strftime("%H:%M").to_string()
        } else if local.date().tomorrow().is_ok_and(|day| day == today) {
            local.strftime("yesterday %H:%M").to_string()
        } else {
            self.dated(time)
        }
    }

    pub(crate) fn is_today(&self, time: i64) -> bool {
        self.local(time).date() == self.local(self.now).date()
    }

    /// `2027-01-04 03:12`.
    pub(crate) fn dated(&self, time: i64) -> String {
        self.local(time).strftime(MINUTE_FORMAT).to_string()
    }

    fn local(&self, time: i64) -> DateTime {
        self.zone.to_datetime(at_second(time))
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn days_and_summer_time_are_the_readers() {
        let seconds = |time: &str| time.parse::<Timestamp>().unwrap().as_second();
        for zone in [
            TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3"),
            TimeZone::get("Europe/Berlin"),
        ] {
            let clock = LocalClock {
                zone: zone.unwrap(),
                now: seconds("2027-03-28T12:00Z"),
            };

            for (time, expected) in [
                ("2027-03-28T01:30Z", "03:30"),
                ("2027-03-27T23:30Z", "00:30"),
                ("2027-03-27T22:30Z", "yesterday 23:30"),
                ("2027-03-26T22:30Z", "2027-03-26 23:30"),
            ] {
                assert_eq!(clock.recent(seconds(time)), expected);
            }
        }
        assert_eq!(LocalClock::utc(0).dated(i64::MAX), "1970-01-01 00:00");
    }
}
