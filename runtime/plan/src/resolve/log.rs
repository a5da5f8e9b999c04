//! Validates the log driver and its rotation options.

use std::collections::BTreeMap;

use berth_wire::docker::HostConfig;

use crate::error::PlanError;
use crate::spec::LogSettings;
use crate::step::LogLimit;

/// Upper limit for `max-file`, so that a reader can open all log files at once.
const MAX_FILES: u32 = 1000;

/// Default rotation limits of the `local` log driver, as in Docker.
const LOCAL_DRIVER_LIMITS: LogLimit = LogLimit {
    max_size: 20_000_000,
    max_files: 5,
};

/// Log options that attach container metadata to messages.
const METADATA_OPTIONS: [&str; 5] = ["env", "env-regex", "labels", "labels-regex", "tag"];

/// Options specific to the syslog driver.
const SYSLOG_OPTIONS: [&str; 3] = ["syslog-address", "syslog-facility", "syslog-format"];

pub(super) fn resolve_log_config(host: &HostConfig) -> Result<LogSettings, PlanError> {
    let options = &host.log_config.config;
    let stored = |limit| Ok(LogSettings { kept: true, limit });
    match host.log_config.driver.as_str() {
        "" | "json-file" => stored(rotation_limit("json-file", options, None)?),
        "local" => stored(rotation_limit("local", options, Some(LOCAL_DRIVER_LIMITS))?),
        // journald and syslog output is also stored locally, so that `docker logs` works.
        "journald" => stored(rotation_limit("journald", options, Some(LOCAL_DRIVER_LIMITS))?),
        "syslog" => {
            let address = options.get("syslog-address").map_or("", String::as_str);
            let known = ["udp://", "tcp://", "unix://", "unixgram://"];
            if !address.is_empty() && !known.iter().any(|scheme| address.starts_with(scheme)) {
                return Err(PlanError::Invalid {
                    option: "syslog-address",
                    value: address.to_owned(),
                    reason: "it must start with udp://, tcp://, unix:// or unixgram://",
                });
            }
            stored(rotation_limit("syslog", options, Some(LOCAL_DRIVER_LIMITS))?)
        }
        "none" => Ok(LogSettings {
            kept: false,
            limit: None,
        }),
        name => Err(PlanError::LogDriver(name.to_owned())),
    }
}

fn rotation_limit(
    driver: &'static str,
    options: &BTreeMap<String, String>,
    default: Option<LogLimit>,
) -> Result<Option<LogLimit>, PlanError> {
    let mut max_size = default.map(|limit| limit.max_size);
    let mut max_files = default.map_or(1, |limit| limit.max_files);
    for (name, value) in options {
        let invalid = |reason| PlanError::Invalid {
            option: "LogConfig.Config",
            value: format!("{name}={value}"),
            reason,
        };
        match name.as_str() {
            "max-size" if value == "-1" => max_size = None,
            "max-size" => {
                let size = parse_size(value).filter(|size| *size > 0);
                max_size = Some(size.ok_or_else(|| invalid("not a size such as 10m"))?);
            }
            "max-file" => {
                let count = value.parse::<u32>().map_err(|_| invalid("not a number"))?;
                if count < 1 {
                    return Err(PlanError::Limit("max-file cannot be less than 1"));
                }
                if count > MAX_FILES {
                    return Err(invalid("more than 1000 files"));
                }
                max_files = count;
            }
            // `compress` is accepted but ignored: rotated log files stay uncompressed, which makes no
            // difference to readers.
            "compress" if ["true", "false", "1", "0"].contains(&value.as_str()) => {}
            "compress" => return Err(invalid("neither true nor false")),
            // `mode` and `max-buffer-size` are accepted but ignored: logs go to a file, which does not block
            // the container, and no line is ever dropped.
            "mode" if ["blocking", "non-blocking"].contains(&value.as_str()) => {}
            "mode" => return Err(invalid("neither blocking nor non-blocking")),
            "max-buffer-size" if parse_size(value).is_some() => {}
            "max-buffer-size" => return Err(invalid("not a size such as 1m")),
            name if METADATA_OPTIONS.contains(&name) && driver != "local" => {}
            name if SYSLOG_OPTIONS.contains(&name) && driver == "syslog" => {}
            _ => {
                return Err(PlanError::LogOption {
                    option: name.clone(),
                    driver,
                });
            }
        }
    }
    Ok(max_size.map(|max_size| LogLimit { max_size, max_files }))
}

/// Parses a log size as Docker does, with decimal units (1k = 1000).
fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix('b').unwrap_or(&text);
    let digits = text.trim_end_matches(['k', 'm', 'g', 't']);
    let factor = match text.get(digits.len()..)? {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        _ => return None,
    };
    digits.trim().parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_log_config(text: &str) -> String {
        let host: HostConfig = serde_json::from_str(&format!(r#"{{"LogConfig":{text}}}"#)).expect("a request");
        match resolve_log_config(&host) {
            Ok(LogSettings { kept: false, .. }) => "none".to_owned(),
            Ok(LogSettings { limit: None, .. }) => "endless".to_owned(),
            Ok(LogSettings { limit: Some(limit), .. }) => format!("{} x {}", limit.max_size, limit.max_files),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn resolves_log_drivers_and_rotation_options() {
        for (request, expected) in [
            ("{}", "endless"),
            (r#"{"Type":"none","Config":{"x":"y"}}"#, "none"),
            (r#"{"Type":"local"}"#, "20000000 x 5"),
            (
                r#"{"Type":"local","Config":{"max-size":"1k","max-file":"2"}}"#,
                "1000 x 2",
            ),
            (r#"{"Config":{"max-size":"10m"}}"#, "10000000 x 1"),
            (
                r#"{"Config":{"max-size":"2 MB","max-file":"3","compress":"false"}}"#,
                "2000000 x 3",
            ),
            (r#"{"Config":{"max-size":"-1"}}"#, "endless"),
            (r#"{"Config":{"max-file":"0"}}"#, "max-file cannot be less than 1"),
            (
                r#"{"Config":{"foo":"1"}}"#,
                "unknown log opt 'foo' for json-file log driver",
            ),
            (
                r#"{"Type":"gelf"}"#,
                "error looking up logging plugin gelf: plugin \"gelf\" not found",
            ),
            (
                r#"{"Config":{"compress":"true","tag":"a","mode":"non-blocking","max-buffer-size":"4m"}}"#,
                "endless",
            ),
            (
                r#"{"Type":"syslog","Config":{"syslog-facility":"user"}}"#,
                "20000000 x 5",
            ),
            (
                r#"{"Type":"journald","Config":{"syslog-facility":"user"}}"#,
                "unknown log opt 'syslog-facility' for journald log driver",
            ),
        ] {
            assert_eq!(describe_log_config(request), expected, "{request}");
        }
        for size in ["x", "", "0", "1q", "99999999999999999999g", "1mm"] {
            let request = format!(r#"{{"Config":{{"max-size":"{size}"}}}}"#);
            assert!(describe_log_config(&request).contains("not a size"), "{size}");
        }
        assert!(describe_log_config(r#"{"Config":{"compress":"x"}}"#).contains("neither true nor false"));
        assert!(describe_log_config(r#"{"Type":"syslog","Config":{"syslog-address":"h:1"}}"#).contains("udp://"));
    }
}
