//! The flags of `etcd`: which there are, of 0.4 to 3.5, and what becomes of each.
//!
//! Those that `berth store` and `berth proxy` have are defined there. They count here under the names that etcd has for them,
//! which are their aliases where the names differ.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Args, Command};

use super::{FlagError, ParsedFlags, parse_error};
use crate::args::{ProxyArgs, StoreFlags};

/// How a flag is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagKind {
    /// With a value.
    Text,
    /// Without a value, or with `=true` and the like.
    Bool,
    /// With a value that has to be one of these, and why.
    OneOf(&'static [&'static str], &'static str),
    /// With no other value than the empty one, and why.
    Unsupported(&'static str),
    /// Without a value: true is how it is, false has no effect, and why.
    AlwaysOn(&'static str),
    /// With a value that has no effect, and why.
    Ignored(&'static str),
    /// Without a value, and without effect.
    IgnoredBool(&'static str),
    /// Gone; the text says what takes its place.
    Removed(&'static str),
}

impl FlagKind {
    pub(super) fn is_bool(self, name: &str) -> bool {
        let bools = matches!(
            self,
            FlagKind::Bool | FlagKind::AlwaysOn(_) | FlagKind::IgnoredBool(_)
        );
        bools || name == "enable-v2"
    }
}

const LOG_OUTPUTS: FlagKind = FlagKind::OneOf(&["", "default", "stderr"], "the log goes to standard error");
const LEGACY_FLAG: FlagKind = FlagKind::Ignored(LEGACY_REASON);
const LEGACY_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(LEGACY_REASON);
const LEGACY_REASON: &str = "2.x takes it from command lines of 0.4, and ignores it as well";
const BACKEND_FLAG: FlagKind = FlagKind::Ignored(BACKEND_REASON);
const BACKEND_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(BACKEND_REASON);
const BACKEND_REASON: &str = "it tunes etcd's database, and a member keeps the keys of v3 in memory";
const GRPC_TUNING_REASON: &str = "a connection may have 10,000 calls, and is never cut for its pings";
const CLIENT_CERT_REASON: &str = "a member answers JSON itself, and is no client of its own gRPC";
const AUTH_TOKEN_REASON: &str = "a token is good until the password changes";

const SOCKET_REUSE_REASON: &str = "a port is free again as soon as its process has ended";
const RAFT_TIMEOUT_REASON: &str = "a member that does not answer is known by its heartbeats";
const PEER_CLIENT_CERT_REASON: &str = "a member shows the others the certificate of --peer-cert-file";
const LOG_ROTATION_REASON: &str = "the log goes to standard error";
const TRACING_REASON: &str = "there are no traces; /metrics tells how long requests take";

/// Words that etcd takes in place of flags.
pub(super) const UNSUPPORTED_COMMANDS: [(&str, &str); 2] = [
    (
        "gateway",
        "'berth proxy', or --proxy on, is a gateway to the members",
    ),
    (
        "grpc-proxy",
        "'berth proxy', or --proxy on, passes gRPC on to the members",
    ),
];

/// Clients of 0.x and of 2.x look for a member here.
pub(crate) const DEFAULT_CLIENT_URLS: &str = "http://localhost:2379,http://localhost:4001";
/// Other members do here.
pub(crate) const DEFAULT_PEER_URLS: &str = "http://localhost:2380";

/// What etcd uses where `berth store` uses something else.
const ETCD_DEFAULTS: [(&str, &str); 4] = [
    ("listen-client-urls", DEFAULT_CLIENT_URLS),
    ("listen-peer-urls", DEFAULT_PEER_URLS),
    ("initial-cluster-token", "etcd-cluster"),
    ("discovery-fallback", "proxy"),
];

/// Flags of the gateway alone have this in front.
const GATEWAY_FLAG_PREFIX: &str = "proxy-";

/// A flag and its help, which is empty if it does nothing.
pub(super) type Flag = (String, FlagKind, String);

/// Every flag.
pub(super) static FLAGS: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let store_command = command::<StoreFlags>();
    let gateway_command = command::<ProxyArgs>();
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
        if let Some(default) = default(flag).filter(|_| kind == FlagKind::Text) {
            help += &format!(" ({default})");
        }
        (etcd_name(flag).to_owned(), kind, help)
    });
    let etcd_only = ETCD_ONLY_FLAGS
        .iter()
        .map(|(name, kind, help)| ((*name).to_owned(), *kind, (*help).to_owned()));
    shared.chain(etcd_only).collect()
});

