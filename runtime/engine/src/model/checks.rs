//! Health checks that labels ask for, and variables as registrator reads them. Pure.

use std::collections::BTreeMap;

use berth_wire::duration::nanoseconds;

use crate::model::error::InvalidRequest;

/// How the labels of checks begin.
const LABEL_PREFIX: &str = "berth.check.";

/// How the settings of registrator begin.
const SERVICE_PREFIX: &str = "SERVICE_";

/// What is run when nobody chose a shell.
const DEFAULT_SHELL: [&str; 2] = ["/bin/sh", "-c"];

/// The file that a container with `ttl` touches when no other is named.
const DEFAULT_HEARTBEAT_FILE: &str = "/tmp/alive";

/// The shortest time, in nanoseconds; Docker's.
const MIN_DURATION_NANOS: i64 = 1_000_000;

/// The longest time: a day, in nanoseconds.
const MAX_DURATION_NANOS: i64 = 86_400_000_000_000;

/// The longest path of a check, in bytes: it stands in the first line of a request.
const MAX_PATH_BYTES: usize = 1024;

const INVALID_PORT: &str = "a port is a number from 1 to 65535";
const INVALID_PATH: &str = "a path begins with a slash and has at most 1024 bytes, none of them a space";
const INVALID_DURATION: &str = "it is a length of time such as 10s, from 1ms to 24h";

/// One thing to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Probe {
    /// Run this in the container; if it is about a port, that and the address are in its environment.
    Run { command: Vec<String>, port: Option<u16> },
    /// Open a connection to the port.
    Connect(u16),
    /// Ask for the path by HTTP.
    Get { port: u16, path: String },
    /// Look whether the file has been written to within so many nanoseconds.
    HeartbeatFile { within: i64, path: String },
}

/// What the labels or variables of a container ask for. Times in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LabelChecks {
    /// All have to succeed.
    pub(crate) probes: Vec<Probe>,
    pub(crate) interval: Option<i64>,
    pub(crate) timeout: Option<i64>,
    pub(crate) retries: Option<i64>,
}

/// A script as the container's shell takes it.
pub(crate) fn shell_command(shell: Option<&[String]>, script: Option<&String>) -> Vec<String> {
    let defaults = || DEFAULT_SHELL.map(ToOwned::to_owned).to_vec();
    let mut command = shell.map_or_else(defaults, <[String]>::to_vec);
    command.extend(script.cloned());
    command
}

impl LabelChecks {
    /// Those of `berth.check.*`.
    pub(crate) fn from_labels(
        labels: &BTreeMap<String, String>,
        shell: Option<&[String]>,
    ) -> Result<Self, InvalidRequest> {
        let mut checks = Self::default();
        for (name, value) in labels {
            let Some(key) = name.strip_prefix(LABEL_PREFIX) else {
                continue;
            };
            checks
                .apply(key, value, shell)
                .map_err(|reason| InvalidRequest::Setting {
                    name: name.clone(),
                    value: value.clone(),
                    reason,
                })?;
        }
        Ok(checks)
    }

