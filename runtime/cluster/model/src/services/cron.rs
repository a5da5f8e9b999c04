//! Schedules as in crontab(5): five fields or a name such as `@daily`, in UTC unless `CRON_TZ=ZONE` precedes them.

mod zone;

pub use zone::Zone;
use zone::{Occurrence, calendar_time};

/// Begins a schedule that has a time zone.
pub(crate) const ZONE_PREFIX: &str = "CRON_TZ=";
const NAMED_SCHEDULES: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

const MINUTES_PER_HOUR: u64 = 60;
const MINUTES_PER_DAY: u64 = 24 * MINUTES_PER_HOUR;
/// February 29 falls on each day of the week within 40 years. A schedule that does not fire by then never does.
const MAX_DAYS_AHEAD: u64 = 40 * 366;

const MINUTE: Field = Field::new("minute", 0, 59, "");
const HOUR: Field = Field::new("hour", 0, 23, "");
const DAY: Field = Field::new("day of month", 1, 31, "");
const MONTH: Field = Field::new("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec");
const WEEKDAY: Field = Field::new("day of week", 0, 7, "sun mon tue wed thu fri sat sun");

/// When a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    minutes: Values,
    hours: Values,
    days: Values,
    months: Values,
    weekdays: Values,
    /// Neither day field starts with `*`, so a day needs to match only one of them.
    is_either_day: bool,
    zone: Zone,
}

/// The zone of a schedule, and the rest of its text.
fn split_zone(text: &str) -> Result<(Zone, &str), String> {
    let Some(text) = text.strip_prefix(ZONE_PREFIX) else {
        return Ok((Zone::utc(), text));
    };
    let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let zone =
        Zone::named(name).ok_or_else(|| format!("time zone: expected one such as Europe/Berlin, not {name:?}"))?;
    Ok((zone, rest.trim_start()))
}

/// The five fields that a name stands for. Any other text stays as it is.
fn expand_name(text: &str) -> Result<&str, String> {
    if !text.starts_with('@') {
        return Ok(text);
    }
    let named = NAMED_SCHEDULES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    let (_, fields) = named.ok_or("expected @hourly, @daily, @weekly, @monthly or @yearly")?;
    Ok(fields)
}

impl Schedule {
    /// Parses a schedule such as `*/15 8-18 * * mon-fri` or `CRON_TZ=Europe/Berlin @daily`.
    ///
    /// # Errors
    /// What is wrong, starting with the field's name if it is one field.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (zone, times) = split_zone(text.trim())?;
        let fields: Vec<&str> = expand_name(times)?.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields[..] else {
            return Err("expected five fields: minute, hour, day of month, month and day of week".to_owned());
        };
        let schedule = Self {
            minutes: MINUTE.parse(minute)?,
            hours: HOUR.parse(hour)?,
            days: DAY.parse(day)?,
            months: MONTH.parse(month)?,
            weekdays: WEEKDAY.parse(weekday)?,
            is_either_day: !day.starts_with('*') && !weekday.starts_with('*'),
            zone,
        };
        schedule.next_after(0).ok_or("it never fires")?;
        Ok(schedule)
    }

    /// The zone of its times.
    #[must_use]
    pub fn zone(&self) -> &Zone {
        &self.zone
    }

    /// The first Unix minute after `minute` in which the schedule fires. A time that the clocks skip fires right after
    /// the change, and one that they repeat fires the first time. As in cron(8), a schedule for all hours keeps its
    /// rhythm instead.
    #[must_use]
    pub fn next_after(&self, minute: u64) -> Option<u64> {
        let keeps_rhythm = self.hours.ascending().count() > HOUR.max;
        let mut local = self.zone.lowest_local_time_from(minute);
        // A local time that has passed may come again, and do so before the next one.
        let mut repetition = None;
        loop {
            local = self.next_local_time_after(local)?;
            let instant = match self.zone.find(local) {
                Occurrence::Skipped(_) if keeps_rhythm => continue,
                Occurrence::Once(instant) | Occurrence::Skipped(instant) => instant,
                Occurrence::Twice { first, second } => {
                    repetition = repetition.or(Some(second).filter(|second| keeps_rhythm && *second > minute));
                    first
                }
            };
            if instant > minute {
                return Some(repetition.unwrap_or(instant).min(instant));
            }
        }
    }

    fn next_local_time_after(&self, minute: u64) -> Option<u64> {
        let today = minute / MINUTES_PER_DAY;
        let mut days = (today..=today + MAX_DAYS_AHEAD).filter(|day| self.fires_on(*day));
        days.find_map(|day| {
            let midnight = day.checked_mul(MINUTES_PER_DAY)?;
            let mut times = self.times_of_day().filter_map(|time| midnight.checked_add(time));
            times.find(|time| *time > minute)
        })
    }

    /// In minutes since midnight, ascending.
    fn times_of_day(&self) -> impl Iterator<Item = u64> {
        let minutes = self.minutes;
        self.hours
            .ascending()
            .flat_map(move |hour| minutes.ascending().map(move |minute| hour * MINUTES_PER_HOUR + minute))
    }

    fn fires_on(&self, unix_day: u64) -> bool {
        let Some(date) = calendar_time(unix_day.saturating_mul(MINUTES_PER_DAY)) else {
            return false;
        };
        let numbers = [date.month(), date.day(), date.weekday().to_sunday_zero_offset()];
        let [month, day, weekday] = numbers.map(|number| u64::from(number.unsigned_abs()));

        // Both 0 and 7 mean Sunday.
        let is_weekday = self.weekdays.contains(weekday) || (weekday == 0 && self.weekdays.contains(7));
        let is_day = self.days.contains(day);
        let matches = if self.is_either_day {
            is_day || is_weekday
        } else {
            is_day && is_weekday
        };
        matches && self.months.contains(month)
    }
}

