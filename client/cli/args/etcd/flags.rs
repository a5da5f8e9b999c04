//! The flags of `etcd`: which there are, of 0.4 to 3.5, and what becomes of each.
//!
//! Those that `berth store` and `berth proxy` have are defined there. They count here under the names that etcd has for them,
//! which are their aliases where the names differ.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Args, Command};

use super::{Line, Refused, unreadable};
use crate::args::{ProxyArgs, StoreFlags};

/// How a flag is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// With a value.
    Text,
    /// Without a value, or with `=true` and the like.
    Bool,
    /// With a value that has to be one of these, and why.
    Only(&'static [&'static str], &'static str),
    /// With no other value than the empty one, and why.
    Never(&'static str),
    /// Without a value: true is how it is, false has no effect, and why.
    Always(&'static str),
    /// With a value that has no effect, and why.
    Idle(&'static str),
    /// Without a value, and without effect.
    IdleBool(&'static str),
    /// Gone; the text says what takes its place.
    Gone(&'static str),
}

impl Kind {
    pub(super) fn is_bool(self, name: &str) -> bool {
        let bools = matches!(self, Kind::Bool | Kind::Always(_) | Kind::IdleBool(_));
        bools || name == "enable-v2"
    }
}

const LOG_OUTPUTS: Kind = Kind::Only(&["", "default", "stderr"], "the log goes to standard error");
const OF_04: Kind = Kind::Idle(IGNORED);
const OF_04_BOOL: Kind = Kind::IdleBool(IGNORED);
const IGNORED: &str = "2.x takes it from command lines of 0.4, and ignores it as well";
const OF_BACKEND: Kind = Kind::Idle(BACKEND);
const OF_BACKEND_BOOL: Kind = Kind::IdleBool(BACKEND);
const BACKEND: &str = "it tunes etcd's database, and a member keeps the keys of v3 in memory";
const CALLS: &str = "a connection may have 10,000 calls, and is never cut for its pings";
const NO_OWN_CLIENT: &str = "a member answers JSON itself, and is no client of its own gRPC";
const TOKENS: &str = "a token is good until the password changes";

const PORTS: &str = "a port is free again as soon as its process has ended";
const MEMBERS: &str = "a member that does not answer is known by its heartbeats";
const ONE_CERTIFICATE: &str = "a member shows the others the certificate of --peer-cert-file";
const LOG: &str = "the log goes to standard error";
const TRACES: &str = "there are no traces; /metrics tells how long requests take";

/// Words that etcd takes in place of flags.
pub(super) const COMMANDS: [(&str, &str); 2] = [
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
pub(crate) const CLIENTS: &str = "http://localhost:2379,http://localhost:4001";
/// Other members do here.
pub(crate) const PEERS: &str = "http://localhost:2380";

/// What etcd uses where `berth store` uses something else.
const DEFAULTS: [(&str, &str); 4] = [
    ("listen-client-urls", CLIENTS),
    ("listen-peer-urls", PEERS),
    ("initial-cluster-token", "etcd-cluster"),
    ("discovery-fallback", "proxy"),
];

/// Flags of the gateway alone have this in front.
const GATEWAY: &str = "proxy-";

/// A flag and its help, which is empty if it does nothing.
pub(super) type Flag = (String, Kind, String);

/// Every flag.
pub(super) static FLAGS: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let of_store = command::<StoreFlags>();
    let of_gateway = command::<ProxyArgs>();
    let gateway = of_gateway
        .get_arguments()
        .filter(|flag| name(flag).starts_with(GATEWAY));
    let shared = of_store.get_arguments().chain(gateway).map(|flag| {
        let kind = if is_switch(flag) { Kind::Bool } else { Kind::Text };
        let mut help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        if let Some(default) = default(flag).filter(|_| kind == Kind::Text) {
            help += &format!(" ({default})");
        }
        (name(flag).to_owned(), kind, help)
    });
    let of_etcd = ONLY_ETCD
        .iter()
        .map(|(name, kind, help)| ((*name).to_owned(), *kind, (*help).to_owned()));
    shared.chain(of_etcd).collect()
});

/// The flags of a server, without their variables.
fn command<F: Args>() -> Command {
    let command = Command::new("etcd").no_binary_name(true);
    F::augment_args(command).mut_args(|flag| flag.env(Resettable::Reset))
}

/// The name that etcd has for a flag.
fn name(flag: &Arg) -> &str {
    let aliases = flag.get_all_aliases().unwrap_or_default();
    let alias = aliases.first().copied();
    alias.or(flag.get_long()).unwrap_or_default()
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

fn default(flag: &Arg) -> Option<String> {
    if let Some((_, value)) = DEFAULTS.iter().find(|(known, _)| *known == name(flag)) {
        return Some((*value).to_owned());
    }
    let values = flag.get_default_values().iter();
    let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
    Some(values.join(",")).filter(|values| !values.is_empty())
}

impl Line {
    /// What the line says of the flags of a server; an empty value counts as none.
    pub(crate) fn flags<F: Args>(&self) -> Result<F, Refused> {
        let command = command::<F>();
        let words = command.get_arguments().filter_map(|flag| {
            let long = flag.get_long()?;
            let given = self.get(name(flag)).filter(|value| !value.is_empty());
            // No entries between two snapshots stand for the usual number.
            let given = given.filter(|value| *value != "0" || name(flag) != "snapshot-count");
            if is_switch(flag) {
                return (given == Some("true")).then(|| format!("--{long}"));
            }
            let value = given.map(str::to_owned).or_else(|| default(flag))?;
            Some(format!("--{long}={value}"))
        });
        let words: Vec<OsString> = words.map(OsString::from).collect();
        let matches = command.clone().try_get_matches_from(words);
        let flags = matches.and_then(|matches| F::from_arg_matches(&matches));
        flags.map_err(|error| refused(&command, &error))
    }
}

/// The refusal of a value, in Go's words.
fn refused(command: &Command, error: &clap::Error) -> Refused {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        Some(_) | None => "",
    };
    let long = text(ContextKind::InvalidArg).trim_start_matches("--");
    let long = long.split([' ', '=']).next().unwrap_or_default();
    let mut flags = command.get_arguments();
    let flag = flags
        .find(|flag| flag.get_long() == Some(long))
        .map_or(long, name);
    let why = match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => {
            format!("it can be {}", values.join(" or "))
        }
        Some(_) | None => "parse error".to_owned(),
    };
    let value = text(ContextKind::InvalidValue);
    unreadable(format!("invalid value {value:?} for flag -{flag}: {why}"))
}

/// The flags that only etcd has, with their help if they do something.
const ONLY_ETCD: &[(&str, Kind, &str)] = &[
    ("data-dir", Kind::Text, "Directory of the data (NAME.etcd)"),
    (
        "log-level",
        Kind::Text,
        "Least level of the log: debug, info, warn, error, panic or fatal (info)",
    ),
    ("debug", Kind::Bool, "The same as --log-level debug"),
    ("version", Kind::Bool, "Print the version and end"),
    ("addr", Kind::Text, "HOST:PORT, of 0.4: --advertise-client-urls"),
    ("bind-addr", Kind::Text, "HOST:PORT, of 0.4: --listen-client-urls"),
    (
        "peer-addr",
        Kind::Text,
        "HOST:PORT, of 0.4: --initial-advertise-peer-urls",
    ),
    (
        "peer-bind-addr",
        Kind::Text,
        "HOST:PORT, of 0.4: --listen-peer-urls",
    ),
    (
        "enable-v2",
        Kind::Only(&["true"], "the v2 API is always served"),
        "",
    ),
    (
        "logger",
        Kind::Only(&["", "zap", "capnslog"], "the log has one form"),
        "",
    ),
    ("log-outputs", LOG_OUTPUTS, ""),
    ("log-output", LOG_OUTPUTS, ""),
    (
        "proxy",
        Kind::Text,
        "Set to on or readonly: a gateway to the members of --initial-cluster (off)",
    ),
    (
        "config-file",
        Kind::Text,
        "YAML file with flags by their names; all other flags and variables are ignored then",
    ),
    (
        "wal-dir",
        Kind::Never("log and images are in --data-dir; mount the disk of your choice there"),
        "",
    ),
    (
        "enable-pprof",
        Kind::IdleBool("there are no profiles of Go; /metrics and /debug/vars have figures"),
        "",
    ),
    ("peers", Kind::Gone("name the members with --initial-cluster"), ""),
    (
        "peers-file",
        Kind::Gone("name the members with --initial-cluster"),
        "",
    ),
    // Of 0.4, which 2.x takes and ignores.
    ("cluster-active-size", OF_04, ""),
    ("cluster-remove-delay", OF_04, ""),
    ("cluster-sync-interval", OF_04, ""),
    ("config", OF_04, ""),
    ("max-result-buffer", OF_04, ""),
    ("max-retry-attempts", OF_04, ""),
    ("peer-heartbeat-interval", OF_04, ""),
    ("peer-election-timeout", OF_04, ""),
    ("retry-interval", OF_04, ""),
    ("force", OF_04_BOOL, ""),
    ("snapshot", OF_04_BOOL, ""),
    ("v", OF_04_BOOL, ""),
    ("vv", OF_04_BOOL, ""),
    // What is always so here, or cannot be chosen.
    (
        "strict-reconfig-check",
        Kind::Always("changes of the members that could cost the quorum are always refused"),
        "",
    ),
    ("pre-vote", Kind::Always("elections always begin with it"), ""),
    (
        "initial-election-tick-advance",
        Kind::IdleBool("a member waits for the leader of its cluster as long as for one that is lost"),
        "",
    ),
    ("max-snapshots", Kind::Idle("the newest two images are kept"), ""),
    (
        "max-wals",
        Kind::Idle("the log is kept as far back as the older image needs it"),
        "",
    ),
    (
        "metrics",
        Kind::Only(&["", "basic", "extensive"], "/metrics has all there are"),
        "",
    ),
    (
        "log-package-levels",
        Kind::Idle("there is one level, --log-level, which PUT /config/local/log changes"),
        "",
    ),
    (
        "experimental-initial-corrupt-check",
        Kind::Always("log and images are checked at every start"),
        "",
    ),
    (
        "experimental-corrupt-check-time",
        Kind::Idle("log and images are checked at every start"),
        "",
    ),
    (
        "experimental-warning-apply-duration",
        Kind::Idle("/metrics tells how long requests take"),
        "",
    ),
    (
        "experimental-enable-v2v3",
        Kind::Never("v2 has keys of its own"),
        "",
    ),
    // Of 3.5.
    (
        "listen-client-http-urls",
        Kind::Never("all that clients ask is HTTP: name the URLs in --listen-client-urls"),
        "",
    ),
    ("socket-reuse-port", Kind::IdleBool(PORTS), ""),
    ("socket-reuse-address", Kind::IdleBool(PORTS), ""),
    ("raft-read-timeout", Kind::Idle(MEMBERS), ""),
    ("raft-write-timeout", Kind::Idle(MEMBERS), ""),
    ("v2-deprecation", Kind::Idle("the v2 API stays"), ""),
    ("client-cert-file", Kind::Idle(NO_OWN_CLIENT), ""),
    ("client-key-file", Kind::Idle(NO_OWN_CLIENT), ""),
    ("peer-client-cert-file", Kind::Never(ONE_CERTIFICATE), ""),
    ("peer-client-key-file", Kind::Never(ONE_CERTIFICATE), ""),
    (
        "self-signed-cert-validity",
        Kind::Idle("certificates of its own making hold for ten years"),
        "",
    ),
    ("enable-log-rotation", Kind::IdleBool(LOG), ""),
    ("log-rotation-config-json", Kind::Idle(LOG), ""),
    (
        "unsafe-no-fsync",
        Kind::IdleBool("no write is answered before it is on the disk"),
        "",
    ),
    (
        "experimental-enable-distributed-tracing",
        Kind::IdleBool(TRACES),
        "",
    ),
    ("experimental-distributed-tracing-address", Kind::Idle(TRACES), ""),
    (
        "experimental-distributed-tracing-service-name",
        Kind::Idle(TRACES),
        "",
    ),
    (
        "experimental-distributed-tracing-instance-id",
        Kind::Idle(TRACES),
        "",
    ),
    (
        "experimental-distributed-tracing-sampling-rate",
        Kind::Idle(TRACES),
        "",
    ),
    // Of the v3 API.
    (
        "enable-grpc-gateway",
        Kind::Always("v3 is always served as JSON too"),
        "",
    ),
    ("backend-bbolt-freelist-type", OF_BACKEND, ""),
    ("experimental-compact-hash-check-enabled", OF_BACKEND_BOOL, ""),
    ("experimental-compact-hash-check-time", OF_BACKEND, ""),
    (
        "experimental-enable-lease-checkpoint-persist",
        OF_BACKEND_BOOL,
        "",
    ),
    ("experimental-compaction-sleep-interval", OF_BACKEND, ""),
    ("experimental-downgrade-check-time", OF_BACKEND, ""),
    ("experimental-memory-mlock", OF_BACKEND_BOOL, ""),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        OF_BACKEND_BOOL,
        "",
    ),
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        OF_BACKEND,
        "",
    ),
    ("experimental-stop-grpc-service-on-defrag", OF_BACKEND_BOOL, ""),
    ("backend-batch-interval", OF_BACKEND, ""),
    ("backend-batch-limit", OF_BACKEND, ""),
    ("max-concurrent-streams", Kind::Idle(CALLS), ""),
    ("grpc-keepalive-min-time", Kind::Idle(CALLS), ""),
    ("grpc-keepalive-interval", Kind::Idle(CALLS), ""),
    ("grpc-keepalive-timeout", Kind::Idle(CALLS), ""),
    ("auth-token", Kind::Idle(TOKENS), ""),
    ("auth-token-ttl", Kind::Idle(TOKENS), ""),
    (
        "bcrypt-cost",
        Kind::Idle("passwords are hashed with the cost 10"),
        "",
    ),
    ("experimental-backend-bbolt-freelist-type", OF_BACKEND, ""),
    ("experimental-compaction-batch-limit", OF_BACKEND, ""),
    ("experimental-enable-lease-checkpoint", OF_BACKEND_BOOL, ""),
];

/// The flags that do something, for the help.
pub(crate) fn described() -> impl Iterator<Item = (&'static str, &'static str)> {
    let flags = FLAGS.iter().filter(|(_, _, help)| !help.is_empty());
    flags.map(|(name, _, help)| (name.as_str(), help.as_str()))
}
