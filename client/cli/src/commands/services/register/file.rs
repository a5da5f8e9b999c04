//! The services file: maps service names to `berth register` flags, in YAML, JSON or TOML.

use std::path::Path;

use clap::{Arg, Args, Command, FromArgMatches};
use toml::de::{DeTable, DeValue};

use crate::args::ServiceFlags;
use crate::{config_file, config_yaml};

const INVALID_STRUCTURE_MESSAGE: &str = "expected service names, each with a mapping of FLAG: VALUE";

/// A service entry whose settings are not yet validated.
#[derive(Debug)]
struct RawServiceEntry {
    name: String,
    line: usize,
    settings: Vec<Setting>,
}

impl RawServiceEntry {
    fn error(&self, file: &Path, line: usize, message: &str) -> String {
        format!("{} line {line}: {}: {message}", file.display(), self.name)
    }
}

#[derive(Debug)]
struct Setting {
    flag: String,
    value: String,
    line: usize,
}

/// Loads a services file. Errors include the file name and line.
pub(super) fn load(file: &Path) -> Result<Vec<ServiceFlags>, String> {
    let text = config_file::read(file)?;
    let is_toml = file.extension().is_some_and(|end| end.eq_ignore_ascii_case("toml"));
    let found = parse_services(file, &text, is_toml)?;
    // Reject an empty file: an editor may have truncated it while saving.
    if found.is_empty() {
        return Err(format!("{}: there are no services in it", file.display()));
    }
    Ok(found)
}

fn parse_services(file: &Path, text: &str, is_toml: bool) -> Result<Vec<ServiceFlags>, String> {
    let command = ServiceFlags::augment_args(Command::new("service").no_binary_name(true));
    let entries = if is_toml {
        from_toml(file, text, &command)?
    } else {
        from_yaml(file, text)?
    };

    let mut services: Vec<ServiceFlags> = Vec::new();
    for entry in entries {
        let flags = parse_entry(file, &command, &entry)?;
        let is_duplicate = |address| {
            services
                .iter()
                .any(|earlier| earlier.name == flags.name && earlier.addr.contains(address))
        };
        if let Some(address) = flags.addr.iter().find(|address| is_duplicate(address)) {
            return Err(entry.error(file, entry.line, &format!("duplicate service at {address}")));
        }
        services.push(flags);
    }
    Ok(services)
}

/// Parses an entry's settings as flags of `berth register`. The entry's name is the default of `--name`.
fn parse_entry(file: &Path, command: &Command, entry: &RawServiceEntry) -> Result<ServiceFlags, String> {
    let error_at = |line: usize, message: &str| entry.error(file, line, message);
    let has_setting = |flag: &str| entry.settings.iter().any(|setting| setting.flag == flag);

    // Validate each value by itself first, so that an error names its line.
    let mut args = Vec::new();
    for Setting { flag, value, line } in &entry.settings {
        let arg = find_flag(command, flag).ok_or_else(|| error_at(*line, &format!("there is no setting {flag}")))?;
        config_file::validate_value(arg, value).map_err(|why| error_at(*line, &why))?;
        args.push(format!("--{flag}={value}"));
    }

    if !has_setting("name") {
        let arg = find_flag(command, "name").ok_or_else(|| error_at(entry.line, "it has no name"))?;
        config_file::validate_value(arg, &entry.name).map_err(|why| error_at(entry.line, &why))?;
        args.push(format!("--name={}", entry.name));
    }
    if !has_setting("addr") {
        return Err(error_at(entry.line, "addr is missing"));
    }

    let matches = command.clone().try_get_matches_from(&args);
    let flags = matches.and_then(|matches| ServiceFlags::from_arg_matches(&matches));
    flags.map_err(|error| error_at(entry.line, error.render().to_string().trim()))
}

fn find_flag<'a>(command: &'a Command, flag: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(flag))
}

/// Reads a YAML mapping from service names to their settings, in the order of the file.
fn from_yaml(file: &Path, text: &str) -> Result<Vec<RawServiceEntry>, String> {
    let mut entries = Vec::new();
    let Some(document) = config_yaml::parse_document(file, text)? else {
        return Ok(entries);
    };

    for (name, service) in config_yaml::entries(&document, INVALID_STRUCTURE_MESSAGE)? {
        let mut settings = Vec::new();
        for (flag, node) in config_yaml::entries(service, INVALID_STRUCTURE_MESSAGE)? {
            let value = config_yaml::flag_value(&format!("{name}: {flag}"), node)?;
            settings.extend(value.map(|value| Setting {
                flag: flag.to_owned(),
                value,
                line: node.location.line,
            }));
        }
        entries.push(RawServiceEntry {
            name: name.to_owned(),
            line: service.location.line,
            settings,
        });
    }
    Ok(entries)
}

