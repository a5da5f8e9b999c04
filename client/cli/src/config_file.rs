//! `--config FILE`: reads a server's flags from a TOML file. Flags override environment variables, which
//! override the file. For a store, etcd's variables have the lowest precedence.
//!
//! The keys are the flag names, all at the top level: `listen-client = ["127.0.0.1:2379"]`.

use std::ffi::OsString;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};

use berth_wire::text;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};
use toml::de::{DeTable, DeValue};

use crate::args::etcd::normalize_bool;
use crate::args::{self, Cli};

/// Maximum config file size; a file that sets every flag is far smaller.
pub(crate) const MAX_FILE_BYTES: u64 = 1 << 20;

/// Far more than a request can carry of variables, labels or a seccomp profile. A longer file is refused.
const MAX_TEXT_FILE_BYTES: u64 = 64 << 20;

/// Flags that are not allowed in a config file. A flag that the help merely hides, such as `--ca-file`, is allowed.
const COMMAND_LINE_ONLY_FLAGS: [&str; 4] = ["config", "help", "until-stdin-ends", "version"];

/// An error from parsing the command line or the config file.
#[derive(Debug)]
pub(crate) enum ConfigError {
    /// The arguments are invalid or request help.
    Arguments(clap::Error),
    /// The config file is invalid; the message names the file, line and key.
    File(String),
}

impl From<clap::Error> for ConfigError {
    fn from(error: clap::Error) -> Self {
        Self::Arguments(error)
    }
}

/// Parses the arguments, the environment and the config file.
pub(crate) fn parse(argv: &[OsString]) -> Result<Cli, ConfigError> {
    // Try the fast single-command parser, then the full one. Read the config file only afterwards, because it
    // may be a pipe that can be read only once.
    let single = || args::fast_parser::parser_for(argv);
    match single().try_get_matches_from(argv).and_then(cli_from_matches) {
        Ok(cli) => reparse_with_config_defaults(cli, single, argv),
        Err(_) => reparse_with_config_defaults(
            cli_from_matches(Cli::command().try_get_matches_from(argv)?)?,
            Cli::command,
            argv,
        ),
    }
}

/// Reparses a server's command line, using its config file and the `ETCD_*` environment variables as defaults.
fn reparse_with_config_defaults(
    cli: Cli,
    parser: impl FnOnce() -> Command,
    argv: &[OsString],
) -> Result<Cli, ConfigError> {
    let Some((server, file)) = server_and_config_file(&cli) else {
        return Ok(cli);
    };

    let mut command = parser();
    let mut defaults = Vec::new();
    if server == "store" {
        let variable = |name: &str| std::env::var(name).ok();
        defaults = settings_from_etcd_env(&command, variable).map_err(ConfigError::File)?;
    }
    if let Some(file) = file {
        let text = read(file).map_err(ConfigError::File)?;
        defaults.extend(parse_toml_settings(&command, server, file, &text).map_err(ConfigError::File)?);
    }
    if defaults.is_empty() {
        return Ok(cli);
    }

    command = command.mut_subcommand(server, |mut command| {
        for (id, value) in defaults {
            command = command.mut_arg(id, |arg| with_default(arg, value));
        }
        command
    });
    Ok(cli_from_matches(command.try_get_matches_from(argv)?)?)
}

/// Builds the `Cli` and records whether `--host` and `--endpoints` came from the command line. Their
/// environment variables are meant for clients and must not affect a server.
fn cli_from_matches(matches: ArgMatches) -> Result<Cli, clap::Error> {
    let mut cli = Cli::from_arg_matches(&matches)?;
    let typed = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
    cli.global.host_typed = typed("host");
    cli.global.endpoints_typed = typed("endpoints");
    cli.global.endpoints_default = matches.value_source("endpoints") == Some(ValueSource::DefaultValue);
    Ok(cli)
}

