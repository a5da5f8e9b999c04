//! Changes to an image's configuration, written as lines of a Dockerfile.

mod words;

use berth_wire::docker::{Empty, HealthConfig, ImageConfig, PathSet, Words};
use berth_wire::signal;

use crate::dockerfile::json_list;
use words::Word;
use words::{Scope, split, whole};

/// The most ports that one range may name.
const RANGE_LIMIT: usize = 65_536;

/// The shortest time of a health check, in nanoseconds.
const SHORTEST: i64 = 1_000_000;

/// A change that cannot be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// No such instruction, or not one for a finished image.
    #[error("{0} is not a valid change command")]
    Unknown(String),
    /// The instruction's arguments are missing or wrong.
    #[error("{instruction}: {reason}: {text:?}")]
    Arguments {
        /// The instruction, in upper case.
        instruction: &'static str,
        /// What is wrong.
        reason: &'static str,
        /// What was given.
        text: String,
    },
}

/// Makes all changes, in order.
pub(crate) fn apply(config: &mut ImageConfig, changes: &[String]) -> Result<(), ChangeError> {
    for line in changes.iter().flat_map(|change| change.lines()) {
        let line = line.trim();
        if !line.is_empty() && !line.starts_with('#') {
            change(config, line, &[], '\\')?;
        }
    }
    Ok(())
}

/// Makes one change. Texts may also name `arguments`, `NAME=VALUE`, which go before the image's own variables.
///
/// # Errors
/// When the instruction is none for a finished image, or not understood.
pub fn change(
    config: &mut ImageConfig,
    line: &str,
    arguments: &[String],
    escape: char,
) -> Result<(), ChangeError> {
    let (name, text) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let text = text.trim();
    let variables = [arguments, config.env.as_slice()].concat();
    let scope = Scope {
        variables: &variables,
        escape,
    };
    match name.to_ascii_uppercase().as_str() {
        "CMD" => config.cmd = Some(command("CMD", text, config.shell.as_deref())?),
        "ENTRYPOINT" => config.entrypoint = Some(command("ENTRYPOINT", text, config.shell.as_deref())?),
        "ENV" => {
            for (key, value) in pairs("ENV", text, scope)? {
                set_variable(&mut config.env, &key, &value);
            }
        }
        "LABEL" => config.labels.extend(pairs("LABEL", text, scope)?),
        "EXPOSE" => {
            // A variable may stand for several of them, or for none.
            let words = words_of("EXPOSE", text, scope)?;
            for word in words.iter().flat_map(|word| word.split_whitespace()) {
                expose(&mut config.exposed_ports, word).ok_or_else(|| wrong("EXPOSE", "not a port", word))?;
            }
        }
        "VOLUME" => {
            let paths = match json_list(text) {
                Some(paths) => {
                    let paths = paths.iter().map(|path| words::expand(path, scope));
                    let paths: Result<Vec<String>, _> = paths.collect();
                    paths.map_err(|reason| wrong("VOLUME", reason, text))?
                }
                None => words_of("VOLUME", text, scope)?,
            };
            if paths.is_empty() {
                return Err(wrong("VOLUME", "arguments are missing", text));
            }
            for path in paths {
                if path.trim().is_empty() {
                    return Err(wrong("VOLUME", "an empty path", text));
                }
                config.volumes.insert(path, Empty);
            }
        }
        "USER" => config.user = one_text("USER", text, scope)?,
        "WORKDIR" => {
            let path = one_text("WORKDIR", text, scope)?;
            config.working_dir = joined(&config.working_dir, &path);
        }
        "STOPSIGNAL" => {
            let signal = one_text("STOPSIGNAL", text, scope)?;
            if signal::number(&signal).is_none() {
                return Err(wrong("STOPSIGNAL", "not a signal", &signal));
            }
            config.stop_signal = signal;
        }
        "HEALTHCHECK" => config.healthcheck = Some(health_check(text)?),
        "ONBUILD" => on_build(config, text)?,
        _ => return Err(ChangeError::Unknown(name.to_ascii_lowercase())),
    }
    Ok(())
}

