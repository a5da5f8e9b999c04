//! Time zones. Their rules are compiled in, so a host's own zone and its `tzdata` do not matter.
//!
//! An *instant* is a Unix minute. A *local time* is what a clock in the zone shows, in minutes since it showed 1970.

use berth_wire::clock::MINUTE_FORMAT;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

use super::MINUTES_PER_DAY;

const SECONDS_PER_MINUTE: i64 = 60;

/// A zone of the IANA database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    rules: TimeZone,
}

/// When the clocks of a zone show a local time.
#[derive(Debug, Clone, Copy)]
pub(super) enum Occurrence {
    Once(u64),
    /// The clocks are set back in between.
    Twice {
        first: u64,
        second: u64,
    },
    /// The clocks jump over it, at this instant.
    Skipped(u64),
}

impl Zone {
    pub(crate) fn utc() -> Self {
        Self { rules: TimeZone::UTC }
    }

    /// Finds a zone by its name, ignoring case.
    pub(super) fn named(name: &str) -> Option<Self> {
        let rules = TimeZoneDatabase::bundled().get(name).ok()?;
        // jiff also knows `Etc/Unknown`, which the database does not have.
        (!rules.is_unknown()).then_some(Self { rules })
    }

    /// Its name in the database.
    #[must_use]
    pub fn name(&self) -> &str {
        self.rules.iana_name().unwrap_or_default()
    }

    /// An instant as in `2027-03-28 03:00 CEST`.
    pub(crate) fn render(&self, instant: u64) -> String {
        let time = timestamp(instant).unwrap_or_default();
        let local = self.rules.to_datetime(time).strftime(MINUTE_FORMAT);
        format!("{local} {}", self.rules.to_offset_info(time).abbreviation())
    }

    pub(super) fn local_time(&self, instant: u64) -> u64 {
        instant.saturating_add_signed(self.offset_at(instant))
    }

    /// A local time that the clocks do not fall below after `instant`, even if they are about to be set back.
    pub(super) fn lowest_local_time_from(&self, instant: u64) -> u64 {
        let tomorrow = self.offset_at(instant.saturating_add(MINUTES_PER_DAY));
        instant.saturating_add_signed(self.offset_at(instant).min(tomorrow))
    }

    pub(super) fn find(&self, local: u64) -> Occurrence {
        // An offset is less than a day, and no zone changes its clocks twice within two days.
        let around = [
            local.saturating_sub(MINUTES_PER_DAY),
            local.saturating_add(MINUTES_PER_DAY),
        ];
        let [by_old_offset, by_new_offset] = around.map(|day| local.saturating_add_signed(-self.offset_at(day)));

        match [by_old_offset, by_new_offset].map(|instant| self.local_time(instant) == local) {
            [true, true] if by_old_offset != by_new_offset => Occurrence::Twice {
                first: by_old_offset,
                second: by_new_offset,
            },
            [true, _] => Occurrence::Once(by_old_offset),
            [false, true] => Occurrence::Once(by_new_offset),
            [false, false] => {
                let jump = (by_new_offset..by_old_offset).find(|instant| self.local_time(*instant) > local);
                Occurrence::Skipped(jump.unwrap_or(by_old_offset))
            }
        }
    }

    /// How many minutes the clocks are ahead of UTC.
    fn offset_at(&self, instant: u64) -> i64 {
        let offset = timestamp(instant).map_or(Offset::UTC, |time| self.rules.to_offset(time));
        i64::from(offset.seconds()) / SECONDS_PER_MINUTE
    }
}

/// The date and hour of a local time; `None` beyond the year 9999.
pub(super) fn calendar_time(local: u64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(timestamp(local)?))
}

fn timestamp(instant: u64) -> Option<Timestamp> {
    Timestamp::from_second(i64::try_from(instant).ok()?.checked_mul(SECONDS_PER_MINUTE)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_zones_of_the_database_are_found() {
        for name in TimeZoneDatabase::bundled().available() {
            let zone = Zone::named(&name.as_str().to_lowercase()).unwrap();
            assert_eq!(zone.name(), name.as_str());
        }

        assert_eq!(Zone::named("Etc/Unknown"), None);
        assert_eq!(Zone::utc().render(90), "1970-01-01 01:30 UTC");
    }
}
