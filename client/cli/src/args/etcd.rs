//! Parses the flags and environment variables of `etcd` the way Go does.

mod flags;
mod table;

pub use flags::{DEFAULT_CLIENT_URLS, DEFAULT_PEER_URLS, documented_flags};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use flags::{FLAGS, FlagKind, current_name};

/// Exit code for arguments that cannot be parsed.
pub const EXIT_PARSE_ERROR: u8 = 2;

/// Exit code for arguments that parse but are unsupported or conflict.
pub(crate) const EXIT_CONFIG_ERROR: u8 = 1;

/// Prefix of etcd's environment variables.
const ENV_PREFIX: &str = "ETCD_";

/// An error that prevents startup, with its exit code and message.
#[derive(Debug, PartialEq, Eq)]
pub struct FlagError {
    pub code: u8,
    pub message: String,
}

/// An error for flags that parse but are unsupported or conflict.
pub fn config_error(message: impl Into<String>) -> FlagError {
    FlagError {
        code: EXIT_CONFIG_ERROR,
        message: message.into(),
    }
}

fn parse_error(message: String) -> FlagError {
    FlagError {
        code: EXIT_PARSE_ERROR,
        message,
    }
}

/// A setting from a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFileSetting {
    /// The flag's name.
    pub(crate) name: String,
    /// The setting's value, written as it would be on the command line.
    pub(crate) value: String,
    /// Where the setting appears in the config file (file, line and key), for error messages.
    pub(crate) location: String,
}

/// The action requested by an `etcd` command line.
#[derive(Debug, PartialEq, Eq)]
pub enum EtcdAction {
    Serve(ParsedFlags),
    Version,
    Help,
}

/// Flag values from the command line or the environment.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ParsedFlags {
    values: BTreeMap<&'static str, String>,
    /// Warnings about settings that have no effect.
    pub warnings: Vec<String>,
}

impl ParsedFlags {
    /// The value of flag `name`, under its old or new name; `None` if it was not set.
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut values = self.values.iter();
        let found = values.find(|(given, _)| current_name(given) == current_name(name));
        found.map(|(_, value)| value.as_str())
    }

    /// Whether a member serves the v2 API.
    pub fn enables_v2(&self) -> bool {
        match self.get("enable-v2") {
            Some(value) => value == "true",
            None => matches!(self.get("v2-deprecation"), None | Some("" | "not-yet")),
        }
    }

    /// Warnings about flags of a member that were given to a proxy, or the reverse.
    pub fn role_warnings(&self, is_proxy: bool) -> Vec<String> {
        let (prefixes, reason) = if is_proxy {
            (
                table::MEMBER_FLAG_PREFIXES,
                "it applies to members, and this is a proxy",
            )
        } else {
            (&[flags::GATEWAY_FLAG_PREFIX][..], "it applies only with --proxy")
        };
        let given = self.values.iter().filter(|(_, value)| !value.is_empty());
        given
            .filter(|(name, _)| prefixes.iter().any(|prefix| current_name(name).starts_with(prefix)))
            .map(|(name, _)| format!("--{name} has no effect: {reason}"))
            .collect()
    }
}

/// Parses the arguments (without the program name) and the environment.
///
/// `load` reads the configuration file, if one is given.
pub fn parse(
    args: &[OsString],
    environment: &[(String, String)],
    load: &dyn Fn(&Path) -> Result<Vec<ConfigFileSetting>, String>,
) -> Result<EtcdAction, FlagError> {
    let mut parsed = ParsedFlags::default();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let text = to_utf8(arg)?;
        if let Some((_, reason)) = flags::UNSUPPORTED_COMMANDS.iter().find(|(command, _)| *command == text) {
            return Err(config_error(format!("'etcd {text}' is not supported: {reason}")));
        }

        let (name, value) = split_flag(text)?;
        if matches!(name, "help" | "h") {
            return Ok(EtcdAction::Help);
        }
        let Some((name, kind, _)) = FLAGS.iter().find(|(known, _, _)| known == name) else {
            return Err(parse_error(format!("flag provided but not defined: -{name}")));
        };

        let value = match value {
            Some(value) => value,
            None if kind.is_bool() => "true",
            None => match args.next() {
                Some(arg) => to_utf8(arg)?,
                None => return Err(parse_error(format!("flag needs an argument: -{name}"))),
            },
        };
        if value.is_empty() && table::NEVER_EMPTY_FLAGS.contains(&name.as_str()) {
            return Err(config_error(format!(
                "--{name} is empty: give it a value, or omit it to lift its restriction"
            )));
        }
        parsed
            .set(name, *kind, value)
            .map_err(|reason| parse_error(format!("{reason} for -{name}: parse error")))?;
    }

    if parsed.get("version") == Some("true") {
        return Ok(EtcdAction::Version);
    }

    parsed.apply_environment(environment)?;
    let file = parsed.get("config-file").filter(|file| !file.is_empty());
    if let Some(file) = file.map(PathBuf::from) {
        parsed.apply_config_file(load(&file).map_err(config_error)?)?;
    }

    parsed.validate()?;
    Ok(EtcdAction::Serve(parsed))
}