/// The server subcommand being run, if any, and its config file.
fn server_and_config_file(cli: &Cli) -> Option<(&'static str, Option<&Path>)> {
    let (server, file) = if let args::Command::Serve(args) = &cli.command {
        ("serve", &args.config)
    } else if let args::Command::Store(args) = &cli.command {
        ("store", &args.config)
    } else if let args::Command::Engine(args) = &cli.command {
        ("engine", &args.config)
    } else {
        return None;
    };
    Some((server, file.as_deref()))
}

/// Reads store settings from `ETCD_<FLAG>` variables, under either Berth's or etcd's flag name.
fn settings_from_etcd_env(
    command: &Command,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Vec<(String, String)>, String> {
    if let Some(name) = unread_restriction(&variable) {
        return Err(format!(
            "{name}: it may restrict access, and this command cannot obey it. Unset it, or link the binary as etcd"
        ));
    }

    let mut defaults = Vec::new();
    let store = command.find_subcommand("store");
    for arg in store.into_iter().flat_map(Command::get_arguments) {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        let names = arg.get_long().into_iter().chain(aliases);
        for name in names.filter(|name| !COMMAND_LINE_ONLY_FLAGS.contains(name)) {
            let name = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            if let Some(value) = variable(&name).filter(|value| !value.is_empty()) {
                let invalid = |reason| format!("{name}: {reason}");
                let value = if matches!(arg.get_action(), ArgAction::SetTrue) {
                    normalize_bool(&value).map_err(invalid)?
                } else {
                    &value
                };
                validate_value(arg, value).map_err(invalid)?;
                defaults.push((arg.get_id().to_string(), value.to_owned()));
            }
        }
    }
    Ok(defaults)
}

/// A variable with which etcd would admit less, and which has no flag in `berth store`.
fn unread_restriction(variable: impl Fn(&str) -> Option<String>) -> Option<&'static str> {
    type Restricts = fn(&str) -> bool;
    let is_not_true = |value: &str| normalize_bool(value) != Ok("true");
    let restrictions: [(&str, Restricts); 5] = [
        ("ETCD_CONFIG_FILE", |file| Path::new(file).exists()),
        ("ETCD_ENABLE_GRPC_GATEWAY", is_not_true),
        ("ETCD_ENABLE_V2", is_not_true),
        ("ETCD_PROXY", |mode| mode == "readonly"),
        ("ETCD_V2_DEPRECATION", |stage| stage != "not-yet"),
    ];
    restrictions.into_iter().find_map(|(name, restricts)| {
        let value = variable(name).filter(|value| !value.is_empty())?;
        restricts(&value).then_some(name)
    })
}

/// The directory with the configuration and contexts of Docker's client.
pub(crate) fn docker_directory() -> Option<PathBuf> {
    let named = std::env::var_os("DOCKER_CONFIG").filter(|path| !path.is_empty());
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker"));
    named.map(PathBuf::from).or_else(home)
}

/// Reads a config file, enforcing the size limit.
pub(crate) fn read(file: &Path) -> Result<String, String> {
    let text = File::open(file).and_then(|opened| text::read(opened, MAX_FILE_BYTES));
    text.map_err(|error| format!("{}: {error}", file.display()))
}

/// Reads any other text file of the user. The error lacks the file's name.
pub(crate) fn read_text_file(file: &Path) -> std::io::Result<String> {
    text::read(File::open(file)?, MAX_TEXT_FILE_BYTES)
}

/// Makes a config file value the default of its flag. clap needs a `'static` string; leaking is fine because
/// this runs once per process.
fn with_default(arg: Arg, value: String) -> Arg {
    let value: &'static str = value.leak();
    arg.default_value(value)
}