/// A set of numbers below 64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Values(u64);

impl Values {
    fn contains(self, value: u64) -> bool {
        self.0 & (1 << value) != 0
    }

    fn ascending(self) -> impl Iterator<Item = u64> {
        (0..u64::from(u64::BITS)).filter(move |value| self.contains(*value))
    }
}

struct Field {
    name: &'static str,
    min: usize,
    max: usize,
    /// The names of the values from `min` on.
    value_names: &'static str,
}

impl Field {
    const fn new(name: &'static str, min: usize, max: usize, value_names: &'static str) -> Self {
        Self {
            name,
            min,
            max,
            value_names,
        }
    }

    fn parse(&self, list: &str) -> Result<Values, String> {
        let mut bits = 0;
        for item in list.split(',') {
            bits |= self
                .parse_item(item)
                .map_err(|reason| format!("{}: {reason}", self.name))?;
        }
        Ok(Values(bits))
    }

    /// Parses `*`, `A` or `A-B`, each with an optional `/STEP`, into bits.
    fn parse_item(&self, item: &str) -> Result<u64, String> {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => {
                let first = self.parse_value(first, self.min)?;
                (first, self.parse_value(last, first)?)
            }
            None if range == "*" => (self.min, self.max),
            None => {
                // `A/STEP` goes on to the last value.
                let value = self.parse_value(range, self.min)?;
                (value, if item.contains('/') { self.max } else { value })
            }
        };

        // A longer step, as in `*/90`, would not mean what it seems to.
        let max_step = self.max - self.min + 1;
        let valid = step.parse::<usize>().ok().filter(|step| (1..=max_step).contains(step));
        let step = valid.ok_or_else(|| format!("expected a step from 1 to {max_step}, not {step:?}"))?;