fn wrong(instruction: &'static str, reason: &'static str, text: &str) -> ChangeError {
    ChangeError::Arguments {
        instruction,
        reason,
        text: text.to_owned(),
    }
}

/// Splits a text at blanks, as a shell would; variables stand for their values.
///
/// # Errors
/// When a quote or a brace does not end.
pub fn split_words(text: &str, variables: &[String], escape: char) -> Result<Vec<String>, &'static str> {
    let words = split(text, Scope { variables, escape })?;
    Ok(words.into_iter().map(|word| word.text).collect())
}

/// A text with the values of its variables in their place.
///
/// # Errors
/// When a brace does not end.
pub fn expand(text: &str, variables: &[String], escape: char) -> Result<String, &'static str> {
    words::expand(text, Scope { variables, escape })
}

/// A here-document with the values of its variables in their place.
///
/// # Errors
/// When a brace does not end.
pub fn expand_document(text: &str, variables: &[String]) -> Result<String, &'static str> {
    // What the file has for its lines is none here.
    let escape = '\\';
    words::document(text, Scope { variables, escape })
}

/// What takes a command that is one text.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];

/// A list in JSON is the command itself; anything else goes to the shell.
fn command(instruction: &'static str, text: &str, shell: Option<&[String]>) -> Result<Words, ChangeError> {
    if text.is_empty() {
        return Err(wrong(instruction, "arguments are missing", text));
    }
    Ok(Words(json_list(text).unwrap_or_else(|| in_shell(text, shell))))
}

/// The command that has a shell run a text.
#[must_use]
pub fn in_shell(text: &str, shell: Option<&[String]>) -> Vec<String> {
    let mut words = shell.map_or_else(|| SHELL.map(ToOwned::to_owned).to_vec(), <[String]>::to_vec);
    words.push(text.to_owned());
    words
}

fn words(instruction: &'static str, text: &str, scope: Scope<'_>) -> Result<Vec<Word>, ChangeError> {
    let found = split(text, scope).map_err(|reason| wrong(instruction, reason, text))?;
    if found.is_empty() {
        return Err(wrong(instruction, "arguments are missing", text));
    }
    Ok(found)
}

fn words_of(instruction: &'static str, text: &str, scope: Scope<'_>) -> Result<Vec<String>, ChangeError> {
    Ok(words(instruction, text, scope)?
        .into_iter()
        .map(|word| word.text)
        .collect())
}

/// All of it, with its blanks; it is empty where its variables are.
fn one_text(instruction: &'static str, text: &str, scope: Scope<'_>) -> Result<String, ChangeError> {
    if text.is_empty() {
        return Err(wrong(instruction, "arguments are missing", text));
    }
    if text.starts_with("--") {
        return Err(wrong(instruction, "unknown flag", text));
    }
    whole(text, scope).map_err(|reason| wrong(instruction, reason, text))
}

/// `KEY=VALUE …`, or the old form `KEY VALUE` where the value is the rest of the line.
fn pairs(
    instruction: &'static str,
    text: &str,
    scope: Scope<'_>,
) -> Result<Vec<(String, String)>, ChangeError> {
    let found = words(instruction, text, scope)?;
    if found[0].equals.is_none() {
        let (key, value) = text
            .split_once(char::is_whitespace)
            .ok_or_else(|| wrong(instruction, "KEY=VALUE is required", text))?;
        let value = whole(value.trim(), scope).map_err(|reason| wrong(instruction, reason, text))?;
        return Ok(vec![(key.to_owned(), value)]);
    }
    found
        .into_iter()
        .map(|word| match word.equals {
            Some(at) if at > 0 => Ok((word.text[..at].to_owned(), word.text[at + 1..].to_owned())),
            Some(_) | None => Err(wrong(instruction, "KEY=VALUE is required", &word.text)),
        })
        .collect()
}

