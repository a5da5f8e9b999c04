//! Unquoted numbers and booleans in string maps, such as `VERSION: 1.10` in `environment`. Docker Compose
//! parses and reformats them (1.10 becomes 1.1), and existing files rely on that.

use crate::fields::parse_bool;
use crate::interpolate::Warnings;
use crate::tree::{Node, Value};

/// Compose keys whose values are string-to-string maps, in which unquoted numbers and booleans are reformatted.
const STRING_MAP_KEYS: [&str; 8] = [
    "environment",
    "labels",
    "args",
    "annotations",
    "sysctls",
    "storage_opt",
    "driver_opts",
    "options",
];

/// Decimal exponents for which Docker Compose prints a float without scientific notation.
const FIXED_NOTATION_EXPONENTS: std::ops::Range<i32> = -4..6;

/// Reformats unquoted numbers in all string maps of a tree. `path` is the node's dotted path.
pub(crate) fn reformat_unquoted_scalars(node: &mut Node, path: &str, warnings: &Warnings) {
    let key = path.rsplit('.').next().unwrap_or_default();
    let is_string_map = STRING_MAP_KEYS.contains(&key);
    match &mut node.value {
        Value::Null | Value::Text { .. } => {}
        Value::List(list) => list
            .iter_mut()
            .for_each(|node| reformat_unquoted_scalars(node, path, warnings)),
        Value::Map(map) => {
            for (name, node) in map {
                let path = format!("{path}.{name}");
                if is_string_map
                    && let Value::Text { text, plain } = &mut node.value
                    && *plain
                {
                    let Some(number) = reformat_scalar(text) else { continue };
                    if parse_bool(text).is_none() {
                        let path = path.trim_start_matches('.');
                        let message = format!("{path}: {text} without quotes is a number: it becomes {number}");
                        warnings.add(&node.location, &message);
                    }
                    (*text, *plain) = (number, false);
                } else {
                    reformat_unquoted_scalars(node, &path, warnings);
                }
            }
        }
    }
}

/// Docker Compose's rendering of an unquoted scalar; `None` if unchanged.
fn reformat_scalar(text: &str) -> Option<String> {
    let changed = match text {
        "True" | "TRUE" => "true".to_owned(),
        "False" | "FALSE" => "false".to_owned(),
        _ if text.starts_with(|letter: char| letter.is_ascii_digit() || "+-.".contains(letter)) => {
            let digits = text.replace('_', "");
            reformat_integer(&digits).or_else(|| reformat_float(&digits))?
        }
        _ => return None,
    };
    (changed != text).then_some(changed)
}

/// Reformats an integer given in base 10, 16 (`0x`), 8 (`0o` or a leading zero) or 2 (`0b`).
fn reformat_integer(text: &str) -> Option<String> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (digits, base) = match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (lower.as_str(), 10),
    };
    let number = u64::from_str_radix(digits, base)
        .ok()
        .filter(|_| !digits.starts_with('+'))?;
    let sign = if number == 0 { "" } else { sign };
    Some(format!("{sign}{number}"))
}

/// Reformats a number that has a decimal point or an exponent.
fn reformat_float(text: &str) -> Option<String> {
    let is_number = |letter: char| letter.is_ascii_digit() || "+-.eE".contains(letter);
    let number: f64 = text.parse().ok().filter(|_| text.chars().all(is_number))?;
    let shortest = format!("{number:e}");
    let (digits, exponent) = shortest.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    if FIXED_NOTATION_EXPONENTS.contains(&exponent) {
        return Some(number.to_string());
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    Some(format!("{digits}e{sign}{:02}", exponent.abs()))
}

#[cfg(test)]
mod tests {
    use super::reformat_scalar;

    #[test]
    fn numbers_are_reformatted_like_docker() {
        for (text, expected) in [
            ("1.10", "1.1"),
            ("1.0", "1"),
            ("0755", "493"),
            ("0o17", "15"),
            ("0x1F", "31"),
            ("0b11", "3"),
            ("1_000", "1000"),
            ("+5", "5"),
            ("-0", "0"),
            ("08", "8"),
            (".5", "0.5"),
            ("1.", "1"),
            ("1234567.125", "1.234567125e+06"),
            ("0.00001", "1e-05"),
            ("1e-7", "1e-07"),
            ("1e5", "100000"),
            ("1e6", "1e+06"),
            ("100000000000000000000000", "1e+23"),
            ("True", "true"),
            ("FALSE", "false"),
        ] {
            assert_eq!(reformat_scalar(text).as_deref(), Some(expected), "{text}");
        }
        for text in [
            "",
            "5",
            "-5",
            "1.5",
            "true",
            "yes",
            "1:30",
            "12e",
            "1.2.3",
            "10.0.0.1",
            "2024-01-01",
            "12345678901234567890",
            "123456.5",
            "+",
            "-",
            ".",
            "-x",
            "0x",
            "1d",
            "5m",
            "--flag",
            "...",
            "++1",
        ] {
            assert_eq!(reformat_scalar(text), None, "{text}");
        }
    }
}