        Ok((first..=last)
            .step_by(step)
            .fold(0, |bits, value| bits | (1_u64 << value)))
    }

    /// Parses a number or name whose value is at least `min`.
    fn parse_value(&self, text: &str, min: usize) -> Result<usize, String> {
        let names = self.value_names.split_whitespace().zip(self.min..);
        let named = names.filter_map(|(name, value)| name.eq_ignore_ascii_case(text).then_some(value));
        named
            .chain(text.parse::<usize>().ok())
            .find(|value| (min..=self.max).contains(value))
            .ok_or_else(|| format!("expected a value from {min} to {}, not {text:?}", self.max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Monday, January 1, 2024, 00:00.
    const START: u64 = 19_723 * MINUTES_PER_DAY;

    #[test]
    fn finds_the_next_minute() {
        for (text, days, minutes) in [
            ("* * * * *", 0, 1),
            ("*/15 * * * *", 0, 15),
            ("0/20 * * * *", 0, 20),
            ("30,10 8-18/2 * * *", 0, 490),
            ("0 0 * * *", 1, 0),
            ("0 0 * * 0", 6, 0),
            ("0 0 * * 7", 6, 0),
            ("0 0 * * FRI-sun", 4, 0),
            ("0 0 13 * fri", 4, 0),
            ("0 0 3 * fri", 2, 0),
            ("0 0 */2 * tue", 8, 0),
            ("0 0 29 feb *", 59, 0),
            ("59 23 31 12 *", 365, 1_439),
            ("0 0 1 1 *", 366, 0),
            ("@hourly", 0, 60),
            (" @DAILY ", 1, 0),
            ("@weekly", 6, 0),
            ("@monthly", 31, 0),
            ("@yearly", 366, 0),
            ("CRON_TZ=UTC 0 0 * * *", 1, 0),
            ("CRON_TZ=europe/berlin  @daily", 0, 1_380),
            ("CRON_TZ=Asia/Kathmandu @hourly", 0, 15),
            // It is still Sunday there.
            ("CRON_TZ=America/New_York 0 20 * * sun", 0, 60),
        ] {
            let next = Schedule::parse(text).unwrap().next_after(START);
            assert_eq!(next, Some(START + days * MINUTES_PER_DAY + minutes), "{text}");
        }
        assert_eq!(Schedule::parse("* * * * *").unwrap().next_after(u64::MAX), None);
    }

    #[test]
    fn follows_the_changes_of_the_clocks() {
        // Each walk starts at midnight UTC, so many days into 2024. Its runs are local times.
        for (text, day, runs) in [
            ("Europe/Berlin 30 2 * * *", 90, "03-31 03:00 CEST, 04-01 02:30 CEST"),
            ("Europe/Berlin */20 2,3 * * *", 90, "03-31 03:00 CEST, 03-31 03:20 CEST"),
            ("Europe/Berlin 30 * * * *", 90, "03-31 01:30 CET, 03-31 03:30 CEST"),
            ("Europe/Berlin 30 2 * * *", 300, "10-27 02:30 CEST, 10-28 02:30 CET"),
            ("Europe/Berlin 30 2,3 * * *", 300, "10-27 02:30 CEST, 10-27 03:30 CET"),
            (
                "Europe/Berlin */30 * * * *",
                300,
                "10-27 02:30 CEST, 10-27 02:00 CET, 10-27 02:30 CET, 10-27 03:00 CET",
            ),
            ("America/New_York 30 2 * * *", 69, "03-10 03:00 EDT, 03-11 02:30 EDT"),
            ("America/New_York 30 1 * * *", 307, "11-03 01:30 EDT, 11-04 01:30 EST"),
            // This change skips midnight, and the next one only half an hour.
            ("America/Santiago @daily", 251, "09-08 01:00 -03, 09-09 00:00 -03"),
            (
                "Australia/Lord_Howe 15 2 * * *",
                278,
                "10-06 02:30 +11, 10-07 02:15 +11",
            ),
        ] {
            let schedule = Schedule::parse(&format!("{ZONE_PREFIX}{text}")).unwrap();
            let mut handled = START + day * MINUTES_PER_DAY;
            for run in runs.split(", ") {
                let next = schedule.next_after(handled).unwrap();
                assert_eq!(schedule.zone().render(next), format!("2024-{run}"), "{text}");
                // A scheduler may take over in any minute in between.
                assert!(
                    (handled..next).all(|minute| schedule.next_after(minute) == Some(next)),
                    "{text}"
                );
                handled = next;
            }
        }
    }

    #[test]
    fn errors_name_the_field() {
        for (text, start) in [
            ("", "expected five fields"),
            ("@reboot", "expected @hourly"),
            ("CRON_TZ=Mars/Olympus @daily", "time zone: "),
            ("CRON_TZ=Europe/Berlin", "expected five fields"),
            ("* * * * * *", "expected five fields"),
            ("61 * * * *", "minute: "),
            ("*/0 * * * *", "minute: "),
            ("*/90 * * * *", "minute: "),
            ("* 5-3 * * *", "hour: "),
            ("* * 0 * *", "day of month: "),
            ("* * * mon *", "month: "),
            ("* * * * 1,", "day of week: "),
            ("0 0 30 2 *", "it never fires"),
        ] {
            let error = Schedule::parse(text).unwrap_err();
            assert!(error.starts_with(start), "{text}: {error}");
        }
    }
}