/// Parses a config file into pairs of flag ID and value, in command-line syntax.
fn parse_toml_settings(
    command: &Command,
    server: &str,
    file: &Path,
    text: &str,
) -> Result<Vec<(String, String)>, String> {
    let error_at = |span: Range<usize>, message: &str| {
        let before = text.get(..span.start).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        format!("{} line {line}: {message}", file.display())
    };
    let table = DeTable::parse(text).map_err(|error| error_at(error.span().unwrap_or_default(), error.message()))?;

    let server_command = command.find_subcommand(server);
    let mut defaults = Vec::new();
    for (key, value) in table.get_ref() {
        let name: &str = key.get_ref();
        let Some(arg) = server_command.and_then(|command| find_setting(command, name)) else {
            return Err(error_at(
                key.span(),
                &format!("{name}: berth {server} has no such setting"),
            ));
        };

        let invalid = |reason: &str| error_at(value.span(), &format!("{name}: {reason}"));
        let value = to_flag_value(value.get_ref(), arg).map_err(invalid)?;
        validate_value(arg, &value).map_err(|reason| invalid(&reason))?;
        defaults.push((arg.get_id().to_string(), value));
    }
    Ok(defaults)
}

/// The server's flag `name`, if a config file may set it.
fn find_setting<'a>(server: &'a Command, name: &str) -> Option<&'a Arg> {
    if COMMAND_LINE_ONLY_FLAGS.contains(&name) {
        return None;
    }
    server.get_arguments().find(|arg| arg.get_long() == Some(name))
}

/// Converts a TOML value to command-line syntax.
pub(crate) fn to_flag_value(value: &DeValue<'_>, arg: &Arg) -> Result<String, &'static str> {
    let switch = matches!(arg.get_action(), ArgAction::SetTrue);
    match value {
        DeValue::Boolean(value) if switch => Ok(value.to_string()),
        _ if switch => Err("it must be true or false"),
        DeValue::String(text) => Ok(text.clone().into_owned()),
        DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().to_owned()),
        DeValue::Array(list) => {
            let items = list.iter().map(|item| {
                let text = item.get_ref().as_str().filter(|text| !text.contains(','));
                let text = text.ok_or("it must be a list of strings without commas")?;
                Ok(text.to_owned())
            });
            Ok(items.collect::<Result<Vec<_>, &str>>()?.join(","))
        }
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) | DeValue::Table(_) => {
            Err("it must be a string, a number, or a list of strings")
        }
    }
}