/// Splits `-NAME[=VALUE]` into its name and value. Like Go, it accepts one dash or two.
fn split_flag(text: &str) -> Result<(&str, Option<&str>), FlagError> {
    let bare = text.strip_prefix("--").or_else(|| text.strip_prefix('-'));
    let Some(bare) = bare.filter(|bare| !bare.is_empty()) else {
        return Err(parse_error(format!("'{text}' is not a valid flag")));
    };
    if bare.starts_with(['-', '=']) {
        return Err(parse_error(format!("bad flag syntax: {text}")));
    }

    Ok(match bare.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (bare, None),
    })
}

pub(crate) fn normalize_bool(value: &str) -> Result<&'static str, String> {
    match value {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok("true"),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok("false"),
        _ => Err(format!("invalid boolean value {value:?}")),
    }
}

/// Parses `NAME=BOOL[,..]`, and returns a warning for each gate, unless it asks for what a member always does.
fn feature_gate_warnings(gates: &str) -> Result<Vec<String>, FlagError> {
    let mut warnings = Vec::new();
    for gate in gates.split(',').filter(|gate| !gate.trim().is_empty()) {
        let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
        let value = normalize_bool(value.trim());
        let value = value.map_err(|reason| parse_error(format!("{reason} for feature gate {name:?}")))?;
        if (name.trim(), value) != ("InitialCorruptCheck", "true") {
            warnings.push(format!("--feature-gates has no effect: {name:?} is not configurable"));
        }
    }
    Ok(warnings)
}

fn to_utf8(arg: &OsString) -> Result<&str, FlagError> {
    let arg = arg.to_str();
    arg.ok_or_else(|| parse_error("a command-line argument is not UTF-8".to_owned()))
}

impl ParsedFlags {
    /// Sets a flag; the last value wins.
    fn set(&mut self, name: &'static str, kind: FlagKind, value: &str) -> Result<(), String> {
        let value = if kind.is_bool() { normalize_bool(value)? } else { value };
        self.values.retain(|given, _| current_name(given) != current_name(name));
        self.values.insert(name, value.to_owned());
        Ok(())
    }

    /// Applies environment variables for flags that were not given; an empty variable is treated as unset.
    fn apply_environment(&mut self, environment: &[(String, String)]) -> Result<(), FlagError> {
        for (variable, value) in environment {
            let Some(name) = variable.strip_prefix(ENV_PREFIX) else {
                continue;
            };
            let name = name.to_ascii_lowercase().replace('_', "-");
            // Container images set `ETCD_VERSION` to record their etcd version.
            if value.is_empty() || name == "version" {
                continue;
            }
            match FLAGS.iter().find(|(known, _, _)| *known == name) {
                None => self
                    .warnings
                    .push(format!("unrecognized environment variable {variable}")),
                Some((name, _, _)) if self.get(name).is_some() => {}
                Some((name, kind, _)) => self
                    .set(name, *kind, value)
                    .map_err(|reason| parse_error(format!("{reason} for {variable}: parse error")))?,
            }
        }
        Ok(())
    }

