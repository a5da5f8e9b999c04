//! The flags of etcd 0.4 to 3.5, and how each is handled.
//!
//! Flags shared with `berth store` and `berth proxy` are defined by those commands. They are accepted here
//! under etcd's names, which are declared as aliases where the names differ.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Args, Command};

use super::{FlagError, ParsedFlags, parse_error};
use crate::args::{ProxyArgs, StoreFlags};

/// How an etcd flag is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagKind {
    /// A supported flag that takes a string value.
    Text,
    /// A boolean flag, given as `--flag` or with a value, such as `--flag=true`.
    Bool,
    /// A flag that accepts only the listed values; the string explains why others are rejected.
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
    pub(super) fn is_bool(self, name: &str) -> bool {
        let bools = matches!(self, FlagKind::Bool | FlagKind::AlwaysOn(_) | FlagKind::IgnoredBool(_));
        bools || name == "enable-v2"
    }
}

const LOG_OUTPUTS: FlagKind = FlagKind::OneOf(&["", "default", "stderr"], "the log goes to standard error");
const IGNORED_LEGACY_FLAG: FlagKind = FlagKind::Ignored(LEGACY_IGNORED_REASON);
const IGNORED_LEGACY_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(LEGACY_IGNORED_REASON);
const LEGACY_IGNORED_REASON: &str = "it is an etcd 0.4 flag that 2.x also ignores";
const IGNORED_BACKEND_FLAG: FlagKind = FlagKind::Ignored(BACKEND_IGNORED_REASON);
const IGNORED_BACKEND_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(BACKEND_IGNORED_REASON);
const BACKEND_IGNORED_REASON: &str = "it tunes etcd's database, and a member keeps the keys of v3 in memory";
const GRPC_TUNING_IGNORED_REASON: &str = "a connection allows 10,000 streams and is never closed for sending pings";
const CLIENT_CERT_IGNORED_REASON: &str = "a member serves JSON directly, without a gRPC connection to itself";
const AUTH_TOKEN_IGNORED_REASON: &str = "a token is valid until the password changes";

const SOCKET_REUSE_IGNORED_REASON: &str = "a port is free again as soon as its process exits";
const RAFT_TIMEOUT_IGNORED_REASON: &str = "unresponsive members are detected by heartbeats";
const PEER_CLIENT_CERT_UNSUPPORTED: &str = "a member authenticates to its peers with --peer-cert-file";
const LOG_ROTATION_IGNORED_REASON: &str = "the log goes to standard error";
const TRACING_IGNORED_REASON: &str = "there are no traces; /metrics reports request latency";

/// Unsupported etcd subcommands, each with its alternative.
pub(super) const UNSUPPORTED_COMMANDS: [(&str, &str); 2] = [
    ("gateway", "'berth proxy', or --proxy on, is a gateway to the members"),
    (
        "grpc-proxy",
        "'berth proxy', or --proxy on, passes gRPC on to the members",
    ),
];

/// Default client URLs, for both etcd 2.x and 0.x clients.
pub(crate) const DEFAULT_CLIENT_URLS: &str = "http://localhost:2379,http://localhost:4001";
/// Default peer URL.
pub(crate) const DEFAULT_PEER_URLS: &str = "http://localhost:2380";

/// etcd's defaults where they differ from those of `berth store`.
const ETCD_DEFAULTS: [(&str, &str); 4] = [
    ("listen-client-urls", DEFAULT_CLIENT_URLS),
    ("listen-peer-urls", DEFAULT_PEER_URLS),
    ("initial-cluster-token", "etcd-cluster"),
    ("discovery-fallback", "proxy"),
];