/// Reads a TOML table of settings for each service, in the order of the file. The settings are flags of `command`.
fn from_toml(file: &Path, text: &str, command: &Command) -> Result<Vec<RawServiceEntry>, String> {
    let line = |at: usize| text.get(..at).unwrap_or(text).matches('\n').count() + 1;
    let error_at = |at: usize, what: &str| format!("{} line {}: {what}", file.display(), line(at));
    let table = DeTable::parse(text);
    let table = table.map_err(|error| error_at(error.span().unwrap_or_default().start, error.message()))?;

    let mut entries = Vec::new();
    for (key, service) in table.get_ref() {
        let name: &str = key.get_ref();
        let DeValue::Table(values) = service.get_ref() else {
            return Err(error_at(key.span().start, INVALID_STRUCTURE_MESSAGE));
        };

        let mut settings = Vec::new();
        for (flag, value) in values {
            let at = value.span().start;
            let flag: &str = flag.get_ref();
            let arg = find_flag(command, flag);
            let arg = arg.ok_or_else(|| error_at(at, &format!("{name}: there is no setting {flag}")))?;
            let value = config_file::to_flag_value(value.get_ref(), arg);
            settings.push(Setting {
                flag: flag.to_owned(),
                value: value.map_err(|why| error_at(at, &format!("{name}: {flag}: {why}")))?,
                line: line(at),
            });
        }
        entries.push(RawServiceEntry {
            name: name.to_owned(),
            line: line(key.span().start),
            settings,
        });
    }

    entries.sort_by_key(|entry| entry.line);
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_summary(text: &str, is_toml: bool) -> String {
        match parse_services(Path::new("f"), text, is_toml) {
            Err(error) => error,
            Ok(found) => {
                let text = |flags: &ServiceFlags| {
                    let addresses: Vec<String> = flags.addr.iter().map(ToString::to_string).collect();
                    let name = flags.name.as_deref().unwrap_or_default();
                    format!(
                        "{name}={} {:?} {:?} {}",
                        addresses.join("+"),
                        flags.check,
                        flags.interval,
                        flags.retries
                    )
                };
                found.iter().map(text).collect::<Vec<_>>().join("; ")
            }
        }
    }

    #[test]
    fn yaml_json_and_toml_parse_identically() {
        let expected = "db=10.0.0.5:5432/tcp+h:1/udp Some(Tcp) 5s 2; web=:80/tcp None 2s 3";
        let yaml = "# ours\ndb:\n  addr: [10.0.0.5:5432, h:1/udp]\n  check: tcp\n  interval: 5s\n  retries: 2\n\
                    second:\n  name: web\n  addr: ':80'\n";
        assert_eq!(parse_summary(yaml, false), expected);
        let json = r#"{"db": {"addr": ["10.0.0.5:5432", "h:1/udp"], "check": "tcp", "interval": "5s", "retries": 2},
                       "web": {"addr": ":80"}}"#;
        assert_eq!(parse_summary(json, false), expected);
        let toml = "[db]\naddr = [\"10.0.0.5:5432\", \"h:1/udp\"]\ncheck = \"tcp\"\ninterval = \"5s\"\nretries = 2\n\
                    [web]\naddr = \":80\"\n";
        assert_eq!(parse_summary(toml, true), expected);
        assert_eq!(
            (parse_summary("", false), parse_summary("", true)),
            (String::new(), String::new())
        );
    }

    #[test]
    fn errors_include_line_number() {
        for (text, expected) in [
            ("db:\n  addr: x:1\n  port: 1", "f line 3: db: there is no setting port"),
            ("db:\n  check: tcp", "f line 1: db: addr is missing"),
            ("a/b:\n  addr: x:1", "f line 1: a/b: invalid value 'a/b'"),
            ("\ndb:\n  addr: x", "f line 3: db: invalid value 'x'"),
            (
                "db:\n  addr: x:1\ndb:\n  addr: x:2",
                "f line 3: db: already defined on line 1",
            ),
            (
                "db:\n  addr: x:1\ne:\n  name: db\n  addr: x:1",
                "f line 3: e: duplicate service at x:1/tcp",
            ),
            (
                "db:\n  addr: x:1\n  addr: x:2",
                "f line 3: addr: already defined on line 2",
            ),
            ("- db", "f line 1: expected service names"),
            ("db: x:1", "f line 1: expected service names"),
        ] {
            assert!(
                parse_summary(text, false).starts_with(expected),
                "{text}: {}",
                parse_summary(text, false)
            );
        }
        for (text, expected) in [
            (
                "[db]\naddr = \"x:1\"\nport = 1",
                "f line 3: db: there is no setting port",
            ),
            ("db = 1", "f line 1: expected service names"),
            ("[db]\naddr = 1.5", "f line 2: db: addr: it must be"),
            ("[db\n", "f line "),
        ] {
            assert!(
                parse_summary(text, true).starts_with(expected),
                "{text}: {}",
                parse_summary(text, true)
            );
        }
    }
}
