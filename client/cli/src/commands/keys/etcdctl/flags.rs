//! etcdctl's flag parsing: Go's `flag` syntax, after moving flags ahead of positional arguments. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::args::parse_duration;

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagKind {
    Bool,
    Text,
    Number,
    Time,
    /// A repeatable string flag.
    List,
}

/// Separates the values of a list flag. No argument can contain NUL.
const LIST_SEPARATOR: char = '\0';

/// A flag definition: its names (long name first) and help text.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flag {
    pub(super) names: &'static [&'static str],
    pub(super) kind: FlagKind,
    pub(super) help: &'static str,
}

/// Parsed flag values, keyed by long name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FlagValues(BTreeMap<&'static str, String>);

impl FlagValues {
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| value == "true")
    }

    /// The value of flag `name`; `None` if it is unset or empty.
    pub(super) fn string_value(&self, name: &str) -> Option<String> {
        self.0.get(name).filter(|value| !value.is_empty()).cloned()
    }

    /// All values of a list flag, including empty ones.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let texts = self.0.get(name).map(|texts| texts.split(LIST_SEPARATOR));
        texts.into_iter().flatten().map(str::to_owned).collect()
    }

    pub(super) fn number(&self, name: &str) -> i64 {
        self.0.get(name).and_then(|value| parse_go_int(value).ok()).unwrap_or(0)
    }

    /// The flag's value, if it is a positive integer.
    pub(super) fn positive_number(&self, name: &str) -> Option<u64> {
        u64::try_from(self.number(name)).ok().filter(|count| *count > 0)
    }

    pub(super) fn duration_value(&self, name: &str) -> Option<Duration> {
        parse_duration(self.0.get(name)?).ok()
    }
}

/// Moves flags and their values ahead of positional arguments. Arguments after `--` keep their order.
pub(super) fn move_flags_to_front(flags: &[Flag], args: &[String]) -> Vec<String> {
    let mut front = Vec::new();
    let mut rest = Vec::new();
    // True after a flag without `=`, which may take the next argument as its value.
    let mut value_next = false;
    for (at, arg) in args.iter().enumerate() {
        let known = is_flag(flags, arg);
        if value_next && !known {
            value_next = false;
            front.push(arg.clone());
        } else if arg == "--" {
            rest.insert(0, arg.clone());
            rest.extend_from_slice(&args[at + 1..]);
            break;
        } else if known {
            front.push(arg.clone());
            value_next = !arg.contains('=');
        } else {
            rest.push(arg.clone());
        }
    }
    front.append(&mut rest);
    front
}

fn is_flag(flags: &[Flag], arg: &str) -> bool {
    let name = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
    let name = name.map(|name| name.split('=').next().unwrap_or_default());
    name.is_some_and(|name| find_flag(flags, name).is_some())
}

fn find_flag<'a>(flags: &'a [Flag], name: &str) -> Option<&'a Flag> {
    flags.iter().find(|flag| flag.names.contains(&name))
}

/// Parses flags up to the first positional argument. Returns the flags and the remaining arguments.
pub(super) fn parse(flags: &[Flag], args: &[String]) -> Result<(FlagValues, Vec<String>), String> {
    let mut values = FlagValues::default();
    let mut at = 0;
    while let Some(arg) = args.get(at) {
        let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) else {
            break;
        };
        at += 1;
        let name = name.strip_prefix('-').unwrap_or(name);
        if name.is_empty() {
            // `--` ends the flags and is itself dropped.
            break;
        }
        if name.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {arg}"));
        }

        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (name, None),
        };
        let flag = find_flag(flags, name).ok_or_else(|| format!("flag provided but not defined: -{name}"))?;
        let value = match (value, flag.kind) {
            (Some(value), _) => value.to_owned(),
            (None, FlagKind::Bool) => "true".to_owned(),
            (None, FlagKind::Text | FlagKind::Number | FlagKind::Time | FlagKind::List) => {
                let value = args.get(at);
                at += 1;
                value.ok_or_else(|| format!("flag needs an argument: -{name}"))?.clone()
            }
        };

        let mut value = validate_value(flag.kind, name, &value)?;
        let long_name = flag.names[0];
        if flag.kind == FlagKind::List
            && let Some(earlier) = values.0.get(long_name)
        {
            value = format!("{earlier}{LIST_SEPARATOR}{value}");
        }
        values.0.insert(long_name, value);
    }
    Ok((values, args.get(at..).unwrap_or_default().to_vec()))
}