    /// A configuration file replaces all flags and variables, as in etcd.
    fn apply_config_file(&mut self, settings: Vec<ConfigFileSetting>) -> Result<(), FlagError> {
        let ignored: Vec<String> = self
            .values
            .keys()
            .filter(|name| **name != "config-file")
            .map(|name| format!("--{name}"))
            .collect();
        if !ignored.is_empty() {
            let ignored = ignored.join(", ");
            self.warnings
                .push(format!("--config-file: only the file is used, {ignored} is ignored"));
        }

        self.values.clear();
        for setting in settings {
            let ConfigFileSetting { name, value, location } = setting;
            let renamed = table::CONFIG_FILE_NAMES.iter().find(|(key, _)| *key == name);
            let name = renamed.map_or(name.as_str(), |(_, flag)| flag);
            let known = FLAGS
                .iter()
                .find(|(known, kind, _)| *known == name && !matches!(kind, FlagKind::Removed(_)));
            let known = known.filter(|(known, _, _)| !matches!(known.as_str(), "config-file" | "version"));

            let Some((name, kind, _)) = known else {
                return Err(config_error(format!("{location}: unknown setting")));
            };
            self.set(name, *kind, &value)
                .map_err(|reason| config_error(format!("{location}: {reason}")))?;
        }
        Ok(())
    }