/// Prefix of the flags that apply only in proxy mode.
const GATEWAY_FLAG_PREFIX: &str = "proxy-";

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
    shared.chain(etcd_only).collect()
});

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
    /// Converts the parsed values into a server's clap flags; an empty value is treated as unset.
    pub(crate) fn to_clap_flags<F: Args>(&self) -> Result<F, FlagError> {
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

/// Flags that only etcd has, with help text for those that have an effect.
const ETCD_ONLY_FLAGS: &[(&str, FlagKind, &str)] = &[
    ("data-dir", FlagKind::Text, "Data directory (NAME.etcd)"),
    (
        "log-level",
        FlagKind::Text,
        "Minimum log level: debug, info, warn, error, panic or fatal (info)",
    ),
    ("debug", FlagKind::Bool, "The same as --log-level debug"),
    ("version", FlagKind::Bool, "Print the version and exit"),
    (
        "addr",
        FlagKind::Text,
        "HOST:PORT, etcd 0.4 form of --advertise-client-urls",
    ),
    (
        "bind-addr",
        FlagKind::Text,
        "HOST:PORT, etcd 0.4 form of --listen-client-urls",
    ),
    (
        "peer-addr",
        FlagKind::Text,
        "HOST:PORT, etcd 0.4 form of --initial-advertise-peer-urls",
    ),
    (
        "peer-bind-addr",
        FlagKind::Text,
        "HOST:PORT, etcd 0.4 form of --listen-peer-urls",
    ),
    (
        "enable-v2",
        FlagKind::OneOf(&["true"], "the v2 API is always served"),
        "",
    ),
    (
        "logger",
        FlagKind::OneOf(&["", "zap", "capnslog"], "there is only one log format"),
        "",
    ),
    ("log-outputs", LOG_OUTPUTS, ""),
    ("log-output", LOG_OUTPUTS, ""),
    (
        "proxy",
        FlagKind::Text,
        "Set to on or readonly: a gateway to the members of --initial-cluster (off)",
    ),
    (
        "config-file",
        FlagKind::Text,
        "YAML configuration file; if set, all other flags and variables are ignored",
    ),
    (
        "wal-dir",
        FlagKind::Unsupported("log and snapshots are in --data-dir; mount the disk of your choice there"),
        "",
    ),
    (
        "enable-pprof",
        FlagKind::IgnoredBool("there are no Go profiles; see /metrics and /debug/vars"),
        "",
    ),
    (
        "peers",
        FlagKind::Removed("name the members with --initial-cluster"),
        "",
    ),
    (
        "peers-file",
        FlagKind::Removed("name the members with --initial-cluster"),
        "",
    ),
    // etcd 0.4 flags that 2.x accepts and ignores.
    ("cluster-active-size", IGNORED_LEGACY_FLAG, ""),
    ("cluster-remove-delay", IGNORED_LEGACY_FLAG, ""),
    ("cluster-sync-interval", IGNORED_LEGACY_FLAG, ""),
    ("config", IGNORED_LEGACY_FLAG, ""),
    ("max-result-buffer", IGNORED_LEGACY_FLAG, ""),
    ("max-retry-attempts", IGNORED_LEGACY_FLAG, ""),
    ("peer-heartbeat-interval", IGNORED_LEGACY_FLAG, ""),
    ("peer-election-timeout", IGNORED_LEGACY_FLAG, ""),
    ("retry-interval", IGNORED_LEGACY_FLAG, ""),
    ("force", IGNORED_LEGACY_BOOL_FLAG, ""),
    ("snapshot", IGNORED_LEGACY_BOOL_FLAG, ""),
    ("v", IGNORED_LEGACY_BOOL_FLAG, ""),
    ("vv", IGNORED_LEGACY_BOOL_FLAG, ""),
    // etcd flags for behaviour that is always on or not configurable in Berth.
    (
        "strict-reconfig-check",
        FlagKind::AlwaysOn("membership changes that could lose quorum are always rejected"),
        "",
    ),
    ("pre-vote", FlagKind::AlwaysOn("pre-vote is always enabled"), ""),
    (
        "initial-election-tick-advance",
        FlagKind::IgnoredBool("a starting member waits the full election timeout"),
        "",
    ),
    (
        "max-snapshots",
        FlagKind::Ignored("the newest two snapshots are kept"),
        "",
    ),
    (
        "max-wals",
        FlagKind::Ignored("the log is kept back to the older snapshot"),
        "",
    ),
    (
        "metrics",
        FlagKind::OneOf(&["", "basic", "extensive"], "/metrics always includes all metrics"),
        "",
    ),
    (
        "log-package-levels",
        FlagKind::Ignored("there is one level, --log-level, which PUT /config/local/log changes"),
        "",
    ),
    (
        "experimental-initial-corrupt-check",
        FlagKind::AlwaysOn("log and snapshots are checked at every start"),
        "",
    ),
    (
        "experimental-corrupt-check-time",
        FlagKind::Ignored("log and snapshots are checked at every start"),
        "",
    ),
    (
        "experimental-warning-apply-duration",
        FlagKind::Ignored("/metrics reports request latency"),
        "",
    ),
    (
        "experimental-enable-v2v3",
        FlagKind::Unsupported("v2 has a separate keyspace"),
        "",
    ),
    // Flags added in etcd 3.5.
    (
        "listen-client-http-urls",
        FlagKind::Unsupported("all client traffic is HTTP: list the URLs in --listen-client-urls"),
        "",
    ),
    (
        "socket-reuse-port",
        FlagKind::IgnoredBool(SOCKET_REUSE_IGNORED_REASON),
        "",
    ),
    (
        "socket-reuse-address",
        FlagKind::IgnoredBool(SOCKET_REUSE_IGNORED_REASON),
        "",
    ),
    ("raft-read-timeout", FlagKind::Ignored(RAFT_TIMEOUT_IGNORED_REASON), ""),
    ("raft-write-timeout", FlagKind::Ignored(RAFT_TIMEOUT_IGNORED_REASON), ""),
    ("v2-deprecation", FlagKind::Ignored("the v2 API stays"), ""),
    ("client-cert-file", FlagKind::Ignored(CLIENT_CERT_IGNORED_REASON), ""),
    ("client-key-file", FlagKind::Ignored(CLIENT_CERT_IGNORED_REASON), ""),
    (
        "peer-client-cert-file",
        FlagKind::Unsupported(PEER_CLIENT_CERT_UNSUPPORTED),
        "",
    ),
    (
        "peer-client-key-file",
        FlagKind::Unsupported(PEER_CLIENT_CERT_UNSUPPORTED),
        "",
    ),
    (
        "self-signed-cert-validity",
        FlagKind::Ignored("self-signed certificates are valid for ten years"),
        "",
    ),
    (
        "enable-log-rotation",
        FlagKind::IgnoredBool(LOG_ROTATION_IGNORED_REASON),
        "",
    ),
    (
        "log-rotation-config-json",
        FlagKind::Ignored(LOG_ROTATION_IGNORED_REASON),
        "",
    ),
    (
        "unsafe-no-fsync",
        FlagKind::IgnoredBool("writes are always synced to disk before they are acknowledged"),
        "",
    ),
    (
        "experimental-enable-distributed-tracing",
        FlagKind::IgnoredBool(TRACING_IGNORED_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-address",
        FlagKind::Ignored(TRACING_IGNORED_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-service-name",
        FlagKind::Ignored(TRACING_IGNORED_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-instance-id",
        FlagKind::Ignored(TRACING_IGNORED_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-sampling-rate",
        FlagKind::Ignored(TRACING_IGNORED_REASON),
        "",
    ),
    // v3 API flags.
    (
        "enable-grpc-gateway",
        FlagKind::AlwaysOn("v3 is always served as JSON too"),
        "",
    ),
    ("backend-bbolt-freelist-type", IGNORED_BACKEND_FLAG, ""),
    ("experimental-compact-hash-check-enabled", IGNORED_BACKEND_BOOL_FLAG, ""),
    ("experimental-compact-hash-check-time", IGNORED_BACKEND_FLAG, ""),
    (
        "experimental-enable-lease-checkpoint-persist",
        IGNORED_BACKEND_BOOL_FLAG,
        "",
    ),
    ("experimental-compaction-sleep-interval", IGNORED_BACKEND_FLAG, ""),
    ("experimental-downgrade-check-time", IGNORED_BACKEND_FLAG, ""),
    ("experimental-memory-mlock", IGNORED_BACKEND_BOOL_FLAG, ""),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        IGNORED_BACKEND_BOOL_FLAG,
        "",
    ),
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        IGNORED_BACKEND_FLAG,
        "",
    ),
    (
        "experimental-stop-grpc-service-on-defrag",
        IGNORED_BACKEND_BOOL_FLAG,
        "",
    ),
    ("backend-batch-interval", IGNORED_BACKEND_FLAG, ""),
    ("backend-batch-limit", IGNORED_BACKEND_FLAG, ""),
    (
        "max-concurrent-streams",
        FlagKind::Ignored(GRPC_TUNING_IGNORED_REASON),
        "",
    ),
    (
        "grpc-keepalive-min-time",
        FlagKind::Ignored(GRPC_TUNING_IGNORED_REASON),
        "",
    ),
    (
        "grpc-keepalive-interval",
        FlagKind::Ignored(GRPC_TUNING_IGNORED_REASON),
        "",
    ),
    (
        "grpc-keepalive-timeout",
        FlagKind::Ignored(GRPC_TUNING_IGNORED_REASON),
        "",
    ),
    ("auth-token", FlagKind::Ignored(AUTH_TOKEN_IGNORED_REASON), ""),
    ("auth-token-ttl", FlagKind::Ignored(AUTH_TOKEN_IGNORED_REASON), ""),
    (
        "bcrypt-cost",
        FlagKind::Ignored("passwords are hashed with the cost 10"),
        "",
    ),
    ("experimental-backend-bbolt-freelist-type", IGNORED_BACKEND_FLAG, ""),
    ("experimental-compaction-batch-limit", IGNORED_BACKEND_FLAG, ""),
    ("experimental-enable-lease-checkpoint", IGNORED_BACKEND_BOOL_FLAG, ""),
];

/// The flags that have an effect, with their help text.
pub(crate) fn documented_flags() -> impl Iterator<Item = (&'static str, &'static str)> {
    let flags = FLAGS.iter().filter(|(_, _, help)| !help.is_empty());
    flags.map(|(name, _, help)| (name.as_str(), help.as_str()))
}
