//! Parses Go-style durations, as used by docker and etcdctl: `1h30m`, `1.5s`, `500ms`.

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
