//! The flags of etcd 0.4 to 3.6, and how each is handled.
//!
//! Flags shared with `berth store` and `berth proxy` are defined by those commands. They are accepted here
//! under etcd's names, which are declared as aliases where the names differ.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Args, Command};

use super::table::{ETCD_ONLY_FLAGS, GRADUATED_FLAGS};
use super::{FlagError, ParsedFlags, parse_error};
use crate::args::{ProxyArgs, StoreFlags};

/// How an etcd flag is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagKind {
    /// A supported flag that takes a string value.
    Text,
    /// A boolean flag, given as `--flag` or with a value, such as `--flag=true`.
    Bool,
    /// An ignored flag that accepts only the listed values; the string explains why.
    OneOf(&'static [&'static str], &'static str),
    /// A flag that is rejected unless its value is empty; the string explains why it is unsupported.
    Unsupported(&'static str),
    /// A boolean flag that is always on; `false` is ignored with the given reason.
    AlwaysOn(&'static str),
    /// A flag whose value is accepted but ignored; the string explains why.
    Ignored(&'static str),
    /// A boolean flag that is ignored.
    IgnoredBool(&'static str),
    /// A removed flag; the string names its replacement.
    Removed(&'static str),
}

impl FlagKind {
    pub(super) fn is_bool(self) -> bool {
        matches!(self, FlagKind::Bool | FlagKind::AlwaysOn(_) | FlagKind::IgnoredBool(_))
    }
}

/// Unsupported etcd subcommands, each with its alternative.
pub(super) const UNSUPPORTED_COMMANDS: [(&str, &str); 2] = [
    ("gateway", "'berth proxy', or --proxy on, is a gateway to the members"),
    (
        "grpc-proxy",
        "'berth proxy', or --proxy on, passes gRPC on to the members",
    ),
];

/// Default client URLs, for both etcd 2.x and 0.x clients.
pub const DEFAULT_CLIENT_URLS: &str = "http://localhost:2379,http://localhost:4001";
/// Default peer URL.
pub const DEFAULT_PEER_URLS: &str = "http://localhost:2380";

/// etcd's defaults where they differ from those of `berth store`.
const ETCD_DEFAULTS: [(&str, &str); 4] = [
    ("listen-client-urls", DEFAULT_CLIENT_URLS),
    ("listen-peer-urls", DEFAULT_PEER_URLS),
    ("initial-cluster-token", "etcd-cluster"),
    ("discovery-fallback", "proxy"),
];

/// Prefix of the flags that apply only in proxy mode.
pub(super) const GATEWAY_FLAG_PREFIX: &str = "proxy-";

/// A flag's name, kind and help text; the help is empty for flags with no effect.
pub(super) type Flag = (String, FlagKind, String);

/// All recognized etcd flags.
pub(super) static FLAGS: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let store_command = build_clap_command::<StoreFlags>();
    let gateway_command = build_clap_command::<ProxyArgs>();
    let gateway = gateway_command
        .get_arguments()
        .filter(|flag| etcd_name(flag).starts_with(GATEWAY_FLAG_PREFIX));
    let shared = store_command.get_arguments().chain(gateway).map(|flag| {
        let kind = if is_switch(flag) {
            FlagKind::Bool
        } else {
            FlagKind::Text
        };
        let mut help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        if let Some(default) = default_flag_value(flag).filter(|_| kind == FlagKind::Text) {
            help += &format!(" ({default})");
        }
        (etcd_name(flag).to_owned(), kind, help)
    });
    let etcd_only = ETCD_ONLY_FLAGS
        .iter()
        .map(|(name, kind, help)| ((*name).to_owned(), *kind, (*help).to_owned()));
    let mut flags: Vec<Flag> = shared.chain(etcd_only).collect();
    let renamed = flags.iter().filter(|(name, ..)| current_name(name) != name);
    let renamed = renamed.map(|(name, kind, help)| (current_name(name).to_owned(), *kind, help.clone()));
    flags.extend(renamed.collect::<Vec<_>>());
    flags
});

/// A flag's name in etcd 3.6.
pub(super) fn current_name(name: &str) -> &str {
    let bare = name.strip_prefix("experimental-");
    bare.filter(|bare| GRADUATED_FLAGS.contains(bare)).unwrap_or(name)
}

/// Builds a clap command from a server's flags, with environment variables disabled.
fn build_clap_command<F: Args>() -> Command {
    let command = Command::new("etcd").no_binary_name(true);
    F::augment_args(command).mut_args(|flag| flag.env(Resettable::Reset))
}

/// etcd's name for a flag.
fn etcd_name(flag: &Arg) -> &str {
    let aliases = flag.get_all_aliases().unwrap_or_default();
    let alias = aliases.first().copied();
    alias.or(flag.get_long()).unwrap_or_default()
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

fn default_flag_value(flag: &Arg) -> Option<String> {
    if let Some((_, value)) = ETCD_DEFAULTS.iter().find(|(known, _)| *known == etcd_name(flag)) {
        return Some((*value).to_owned());
    }
    let values = flag.get_default_values().iter();
    let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
    Some(values.join(",")).filter(|values| !values.is_empty())
}

impl ParsedFlags {
    /// The values as the flags of `berth store`.
    pub fn store_flags(&self) -> Result<StoreFlags, FlagError> {
        self.to_clap_flags()
    }

    /// The values as the flags of `berth proxy`.
    pub fn proxy_flags(&self) -> Result<ProxyArgs, FlagError> {
        self.to_clap_flags()
    }

    /// Converts the parsed values into a server's clap flags; an empty value is treated as unset.
    fn to_clap_flags<F: Args>(&self) -> Result<F, FlagError> {
        let command = build_clap_command::<F>();
        let args = command.get_arguments().filter_map(|flag| {
            let long = flag.get_long()?;
            let given = self.get(etcd_name(flag)).filter(|value| !value.is_empty());
            // `--snapshot-count 0` means the default.
            let given = given.filter(|value| *value != "0" || etcd_name(flag) != "snapshot-count");
            if is_switch(flag) {
                return (given == Some("true")).then(|| format!("--{long}"));
            }
            let value = given.map(str::to_owned).or_else(|| default_flag_value(flag))?;
            Some(format!("--{long}={value}"))
        });
        let args: Vec<OsString> = args.map(OsString::from).collect();
        let matches = command.clone().try_get_matches_from(args);
        let flags = matches.and_then(|matches| F::from_arg_matches(&matches));
        flags.map_err(|error| invalid_value_error(&command, &error))
    }
}

/// Converts a clap value error to the wording of Go's `flag` package.
fn invalid_value_error(command: &Command, error: &clap::Error) -> FlagError {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        Some(_) | None => "",
    };
    let long = text(ContextKind::InvalidArg).trim_start_matches("--");
    let long = long.split([' ', '=']).next().unwrap_or_default();
    let mut flags = command.get_arguments();
    let flag = flags.find(|flag| flag.get_long() == Some(long)).map_or(long, etcd_name);
    let reason = match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => {
            format!("it can be {}", values.join(" or "))
        }
        Some(_) | None => "parse error".to_owned(),
    };
    let value = text(ContextKind::InvalidValue);
    parse_error(format!("invalid value {value:?} for flag -{flag}: {reason}"))
}

/// The flags that have an effect, with their help text.
pub fn documented_flags() -> impl Iterator<Item = (&'static str, &'static str)> {
    let flags = FLAGS.iter().filter(|(_, _, help)| !help.is_empty());
    flags.map(|(name, _, help)| (name.as_str(), help.as_str()))
}