    /// Rejects unsupported flags and warns about those with no effect.
    fn validate(&mut self) -> Result<(), FlagError> {
        for (name, kind, _) in FLAGS.iter() {
            let Some(value) = self.values.get(name.as_str()) else {
                continue;
            };

            match kind {
                FlagKind::Text if name == "feature-gates" => self.warnings.extend(feature_gate_warnings(value)?),
                FlagKind::Text | FlagKind::Bool => {}
                FlagKind::OneOf(values, reason) if !values.contains(&value.as_str()) => {
                    let known: Vec<&str> = values.iter().copied().filter(|known| !known.is_empty()).collect();
                    let known = known.join(", ");
                    return Err(config_error(format!(
                        "--{name} {value:?} is not supported: it can be {known}; {reason}"
                    )));
                }
                FlagKind::Unsupported(_) if value.is_empty() => {}
                FlagKind::Unsupported(reason) => {
                    return Err(config_error(format!("--{name} is not supported: {reason}")));
                }
                FlagKind::AlwaysOn(_) if value == "true" => {}
                FlagKind::OneOf(_, reason)
                | FlagKind::AlwaysOn(reason)
                | FlagKind::Ignored(reason)
                | FlagKind::IgnoredBool(reason) => {
                    self.warnings.push(format!("--{name} has no effect: {reason}"));
                }
                FlagKind::Removed(hint) => {
                    return Err(config_error(format!("--{name} is not supported any more: {hint}")));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_args(args: &str, environment: &[(&str, &str)]) -> Result<EtcdAction, FlagError> {
        let args: Vec<OsString> = args.split_whitespace().map(OsString::from).collect();
        let environment: Vec<(String, String)> = environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        parse(&args, &environment, &|file| {
            let setting = |name: &str, value: &str| ConfigFileSetting {
                name: name.to_owned(),
                value: value.to_owned(),
                location: format!("{} line 1: {name}", file.display()),
            };
            match file.to_str() {
                Some("sound") => Ok(vec![setting("name", "file"), setting("debug", "true")]),
                Some("odd") => Ok(vec![setting("nam", "file")]),
                Some("bad") => Ok(vec![setting("debug", "perhaps")]),
                _ => Err("gone: no such file".to_owned()),
            }
        })
    }

    fn parse_server_flags(args: &str, environment: &[(&str, &str)]) -> ParsedFlags {
        match parse_args(args, environment) {
            Ok(EtcdAction::Serve(line)) => line,
            other => panic!("{args}: {other:?}"),
        }
    }

    #[test]
    fn accepts_go_flag_syntax() {
        for args in ["--name a", "-name a", "--name=a", "-name=a", "-name b -name a"] {
            assert_eq!(parse_server_flags(args, &[]).get("name"), Some("a"), "{args}");
        }
        let line = parse_server_flags("--debug --enable-v2=T --name --odd -snapshot=false", &[]);
        assert_eq!((line.get("debug"), line.get("name")), (Some("true"), Some("--odd")));
        assert_eq!(
            line.warnings,
            ["--snapshot has no effect: it is an etcd 0.4 flag that 2.x also ignores"]
        );
        for args in ["-version", "--version", "--version=1 --name x"] {
            assert_eq!(self::parse_args(args, &[]), Ok(EtcdAction::Version), "{args}");
        }
        assert_eq!(self::parse_args("--help --nonsense", &[]), Ok(EtcdAction::Help));
    }

    #[test]
    fn flags_override_environment() {
        let environment = [
            ("ETCD_NAME", "env"),
            ("ETCD_SNAPSHOT_COUNT", "5"),
            ("ETCD_CORS", ""),
            ("ETCD_VERSION", "v3.4.23"),
            ("ETCD_NONSENSE", "1"),
            ("ETCDCTL_API", "2"),
        ];
        let line = parse_server_flags("--name flag", &environment);
        assert_eq!((line.get("name"), line.get("cors")), (Some("flag"), None));
        assert_eq!(line.get("snapshot-count"), Some("5"));
        assert_eq!(line.warnings, ["unrecognized environment variable ETCD_NONSENSE"]);
    }

    #[test]
    fn deprecating_v2_turns_it_off() {
        for (args, expected) in [
            ("", true),
            ("--enable-v2=false", false),
            ("--v2-deprecation=not-yet", true),
            ("--v2-deprecation=write-only", false),
            ("--v2-deprecation=write-only --enable-v2", true),
        ] {
            assert_eq!(parse_server_flags(args, &[]).enables_v2(), expected, "{args}");
        }
    }

    #[test]
    fn old_and_new_name_are_one_flag() {
        let old = "experimental-watch-progress-notify-interval";
        let environment = [("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", "1s")];
        for (args, expected) in [
            (String::new(), "1s"),
            (format!("--{old}=2s"), "2s"),
            (format!("--{old}=2s --watch-progress-notify-interval=3s"), "3s"),
        ] {
            assert_eq!(parse_server_flags(&args, &environment).get(old), Some(expected));
        }
        for name in table::GRADUATED_FLAGS {
            assert_eq!(
                FLAGS.iter().filter(|flag| current_name(&flag.0) == *name).count(),
                2,
                "{name}"
            );
        }
    }

    #[test]
    fn config_file_replaces_flags_and_environment() {
        let line = parse_server_flags("--name flag --config-file sound", &[("ETCD_CORS", "*")]);
        assert_eq!(
            (line.get("name"), line.get("debug"), line.get("cors")),
            (Some("file"), Some("true"), None)
        );
        assert_eq!(
            line.warnings,
            ["--config-file: only the file is used, --cors, --name is ignored"]
        );
        let line = parse_server_flags("", &[("ETCD_CONFIG_FILE", "sound")]);
        assert_eq!((line.get("name"), line.warnings.len()), (Some("file"), 0));
    }

    #[test]
    fn errors_name_the_invalid_or_unsupported_flag() {
        for (args, code, text) in [
            ("--nonsense", 2, "flag provided but not defined: -nonsense"),
            ("start", 2, "'start' is not a valid flag"),
            ("--debug true", 2, "'true' is not a valid flag"),
            ("--", 2, "'--' is not a valid flag"),
            ("---name", 2, "bad flag syntax: ---name"),
            ("--=x", 2, "bad flag syntax: --=x"),
            ("--name", 2, "flag needs an argument: -name"),
            (
                "--debug=maybe",
                2,
                "invalid boolean value \"maybe\" for -debug: parse error",
            ),
            (
                "--wal-dir a",
                1,
                "--wal-dir is not supported: log and snapshots are in --data-dir; mount the disk of your choice there",
            ),
            (
                "gateway start",
                1,
                "'etcd gateway' is not supported: 'berth proxy', or --proxy on, is a gateway to the members",
            ),
            (
                "grpc-proxy start",
                1,
                "'etcd grpc-proxy' is not supported: 'berth proxy', or --proxy on, passes gRPC on to the members",
            ),
            (
                "--peer-cert-allowed-cn=",
                1,
                "--peer-cert-allowed-cn is empty: give it a value, or omit it to lift its restriction",
            ),
            ("--config-file x", 1, "gone: no such file"),
            ("--config-file odd", 1, "odd line 1: nam: unknown setting"),
            (
                "--config-file bad",
                1,
                "bad line 1: debug: invalid boolean value \"perhaps\"",
            ),
            (
                "--feature-gates=A",
                2,
                "invalid boolean value \"\" for feature gate \"A\"",
            ),
            (
                "-peers a:7001",
                1,
                "--peers is not supported any more: name the members with --initial-cluster",
            ),
        ] {
            let error = parse_args(args, &[]).expect_err(args);
            assert_eq!((error.code, error.message.as_str()), (code, text));
        }
        parse_server_flags("--proxy off --client-cert-auth=false --cert-file= --logger zap", &[]);
        let error = parse_args("", &[("ETCD_DEBUG", "x")]).expect_err("a bad variable");
        assert_eq!(error.message, "invalid boolean value \"x\" for ETCD_DEBUG: parse error");
    }
}
