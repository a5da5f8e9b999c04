//! Formats durations, and parses those of Go, as used by docker and etcdctl: `1h30m`, `1.5s`, `500ms`.

use std::time::Duration;

use jiff::fmt::friendly::{Spacing, SpanPrinter};

/// Units and their length in nanoseconds. Matched by prefix, so `ms` must come before `m`.
const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Maximum digits in a number; more could overflow.
const MAX_DIGITS: usize = 18;

/// Parses a sequence of numbers with units; `0` needs no unit. Returns `None` if the input is invalid,
/// negative or longer than 292 years.
#[must_use]
pub fn nanoseconds(text: &str) -> Option<i64> {
    let text = text.strip_prefix('+').unwrap_or(text);
    if text == "0" {
        return Some(0);
    }
    let (mut rest, mut sum) = (text, 0_i128);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(end);
        let (unit, unit_nanos) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.len() + fraction.len() == 0 || whole.len().max(fraction.len()) > MAX_DIGITS || fraction.contains('.') {
            return None;
        }
        let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
        // Prepend a zero so that a missing integer or fractional part, as in `.5s` or `1s`, parses as 0.
        let digits = |text: &str| format!("0{text}").parse::<i128>().ok();
        sum += digits(whole)? * unit_nanos + digits(fraction)? * unit_nanos / scale;
        rest = after.strip_prefix(unit)?;
    }
    i64::try_from(sum).ok().filter(|_| !text.is_empty())
}

/// Formats like Go's `Duration.String`: `1h0m0s`, `1.5s`, `850ms`.
#[must_use]
pub fn like_go(duration: Duration) -> String {
    let (unit, digits) = match duration.as_nanos() {
        1..1_000 => ("ns", 0),
        1_000..1_000_000 => ("µs", 3),
        1_000_000..1_000_000_000 => ("ms", 6),
        _ => ("s", 9),
    };
    let (nanos, unit_nanos) = (duration.as_nanos() % 60_000_000_000, 10_u128.pow(digits));
    let amount = format!("{}.{:02$}", nanos / unit_nanos, nanos % unit_nanos, digits as usize);
    let amount = amount.trim_end_matches('0').trim_end_matches('.');

    match duration.as_secs() / 60 {
        0 => format!("{amount}{unit}"),
        minutes @ ..60 => format!("{minutes}m{amount}{unit}"),
        minutes => format!("{}h{}m{amount}{unit}", minutes / 60, minutes % 60),
    }
}

/// Formats an age like Docker's `HumanDuration`: `5 minutes`, `About an hour`.
#[must_use]
pub fn like_docker(seconds: i64) -> String {
    let rounded_hours = seconds.saturating_add(1_800) / 3_600;
    let days = rounded_hours / 24;
    match seconds {
        ..1 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        2..60 => format!("{seconds} seconds"),
        60..120 => "About a minute".to_owned(),
        120..3_600 => format!("{} minutes", seconds / 60),
        _ if rounded_hours == 1 => "About an hour".to_owned(),
        _ if days < 2 => format!("{rounded_hours} hours"),
        _ if days < 14 => format!("{days} days"),
        _ if days < 60 => format!("{} weeks", days / 7),
        _ if days < 2 * 365 => format!("{} months", days / 30),
        _ => format!("{} years", days / 365),
    }
}

/// Formats a setting as a user would write it: `1h30m`, `500ms`.
#[must_use]
pub fn exact(duration: Duration) -> String {
    let printer = SpanPrinter::new().spacing(Spacing::None);
    printer.unsigned_duration_to_string(&duration)
}

/// Formats measured seconds for a sentence: `90 s`, `5 min`, `3 h`, `11 days`.
#[must_use]
pub fn rough(seconds: i64) -> String {
    let (count, unit) = in_largest_unit(seconds);
    format!("{count} {unit}")
}

/// [`rough`] as one word, for a table: `90s`, `5m`, `3h`, `11d`.
#[must_use]
pub fn rough_word(seconds: i64) -> String {
    let (count, unit) = in_largest_unit(seconds);
    format!("{count}{unit:.1}")
}

/// Counts in the largest unit that fits twice.
fn in_largest_unit(seconds: i64) -> (i64, &'static str) {
    match seconds {
        ..120 => (seconds.max(0), "s"),
        120..7_200 => (seconds / 60, "min"),
        7_200..172_800 => (seconds / 3_600, "h"),
        _ => (seconds / 86_400, "days"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_what_it_has_parsed() {
        for (go, setting) in [
            ("0s", "0s"),
            ("999ns", "999ns"),
            ("1.5µs", "1µs500ns"),
            ("850ms", "850ms"),
            ("10s", "10s"),
            ("1m1.05s", "1m1s50ms"),
            ("51m22.259762353s", "51m22s259ms762µs353ns"),
            ("1h0m0s", "1h"),
            ("1h30m0s", "1h30m"),
            ("26h1m0.001s", "26h1m1ms"),
        ] {
            let duration = Duration::from_nanos(nanoseconds(go).unwrap().unsigned_abs());

            assert_eq!(like_go(duration), go);
            assert_eq!(exact(duration), setting);
            assert_eq!(nanoseconds(setting), nanoseconds(go));
        }
    }

    #[test]
    fn formats_ages() {
        const DAY: i64 = 86_400;
        for (seconds, docker, sentence, word) in [
            (-5, "Less than a second", "0 s", "0s"),
            (1, "1 second", "1 s", "1s"),
            (59, "59 seconds", "59 s", "59s"),
            (119, "About a minute", "119 s", "119s"),
            (120, "2 minutes", "2 min", "2m"),
            (5_399, "About an hour", "89 min", "89m"),
            (5_400, "2 hours", "90 min", "90m"),
            (47 * 3_600, "47 hours", "47 h", "47h"),
            (3 * DAY, "3 days", "3 days", "3d"),
            (20 * DAY, "2 weeks", "20 days", "20d"),
            (90 * DAY, "3 months", "90 days", "90d"),
            (800 * DAY, "2 years", "800 days", "800d"),
        ] {
            assert_eq!(like_docker(seconds), docker);
            assert_eq!(rough(seconds), sentence);
            assert_eq!(rough_word(seconds), word);
        }
    }

    #[test]
    fn parses_valid_durations() {
        for (text, wanted) in [
            ("0", 0),
            ("+0", 0),
            ("0s", 0),
            ("1ms", 1_000_000),
            ("1m30s", 90_000_000_000),
            ("1.5h", 5_400_000_000_000),
            ("+5s", 5_000_000_000),
            ("10ns", 10),
            ("2us", 2_000),
            ("2µs", 2_000),
            ("2μs", 2_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("1h2m3.5s", 3_723_500_000_000),
        ] {
            assert_eq!(nanoseconds(text), Some(wanted), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_durations() {
        for text in [
            "",
            "+",
            "++1s",
            "5",
            "s",
            ".s",
            "-1s",
            "1.2.3s",
            "1d",
            "1é",
            "é",
            "1h2",
            "1min",
            "1 s",
            "9999999999999999999s",
            "999999999999999h",
        ] {
            assert_eq!(nanoseconds(text), None, "{text}");
        }
    }
}