fn set_variable(env: &mut Vec<String>, key: &str, value: &str) {
    let entry = format!("{key}={value}");
    let same = |other: &&mut String| other.split_once('=').is_some_and(|(other, _)| other == key);
    match env.iter_mut().find(same) {
        Some(other) => *other = entry,
        None => env.push(entry),
    }
}

/// `80`, `53/udp`, `8000-8010/tcp`. A port of the host before it, as in `8080:80`, means nothing for an image.
fn expose(ports: &mut PathSet, word: &str) -> Option<()> {
    let word = word.rsplit(':').next().unwrap_or(word);
    let (range, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        return None;
    }
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let port = |text: &str| {
        let valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        valid
            .then(|| text.parse::<u16>().ok())
            .flatten()
            .filter(|port| *port != 0)
    };
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return None;
    }
    for port in (first..=last).take(RANGE_LIMIT) {
        ports.insert(format!("{port}/{protocol}"), Empty);
    }
    Some(())
}

/// A relative path goes on from the one before; `.` and `..` are worked out.
fn joined(before: &str, path: &str) -> String {
    let whole = if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("{before}/{path}")
    };
    let mut parts: Vec<&str> = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

fn on_build(config: &mut ImageConfig, text: &str) -> Result<(), ChangeError> {
    let trigger = text
        .split_whitespace()
        .next()
        .unwrap_or_default()
        .to_ascii_uppercase();
    match trigger.as_str() {
        "" => Err(wrong("ONBUILD", "arguments are missing", text)),
        "ONBUILD" | "FROM" | "MAINTAINER" => Err(wrong("ONBUILD", "not allowed as a trigger", text)),
        _ => {
            config.on_build.get_or_insert_default().push(text.to_owned());
            Ok(())
        }
    }
}

/// `NONE`, or `[--OPTION=VALUE …] CMD command`.
fn health_check(text: &str) -> Result<HealthConfig, ChangeError> {
    let mut check = HealthConfig::default();
    let mut rest = text;
    while let Some(option) = rest.strip_prefix("--") {
        let (option, after) = option.split_once(char::is_whitespace).unwrap_or((option, ""));
        let bad = || wrong("HEALTHCHECK", "not an option", option);
        let (name, value) = option.split_once('=').ok_or_else(bad)?;
        match name {
            "interval" => check.interval = duration(value).ok_or_else(bad)?,
            "timeout" => check.timeout = duration(value).ok_or_else(bad)?,
            "start-period" => check.start_period = duration(value).ok_or_else(bad)?,
            "start-interval" => check.start_interval = duration(value).ok_or_else(bad)?,
            "retries" => check.retries = value.parse::<u32>().map(i64::from).map_err(|_| bad())?,
            _ => return Err(bad()),
        }
        rest = after.trim_start();
    }
    let (kind, arguments) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let arguments = arguments.trim();
    match (kind.to_ascii_uppercase().as_str(), arguments) {
        ("NONE", "") => check.test = vec!["NONE".to_owned()],
        ("CMD", arguments) if !arguments.is_empty() => {
            check.test = match json_list(arguments) {
                Some(list) => std::iter::once("CMD".to_owned()).chain(list).collect(),
                None => vec!["CMD-SHELL".to_owned(), arguments.to_owned()],
            };
        }
        _ => return Err(wrong("HEALTHCHECK", "NONE or CMD is required", text)),
    }
    Ok(check)
}

/// `1m30s`, `1.5s`, in nanoseconds; nothing is looked at more often than each millisecond.
fn duration(text: &str) -> Option<i64> {
    berth_wire::duration::nanoseconds(text).filter(|time| *time == 0 || *time >= SHORTEST)
}

#[cfg(test)]
mod tests;