    fn apply(&mut self, key: &str, value: &str, shell: Option<&[String]>) -> Result<(), &'static str> {
        match key {
            "tcp" => self.probes.push(Probe::Connect(port(value)?)),
            "http" => {
                let at = value.find('/').unwrap_or(value.len());
                let (number, rest) = value.split_at(at);
                let port = port(number)?;
                let path = path(if rest.is_empty() { "/" } else { rest })?;
                self.probes.push(Probe::Get { port, path });
            }
            "script" => self.probes.push(script(value, None, shell)?),
            "ttl" => {
                let at = value.find('/').unwrap_or(value.len());
                let (within, rest) = value.split_at(at);
                let within = duration(within)?;
                let path = path(if rest.is_empty() {
                    DEFAULT_HEARTBEAT_FILE
                } else {
                    rest
                })?;
                self.probes.push(Probe::HeartbeatFile { within, path });
            }
            "interval" => self.interval = Some(duration(value)?),
            "timeout" => self.timeout = Some(duration(value)?),
            "retries" => {
                let retries = value
                    .parse::<i64>()
                    .ok()
                    .filter(|retries| (1..=1000).contains(retries));
                self.retries = Some(retries.ok_or("it is a number from 1 to 1000")?);
            }
            _ => return Err("the checks are tcp, http, script and ttl, with interval, timeout and retries"),
        }
        Ok(())
    }

    /// Those of `SERVICE_CHECK_*` and `SERVICE_<port>_CHECK_*`, one for a port as registrator has it: the first of HTTP, HTTPS,
    /// CMD, SCRIPT, TTL, TCP. Without a port the lowest one is meant. What cannot be read is left out, and told.
    pub(crate) fn from_service_settings(
        settings: &BTreeMap<String, String>,
        first_port: Option<u16>,
        shell: Option<&[String]>,
    ) -> (Self, Vec<InvalidRequest>) {
        let (mut checks, mut errors) = (Self::default(), Vec::new());
        let mut by_port: BTreeMap<u16, BTreeMap<&str, (&str, &str)>> = BTreeMap::new();
        // Those with a port come later, and count.
        for with_port in [false, true] {
            for (name, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
                let Some((port, key)) = parse_setting_name(name) else {
                    continue;
                };
                if port.is_some() == with_port {
                    let port = port.or(first_port).unwrap_or_default();
                    by_port.entry(port).or_default().insert(key, (name, value));
                }
            }
        }
        for (port, by_key) in by_port {
            let mut apply = |key: &str, read: &mut dyn FnMut(&str) -> Result<(), &'static str>| {
                let Some((name, value)) = by_key.get(key) else {
                    return false;
                };
                if let Err(reason) = read(value) {
                    errors.push(InvalidRequest::Setting {
                        name: (*name).to_owned(),
                        value: (*value).to_owned(),
                        reason,
                    });
                }
                true
            };
            for key in ["HTTP", "HTTPS", "CMD", "SCRIPT", "TTL", "TCP"] {
                let probes = &mut checks.probes;
                let mut read =
                    |value: &str| service_probe(key, value, port, shell).map(|probe| probes.push(probe));
                if apply(key, &mut read) {
                    break;
                }
            }
            apply("INTERVAL", &mut |value| {
                duration(value).map(|time| checks.interval = Some(time))
            });
            apply("TIMEOUT", &mut |value| {
                duration(value).map(|time| checks.timeout = Some(time))
            });
        }
        (checks, errors)
    }

    /// Looks only whether the container reports: that has a limit of its own, and is not tried again.
    pub(crate) fn only_heartbeats(&self) -> bool {
        self.probes.iter().all(|probe| match probe {
            Probe::HeartbeatFile { .. } => true,
            Probe::Run { .. } | Probe::Connect(_) | Probe::Get { .. } => false,
        })
    }
}

/// The port, if there is one, and the word behind `CHECK_`.
fn parse_setting_name(name: &str) -> Option<(Option<u16>, &str)> {
    let name = name.strip_prefix(SERVICE_PREFIX)?;
    let with_port = name.split_once('_');
    let with_port = with_port.and_then(|(port, rest)| Some((port.parse().ok()?, rest)));
    let (port, rest) = with_port.map_or((None, name), |(port, rest)| (Some(port), rest));
    Some((port, rest.strip_prefix("CHECK_")?))
}

fn service_probe(key: &str, value: &str, port: u16, shell: Option<&[String]>) -> Result<Probe, &'static str> {
    let with_port = || {
        Some(port)
            .filter(|port| *port > 0)
            .ok_or("the container has no TCP port")
    };
    match key {
        "HTTP" => Ok(Probe::Get {
            port: with_port()?,
            path: path(value)?,
        }),
        // Whom to believe is not known here: that somebody answers is what can be seen.
        "HTTPS" | "TCP" => Ok(Probe::Connect(with_port()?)),
        "TTL" => Ok(Probe::HeartbeatFile {
            within: duration(value)?,
            path: DEFAULT_HEARTBEAT_FILE.to_owned(),
        }),
        _ => script(value, Some(port), shell),
    }
}

fn script(value: &str, port: Option<u16>, shell: Option<&[String]>) -> Result<Probe, &'static str> {
    if value.trim().is_empty() || value.contains('\0') {
        return Err("there is nothing to run");
    }
    let command = shell_command(shell, Some(&value.to_owned()));
    Ok(Probe::Run { command, port })
}

fn port(text: &str) -> Result<u16, &'static str> {
    text.parse().ok().filter(|port| *port > 0).ok_or(INVALID_PORT)
}

fn path(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with('/')
        && text.len() <= MAX_PATH_BYTES
        && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_owned()).ok_or(INVALID_PATH)
}

fn duration(text: &str) -> Result<i64, &'static str> {
    let time = nanoseconds(text).filter(|time| (MIN_DURATION_NANOS..=MAX_DURATION_NANOS).contains(time));
    time.ok_or(INVALID_DURATION)
}

#[cfg(test)]
mod tests;
