//! Parses signal names and numbers.

/// The name and number of each signal.
const SIGNALS: [(&str, u8); 34] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ILL", 4),
    ("TRAP", 5),
    ("ABRT", 6),
    ("IOT", 6),
    ("BUS", 7),
    ("FPE", 8),
    ("KILL", 9),
    ("USR1", 10),
    ("SEGV", 11),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", 15),
    ("STKFLT", 16),
    ("CHLD", 17),
    ("CLD", 17),
    ("CONT", 18),
    ("STOP", 19),
    ("TSTP", 20),
    ("TTIN", 21),
    ("TTOU", 22),
    ("URG", 23),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("VTALRM", 26),
    ("PROF", 27),
    ("WINCH", 28),
    ("IO", 29),
    ("POLL", 29),
    ("PWR", 30),
    ("SYS", 31),
];

/// `SIGRTMIN` and `SIGRTMAX`.
const REAL_TIME_SIGNAL_RANGE: (u8, u8) = (34, 64);

/// Parses a signal number, or a case-insensitive name with optional `SIG` prefix.
#[must_use]
pub fn number(text: &str) -> Option<u8> {
    let (first, last) = REAL_TIME_SIGNAL_RANGE;
    if let Ok(number) = text.parse::<u8>() {
        return (1..=last).contains(&number).then_some(number);
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |text: &str, sign| match text {
        "" => Some(0),
        text => text
            .strip_prefix(sign)?
            .parse::<u8>()
            .ok()
            .filter(|offset| *offset <= last - first),
    };
    if let Some(text) = name.strip_prefix("RTMIN") {
        return Some(first + offset(text, '+')?);
    }
    if let Some(text) = name.strip_prefix("RTMAX") {
        return Some(last - offset(text, '-')?);
    }
    SIGNALS
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, number)| *number)
}

/// The name of a signal without `SIG`; `None` for a real-time signal.
pub(crate) fn name(number: i64) -> Option<&'static str> {
    let found = SIGNALS.iter().find(|(_, known)| i64::from(*known) == number);
    found.map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn parses_signals() {
        for (text, wanted) in [
            ("KILL", 9),
            ("SIGTERM", 15),
            ("hup", 1),
            ("10", 10),
            ("64", 64),
            ("RTMIN+3", 37),
            ("SIGRTMAX", 64),
        ] {
            assert_eq!(number(text), Some(wanted), "{text}");
        }
        for text in ["0", "65", "-1", "SIGFOO", "SIG", "RTMIN-1", "RTMIN+31", "RTMAX-"] {
            assert_eq!(number(text), None, "{text}");
        }
    }
}
