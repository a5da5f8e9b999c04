//! Converts the time arguments of logs and events to the engine's format, fractional Unix seconds. No I/O.

use berth_wire::clock::{NANOS_PER_SECOND, parse_since};

/// Converts Unix seconds, a date (RFC 3339 or a prefix of it, UTC by default) or an age (`1d`, `1h30m`) to Unix
/// seconds. `now` is in nanoseconds. Returns `None` for other input.
pub(crate) fn to_unix_timestamp(text: &str, now: i64) -> Option<String> {
    let nanos = parse_since(text, now).filter(|nanos| *nanos >= 0)?;
    let (seconds, fraction) = (nanos / NANOS_PER_SECOND, nanos % NANOS_PER_SECOND);
    Some(if fraction == 0 {
        seconds.to_string()
    } else {
        format!("{seconds}.{fraction:09}")
    })
}

#[cfg(test)]
mod tests {
    use super::to_unix_timestamp;

    #[test]
    fn parses_all_time_formats() {
        for (text, expected) in [
            ("0", Some("0")),
            ("1700000000", Some("1700000000")),
            ("1700000000.25", Some("1700000000.250000000")),
            ("10m", Some("999400")),
            ("1.5h", Some("994600")),
            ("1d", Some("913600")),
            ("0.5d", Some("956800")),
            ("1d12h", Some("870400")),
            ("d", None),
            ("1h1d", None),
            ("1d1d", None),
            ("1d2", None),
            ("-1d", None),
            ("999999d", None),
            ("500ms", Some("999999.500000000")),
            ("0s", Some("1000000")),
            ("1970-01-02", Some("86400")),
            ("2000-02-29T12:00", Some("951825600")),
            ("2026-11-25T03:25:28Z", Some("1795577128")),
            ("2026-11-25T03:25:28.5+01:00", Some("1795573528.500000000")),
            ("2026-11-25T03:25-00:30", Some("1795578900")),
            ("", None),
            ("m", None),
            ("5x", None),
            ("-5m", None),
            ("-5", None),
            ("2026-13-01", None),
            ("2026-11-25T25:00", None),
            ("2026-11-25T1:2:3:4", None),
            ("yesterday", None),
            ("99999999999999999999h", None),
        ] {
            assert_eq!(
                to_unix_timestamp(text, 1_000_000 * 1_000_000_000).as_deref(),
                expected,
                "{text}"
            );
        }
    }
}
