//! Lengths of time as Go writes them, and with it docker and etcdctl: `1h30m`, `1.5s`, `500ms`.

/// Units before those that they begin with, and their nanoseconds.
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

/// More digits are none of a length that fits.
const MAX_DIGITS: usize = 18;

/// Reads numbers with units, one after the other; 0 needs none. `None` for any other text, also for what is negative or longer
/// than 292 years.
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
        if whole.len() + fraction.len() == 0
            || whole.len().max(fraction.len()) > MAX_DIGITS
            || fraction.contains('.')
        {
            return None;
        }
        let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
        // A zero in front makes a number of no digits, too.
        let digits = |text: &str| format!("0{text}").parse::<i128>().ok();
        sum += digits(whole)? * unit_nanos + digits(fraction)? * unit_nanos / scale;
        rest = after.strip_prefix(unit)?;
    }
    i64::try_from(sum).ok().filter(|_| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::nanoseconds;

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