/// The flags of a server, without their variables.
fn command<F: Args>() -> Command {
    let command = Command::new("etcd").no_binary_name(true);
    F::augment_args(command).mut_args(|flag| flag.env(Resettable::Reset))
}

/// The name that etcd has for a flag.
fn etcd_name(flag: &Arg) -> &str {
    let aliases = flag.get_all_aliases().unwrap_or_default();
    let alias = aliases.first().copied();
    alias.or(flag.get_long()).unwrap_or_default()
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

fn default(flag: &Arg) -> Option<String> {
    if let Some((_, value)) = ETCD_DEFAULTS.iter().find(|(known, _)| *known == etcd_name(flag)) {
        return Some((*value).to_owned());
    }
    let values = flag.get_default_values().iter();
    let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
    Some(values.join(",")).filter(|values| !values.is_empty())
}

impl ParsedFlags {
    /// What the line says of the flags of a server; an empty value counts as none.
    pub(crate) fn flags<F: Args>(&self) -> Result<F, FlagError> {
        let command = command::<F>();
        let args = command.get_arguments().filter_map(|flag| {
            let long = flag.get_long()?;
            let given = self.get(etcd_name(flag)).filter(|value| !value.is_empty());
            // No entries between two snapshots stand for the usual number.
            let given = given.filter(|value| *value != "0" || etcd_name(flag) != "snapshot-count");
            if is_switch(flag) {
                return (given == Some("true")).then(|| format!("--{long}"));
            }
            let value = given.map(str::to_owned).or_else(|| default(flag))?;
            Some(format!("--{long}={value}"))
        });
        let args: Vec<OsString> = args.map(OsString::from).collect();
        let matches = command.clone().try_get_matches_from(args);
        let flags = matches.and_then(|matches| F::from_arg_matches(&matches));
        flags.map_err(|error| invalid_value_error(&command, &error))
    }
}

/// The refusal of a value, in Go's words.
fn invalid_value_error(command: &Command, error: &clap::Error) -> FlagError {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        Some(_) | None => "",
    };
    let long = text(ContextKind::InvalidArg).trim_start_matches("--");
    let long = long.split([' ', '=']).next().unwrap_or_default();
    let mut flags = command.get_arguments();
    let flag = flags
        .find(|flag| flag.get_long() == Some(long))
        .map_or(long, etcd_name);
    let reason = match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => {
            format!("it can be {}", values.join(" or "))
        }
        Some(_) | None => "parse error".to_owned(),
    };
    let value = text(ContextKind::InvalidValue);
    parse_error(format!("invalid value {value:?} for flag -{flag}: {reason}"))
}