fn validate_value(kind: FlagKind, name: &str, value: &str) -> Result<String, String> {
    match kind {
        FlagKind::Text | FlagKind::List => Ok(value.to_owned()),
        FlagKind::Bool => match value {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok("true".to_owned()),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok("false".to_owned()),
            _ => Err(format!("invalid boolean value {value:?} for -{name}: parse error")),
        },
        FlagKind::Number => parse_go_int(value)
            .map(|_| value.to_owned())
            .map_err(|reason| format!("invalid value {value:?} for flag -{name}: {reason}")),
        FlagKind::Time => parse_duration(value)
            .map(|_| value.to_owned())
            .map_err(|_| format!("invalid value {value:?} for flag -{name}: parse error")),
    }
}

/// Parses an integer as Go does: decimal, or with a 0x, 0o, 0b or 0 prefix.
fn parse_go_int(text: &str) -> Result<i64, &'static str> {
    const PARSE_ERROR: &str = "parse error";
    let (negative, digits) = match text.strip_prefix(['-', '+']) {
        Some(digits) => (text.starts_with('-'), digits),
        None => (false, text),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, digits) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        Some(_) if lower.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(PARSE_ERROR);
    }
    let signed = if negative {
        format!("-{digits}")
    } else {
        digits.to_owned()
    };
    i64::from_str_radix(&signed, radix).map_err(|_| "value out of range")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_FLAGS: &[Flag] = &[
        Flag {
            names: &["in-order"],
            kind: FlagKind::Bool,
            help: "",
        },
        Flag {
            names: &["recursive", "r"],
            kind: FlagKind::Bool,
            help: "",
        },
        Flag {
            names: &["ttl"],
            kind: FlagKind::Number,
            help: "",
        },
        Flag {
            names: &["with"],
            kind: FlagKind::Text,
            help: "",
        },
        Flag {
            names: &["timeout"],
            kind: FlagKind::Time,
            help: "",
        },
    ];

    fn split_args(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn flags_move_to_the_front() {
        for (line, expected) in [
            ("/a 2 --ttl 100", "--ttl 100 /a 2"),
            ("/a --ttl=100 2", "--ttl=100 /a 2"),
            // As in etcdctl, the argument after a boolean flag moves to the front with it, as if it were the
            // flag's value.
            ("--in-order /q 2 --ttl 40", "--in-order /q --ttl 40 2"),
            ("--with -x /a 3", "--with -x /a 3"),
            ("/a -x", "/a -x"),
            ("/a -- -x", "-- /a -x"),
            ("/a - --ttl 5", "--ttl 5 /a -"),
            ("-r / -- env", "-r / -- env"),
        ] {
            assert_eq!(
                move_flags_to_front(TEST_FLAGS, &split_args(line)).join(" "),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn parses_flags() {
        let check = |line: &str| match parse(TEST_FLAGS, &split_args(line)) {
            Ok((values, rest)) => format!("{:?} {}", values.0, rest.join(" ")),
            Err(reason) => reason,
        };
        for (line, expected) in [
            ("--ttl 5 /a b", r#"{"ttl": "5"} /a b"#),
            ("-ttl=0x10 -r /a", r#"{"recursive": "true", "ttl": "0x10"} /a"#),
            ("-- -r", "{} -r"),
            ("- -r", "{} - -r"),
            ("--with -r /a", r#"{"with": "-r"} /a"#),
            ("--recursive=false", r#"{"recursive": "false"} "#),
            ("--ttl 5x", r#"invalid value "5x" for flag -ttl: parse error"#),
            (
                "--ttl 99999999999999999999",
                r#"invalid value "99999999999999999999" for flag -ttl: value out of range"#,
            ),
            ("--ttl", "flag needs an argument: -ttl"),
            ("-x", "flag provided but not defined: -x"),
            ("---x", "bad flag syntax: ---x"),
            ("-r=maybe", r#"invalid boolean value "maybe" for -r: parse error"#),
            ("--timeout 1x", r#"invalid value "1x" for flag -timeout: parse error"#),
        ] {
            assert_eq!(check(line), expected, "{line}");
        }
    }

    #[test]
    fn parses_go_integers() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("-1", Ok(-1)),
            ("+7", Ok(7)),
            ("010", Ok(8)),
            ("0b11", Ok(3)),
            ("", Err("parse error")),
            ("-", Err("parse error")),
            ("--1", Err("parse error")),
            ("0x", Err("parse error")),
        ] {
            assert_eq!(parse_go_int(text), expected, "{text}");
        }
    }
}
