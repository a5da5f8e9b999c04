//! Refuses the log options that the engine would refuse.

use serde_json::Value;

use super::field::{invalid_value, unsupported};
use super::json::{entries, text};
use crate::services::ServiceError;

/// The engine's limit for `max-file`. More are refused.
const MAX_FILES: u32 = 1000;
const SYSLOG_SCHEMES: [&str; 4] = ["udp://", "tcp://", "unix://", "unixgram://"];

pub(super) fn check_log_options(config: &Value) -> Result<(), ServiceError> {
    let driver = text(&config["Name"]);
    if driver == "none" {
        return Ok(());
    }
    for (name, value) in entries(&config["Options"]) {
        let path = format!("TaskTemplate.LogDriver.Options.{name}");
        let (is_valid, expected) = match name {
            "max-size" => (value == "-1" || parse_size(value) > Some(0), "a size such as 10m"),
            "max-buffer-size" => (parse_size(value).is_some(), "a size such as 1m"),
            "max-file" => (
                matches!(value.parse::<u32>(), Ok(1..=MAX_FILES)),
                "a number from 1 to 1000",
            ),
            "compress" => (matches!(value, "true" | "false" | "1" | "0"), "true or false"),
            "mode" => (matches!(value, "blocking" | "non-blocking"), "blocking or non-blocking"),
            "syslog-address" if driver == "syslog" => (
                value.is_empty() || SYSLOG_SCHEMES.iter().any(|scheme| value.starts_with(scheme)),
                "a udp, tcp, unix or unixgram URL",
            ),
            "syslog-facility" | "syslog-format" if driver == "syslog" => continue,
            "env" | "env-regex" | "labels" | "labels-regex" | "tag" if driver != "local" => continue,
            _ => return Err(unsupported(&path)),
        };
        if !is_valid {
            return Err(invalid_value(&path, value, &format!("expected {expected}")));
        }
    }
    Ok(())
}

/// Parses a whole number with an optional decimal unit, such as `10m` or `10MB`.
fn parse_size(size: &str) -> Option<u64> {
    let size = size.trim().to_ascii_lowercase();
    let size = size.strip_suffix('b').unwrap_or(&size);
    let mut units = "kmgt".chars().zip(1_u32..);
    let scaled = units.find_map(|(unit, power)| size.strip_suffix(unit).map(|digits| (digits, power)));
    let (digits, power) = scaled.unwrap_or((size, 0));
    digits.trim().parse::<u64>().ok()?.checked_mul(1000_u64.pow(power))
}