/// The flags that only etcd has, with their help if they do something.
const ETCD_ONLY_FLAGS: &[(&str, FlagKind, &str)] = &[
    ("data-dir", FlagKind::Text, "Directory of the data (NAME.etcd)"),
    (
        "log-level",
        FlagKind::Text,
        "Least level of the log: debug, info, warn, error, panic or fatal (info)",
    ),
    ("debug", FlagKind::Bool, "The same as --log-level debug"),
    ("version", FlagKind::Bool, "Print the version and end"),
    (
        "addr",
        FlagKind::Text,
        "HOST:PORT, of 0.4: --advertise-client-urls",
    ),
    (
        "bind-addr",
        FlagKind::Text,
        "HOST:PORT, of 0.4: --listen-client-urls",
    ),
    (
        "peer-addr",
        FlagKind::Text,
        "HOST:PORT, of 0.4: --initial-advertise-peer-urls",
    ),
    (
        "peer-bind-addr",
        FlagKind::Text,
        "HOST:PORT, of 0.4: --listen-peer-urls",
    ),
    (
        "enable-v2",
        FlagKind::OneOf(&["true"], "the v2 API is always served"),
        "",
    ),
    (
        "logger",
        FlagKind::OneOf(&["", "zap", "capnslog"], "the log has one form"),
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
        "YAML file with flags by their names; all other flags and variables are ignored then",
    ),
    (
        "wal-dir",
        FlagKind::Unsupported("log and images are in --data-dir; mount the disk of your choice there"),
        "",
    ),
    (
        "enable-pprof",
        FlagKind::IgnoredBool("there are no profiles of Go; /metrics and /debug/vars have figures"),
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
    // Of 0.4, which 2.x takes and ignores.
    ("cluster-active-size", LEGACY_FLAG, ""),
    ("cluster-remove-delay", LEGACY_FLAG, ""),
    ("cluster-sync-interval", LEGACY_FLAG, ""),
    ("config", LEGACY_FLAG, ""),
    ("max-result-buffer", LEGACY_FLAG, ""),
    ("max-retry-attempts", LEGACY_FLAG, ""),
    ("peer-heartbeat-interval", LEGACY_FLAG, ""),
    ("peer-election-timeout", LEGACY_FLAG, ""),
    ("retry-interval", LEGACY_FLAG, ""),
    ("force", LEGACY_BOOL_FLAG, ""),
    ("snapshot", LEGACY_BOOL_FLAG, ""),
    ("v", LEGACY_BOOL_FLAG, ""),
    ("vv", LEGACY_BOOL_FLAG, ""),
    // What is always so here, or cannot be chosen.
    (
        "strict-reconfig-check",
        FlagKind::AlwaysOn("changes of the members that could cost the quorum are always refused"),
        "",
    ),
    (
        "pre-vote",
        FlagKind::AlwaysOn("elections always begin with it"),
        "",
    ),
    (
        "initial-election-tick-advance",
        FlagKind::IgnoredBool("a member waits for the leader of its cluster as long as for one that is lost"),
        "",
    ),
    (
        "max-snapshots",
        FlagKind::Ignored("the newest two images are kept"),
        "",
    ),
    (
        "max-wals",
        FlagKind::Ignored("the log is kept as far back as the older image needs it"),
        "",
    ),
    (
        "metrics",
        FlagKind::OneOf(&["", "basic", "extensive"], "/metrics has all there are"),
        "",
    ),
    (
        "log-package-levels",
        FlagKind::Ignored("there is one level, --log-level, which PUT /config/local/log changes"),
        "",
    ),
    (
        "experimental-initial-corrupt-check",
        FlagKind::AlwaysOn("log and images are checked at every start"),
        "",
    ),
    (
        "experimental-corrupt-check-time",
        FlagKind::Ignored("log and images are checked at every start"),
        "",
    ),
    (
        "experimental-warning-apply-duration",
        FlagKind::Ignored("/metrics tells how long requests take"),
        "",
    ),
    (
        "experimental-enable-v2v3",
        FlagKind::Unsupported("v2 has keys of its own"),
        "",
    ),
    // Of 3.5.
    (
        "listen-client-http-urls",
        FlagKind::Unsupported("all that clients ask is HTTP: name the URLs in --listen-client-urls"),
        "",
    ),
    (
        "socket-reuse-port",
        FlagKind::IgnoredBool(SOCKET_REUSE_REASON),
        "",
    ),
    (
        "socket-reuse-address",
        FlagKind::IgnoredBool(SOCKET_REUSE_REASON),
        "",
    ),
    ("raft-read-timeout", FlagKind::Ignored(RAFT_TIMEOUT_REASON), ""),
    ("raft-write-timeout", FlagKind::Ignored(RAFT_TIMEOUT_REASON), ""),
    ("v2-deprecation", FlagKind::Ignored("the v2 API stays"), ""),
    ("client-cert-file", FlagKind::Ignored(CLIENT_CERT_REASON), ""),
    ("client-key-file", FlagKind::Ignored(CLIENT_CERT_REASON), ""),
    (
        "peer-client-cert-file",
        FlagKind::Unsupported(PEER_CLIENT_CERT_REASON),
        "",
    ),
    (
        "peer-client-key-file",
        FlagKind::Unsupported(PEER_CLIENT_CERT_REASON),
        "",
    ),
    (
        "self-signed-cert-validity",
        FlagKind::Ignored("certificates of its own making hold for ten years"),
        "",
    ),
    (
        "enable-log-rotation",
        FlagKind::IgnoredBool(LOG_ROTATION_REASON),
        "",
    ),
    (
        "log-rotation-config-json",
        FlagKind::Ignored(LOG_ROTATION_REASON),
        "",
    ),
    (
        "unsafe-no-fsync",
        FlagKind::IgnoredBool("no write is answered before it is on the disk"),
        "",
    ),
    (
        "experimental-enable-distributed-tracing",
        FlagKind::IgnoredBool(TRACING_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-address",
        FlagKind::Ignored(TRACING_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-service-name",
        FlagKind::Ignored(TRACING_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-instance-id",
        FlagKind::Ignored(TRACING_REASON),
        "",
    ),
    (
        "experimental-distributed-tracing-sampling-rate",
        FlagKind::Ignored(TRACING_REASON),
        "",
    ),
    // Of the v3 API.
    (
        "enable-grpc-gateway",
        FlagKind::AlwaysOn("v3 is always served as JSON too"),
        "",
    ),
    ("backend-bbolt-freelist-type", BACKEND_FLAG, ""),
    ("experimental-compact-hash-check-enabled", BACKEND_BOOL_FLAG, ""),
    ("experimental-compact-hash-check-time", BACKEND_FLAG, ""),
    (
        "experimental-enable-lease-checkpoint-persist",
        BACKEND_BOOL_FLAG,
        "",
    ),
    ("experimental-compaction-sleep-interval", BACKEND_FLAG, ""),
    ("experimental-downgrade-check-time", BACKEND_FLAG, ""),
    ("experimental-memory-mlock", BACKEND_BOOL_FLAG, ""),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        BACKEND_BOOL_FLAG,
        "",
    ),
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        BACKEND_FLAG,
        "",
    ),
    ("experimental-stop-grpc-service-on-defrag", BACKEND_BOOL_FLAG, ""),
    ("backend-batch-interval", BACKEND_FLAG, ""),
    ("backend-batch-limit", BACKEND_FLAG, ""),
    (
        "max-concurrent-streams",
        FlagKind::Ignored(GRPC_TUNING_REASON),
        "",
    ),
    (
        "grpc-keepalive-min-time",
        FlagKind::Ignored(GRPC_TUNING_REASON),
        "",
    ),
    (
        "grpc-keepalive-interval",
        FlagKind::Ignored(GRPC_TUNING_REASON),
        "",
    ),
    (
        "grpc-keepalive-timeout",
        FlagKind::Ignored(GRPC_TUNING_REASON),
        "",
    ),
    ("auth-token", FlagKind::Ignored(AUTH_TOKEN_REASON), ""),
    ("auth-token-ttl", FlagKind::Ignored(AUTH_TOKEN_REASON), ""),
    (
        "bcrypt-cost",
        FlagKind::Ignored("passwords are hashed with the cost 10"),
        "",
    ),
    ("experimental-backend-bbolt-freelist-type", BACKEND_FLAG, ""),
    ("experimental-compaction-batch-limit", BACKEND_FLAG, ""),
    ("experimental-enable-lease-checkpoint", BACKEND_BOOL_FLAG, ""),
];

/// The flags that do something, for the help.
pub(crate) fn documented_flags() -> impl Iterator<Item = (&'static str, &'static str)> {
    let flags = FLAGS.iter().filter(|(_, _, help)| !help.is_empty());
    flags.map(|(name, _, help)| (name.as_str(), help.as_str()))
}