/// Validates a config file value with the clap parser of the corresponding flag.
pub(crate) fn validate_value(arg: &Arg, value: &str) -> Result<(), String> {
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        return Ok(());
    }
    let parser = Command::new("setting").no_binary_name(true).arg(arg.clone());
    let argument = format!("--{}={value}", arg.get_long().unwrap_or_default());
    let checked = parser.try_get_matches_from([argument]);
    checked.map(drop).map_err(|error| {
        let text = error.render().to_string();
        let first = text.lines().next().unwrap_or_default();
        first.strip_prefix("error: ").unwrap_or(first).to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_string(server: &str, text: &str) -> String {
        match parse_toml_settings(&Cli::command(), server, Path::new("f"), text) {
            Ok(defaults) => defaults
                .into_iter()
                .map(|(id, value)| format!("{id}={value}"))
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error,
        }
    }

    #[test]
    fn config_keys_map_to_server_flags() {
        let text = "name = \"a\"\nlisten-client = [\"127.0.0.1:1\", \"127.0.0.1:2\"]\nsnapshot-count = 7\n";
        assert_eq!(
            parse_to_string("store", text),
            "listen_client=127.0.0.1:1,127.0.0.1:2 name=a snapshot_count=7"
        );
        assert_eq!(
            parse_to_string("engine", "stop-containers = true"),
            "stop_containers=true"
        );
        assert_eq!(parse_to_string("serve", "ttl = 5\nname = \"x\""), "name=x ttl=5");
        assert_eq!(parse_to_string("store", "ca-file = \"ca.pem\""), "ca_file=ca.pem");
        assert_eq!(parse_to_string("store", "# nothing\n"), "");
    }

    #[test]
    fn no_restriction_in_etcds_variables_is_ignored() {
        for (name, value, expected) in [
            ("ETCD_CONFIG_FILE", "/dev/null", None),
            ("ETCD_CONFIG_FILE", "/gone", Some("")),
            ("ETCD_ENABLE_V2", "0", None),
            ("ETCD_ENABLE_V2", "true", Some("")),
            ("ETCD_ENABLE_V2", "", Some("")),
            ("ETCD_ENABLE_GRPC_GATEWAY", "false", None),
            ("ETCD_V2_DEPRECATION", "write-only", None),
            ("ETCD_PROXY", "readonly", None),
            ("ETCD_PROXY", "off", Some("")),
            ("ETCD_MAX_WALS", "5", Some("")),
            ("ETCD_CLIENT_CERT_AUTH", "1", Some("true")),
            ("ETCD_CLIENT_CERT_AUTH", "yes", None),
            ("ETCD_CA_FILE", "ca.pem", Some("ca.pem")),
            ("ETCD_PEER_CA_FILE", "ca.pem", Some("ca.pem")),
            ("ETCD_AUTH_TOKEN_TTL", "60", Some("60")),
        ] {
            let variable = |wanted: &str| (wanted == name).then(|| value.to_owned());
            let settings = settings_from_etcd_env(&Cli::command(), variable).ok();

            let values = settings.map(|settings| String::from_iter(settings.into_iter().map(|(_, value)| value)));
            assert_eq!(values.as_deref(), expected, "{name}={value}");
        }
    }

    #[test]
    fn etcd_env_vars_map_to_flags() {
        let variable = |name: &str| match name {
            "ETCD_INITIAL_CLUSTER_STATE" => Some("existing".to_owned()),
            "ETCD_LISTEN_CLIENT_URLS" => Some("http://127.0.0.1:1".to_owned()),
            "ETCD_NAME" => Some(String::new()),
            _ => None,
        };
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            settings_from_etcd_env(&Cli::command(), variable),
            Ok(vec![
                pair("listen_client", "http://127.0.0.1:1"),
                pair("initial_cluster_state", "existing")
            ])
        );
        let invalid = |name: &str| (name == "ETCD_SNAPSHOT_COUNT").then(|| "x".to_owned());
        let error = settings_from_etcd_env(&Cli::command(), invalid).expect_err("an error");
        assert!(error.starts_with("ETCD_SNAPSHOT_COUNT: "), "{error}");
    }

    #[test]
    fn errors_name_the_key_and_line() {
        for (server, text, expected) in [
            (
                "store",
                "\nnam = \"a\"",
                "f line 2: nam: berth store has no such setting",
            ),
            ("store", "ttl = 5", "f line 1: ttl: berth store has no such setting"),
            (
                "store",
                "config = \"x\"",
                "f line 1: config: berth store has no such setting",
            ),
            (
                "store",
                "until-stdin-ends = true",
                "f line 1: until-stdin-ends: berth store has no such setting",
            ),
            (
                "store",
                "name = 1.5",
                "f line 1: name: it must be a string, a number, or a list of strings",
            ),
            (
                "store",
                "[store]\nname = \"a\"",
                "f line 1: store: berth store has no such setting",
            ),
            (
                "engine",
                "stop-containers = 1",
                "f line 1: stop-containers: it must be true or false",
            ),
            (
                "store",
                "listen-client = [1]",
                "f line 1: listen-client: it must be a list of strings without commas",
            ),
        ] {
            assert_eq!(parse_to_string(server, text), expected);
        }
        let number = parse_to_string("store", "snapshot-count = 0");
        assert!(
            number.starts_with("f line 1: snapshot-count: ") && number.contains("'0'"),
            "{number}"
        );
        let broken = parse_to_string("store", "name = \"a\"\nname = \n");
        assert!(broken.starts_with("f line 2: "), "{broken}");
    }
}
