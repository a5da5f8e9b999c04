//! Lists of the etcd flags that need special handling.

use super::flags::FlagKind;

const IGNORED_LEGACY_FLAG: FlagKind = FlagKind::Ignored(LEGACY_IGNORED_REASON);
const IGNORED_LEGACY_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(LEGACY_IGNORED_REASON);
const LEGACY_IGNORED_REASON: &str = "it is an etcd 0.4 flag that 2.x also ignores";
const IGNORED_BACKEND_FLAG: FlagKind = FlagKind::Ignored(BACKEND_IGNORED_REASON);
const IGNORED_BACKEND_BOOL_FLAG: FlagKind = FlagKind::IgnoredBool(BACKEND_IGNORED_REASON);
const BACKEND_IGNORED_REASON: &str = "it tunes etcd's database, and a member keeps the keys of v3 in memory";
const GRPC_TUNING_IGNORED_REASON: &str = "a connection allows 10,000 streams and is never closed for sending pings";
const CLIENT_CERT_IGNORED_REASON: &str = "a member serves JSON directly, without a gRPC connection to itself";

const SOCKET_REUSE_IGNORED_REASON: &str = "a port is free again as soon as its process exits";
const RAFT_TIMEOUT_IGNORED_REASON: &str = "unresponsive members are detected by heartbeats";
const PEER_CLIENT_CERT_UNSUPPORTED: &str = "a member authenticates to its peers with --peer-cert-file";
const LOG_ROTATION_IGNORED_REASON: &str = "log files are not rotated; use logrotate with copytruncate";
const V3_DISCOVERY_REASON: &str = "there is no v3 discovery; use --initial-cluster, --discovery-srv or --discovery";
const TRACING_IGNORED_REASON: &str = "there are no traces; /metrics reports request latency";

/// Flags that lost their `experimental-` prefix in etcd 3.6. Both names are accepted.
pub(super) const GRADUATED_FLAGS: &[&str] = &[
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Prefixes of the flags that a member uses and a proxy does not.
pub(super) const MEMBER_FLAG_PREFIXES: &[&str] = &[
    "advertise-",
    "auth-token",
    "auto-compaction-",
    "cors",
    "election-timeout",
    "enable-grpc-gateway",
    "enable-v2",
    "force-new-cluster",
    "heartbeat-interval",
    "initial-advertise-",
    "initial-cluster-",
    "listen-client-http-",
    "listen-metrics-",
    "listen-peer-",
    "max-",
    "memory-budget",
    "metrics",
    "quota-",
    "snapshot-count",
    "v2-deprecation",
    "watch-progress-",
];

/// Flags for which etcd takes an empty argument to allow nothing. It must not lift their restriction.
pub(super) const NEVER_EMPTY_FLAGS: &[&str] = &[
    "auth-token",
    "cipher-suites",
    "client-cert-allowed-cn",
    "client-cert-allowed-hostname",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];

/// Settings whose name in the configuration file differs from their flag's.
pub(super) const CONFIG_FILE_NAMES: [(&str, &str); 5] = [
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
    ("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
];

/// Flags that only etcd has, with help text for those that have an effect.
pub(super) const ETCD_ONLY_FLAGS: &[(&str, FlagKind, &str)] = &[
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
    ("enable-v2", FlagKind::Bool, "Serve the v2 API (true)"),
    (
        "logger",
        FlagKind::OneOf(&["", "zap", "capnslog"], "there is only one log format"),
        "",
    ),
    (
        "log-outputs",
        FlagKind::Text,
        "Log destinations, comma-separated: stdout, stderr or files (stderr)",
    ),
    ("log-output", FlagKind::Text, "etcd 3.3 form of --log-outputs"),
    (
        "proxy",
        FlagKind::Text,
        "Set to on or readonly: a proxy for the members of --initial-cluster (off)",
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
        FlagKind::Text,
        "More client URLs; all of them serve both HTTP and gRPC",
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
    (
        "v2-deprecation",
        FlagKind::Text,
        "Any stage but not-yet makes --enable-v2 default to false; v2 keys are kept",
    ),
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
    ("enable-grpc-gateway", FlagKind::Bool, "Serve v3 as JSON too (true)"),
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
    (
        "bcrypt-cost",
        FlagKind::Ignored("passwords are hashed with the cost 10"),
        "",
    ),
    ("experimental-backend-bbolt-freelist-type", IGNORED_BACKEND_FLAG, ""),
    ("experimental-compaction-batch-limit", IGNORED_BACKEND_FLAG, ""),
    ("experimental-enable-lease-checkpoint", IGNORED_BACKEND_BOOL_FLAG, ""),
    (
        "experimental-snapshot-catchup-entries",
        FlagKind::Ignored("the log that is kept for slow followers is not configurable"),
        "",
    ),
    // Flags added in etcd 3.6.
    ("feature-gates", FlagKind::Text, ""),
    ("log-format", FlagKind::Ignored("the log is always plain text"), ""),
    (
        "max-learners",
        FlagKind::Ignored("learners have no configurable limit"),
        "",
    ),
    (
        "experimental-warning-unary-request-duration",
        FlagKind::Ignored("/metrics reports request latency"),
        "",
    ),
    // If these two were ignored, each member would start a cluster of its own.
    ("discovery-endpoints", FlagKind::Unsupported(V3_DISCOVERY_REASON), ""),
    ("discovery-token", FlagKind::Unsupported(V3_DISCOVERY_REASON), ""),
    ("discovery-dial-timeout", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-request-timeout", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-keepalive-time", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    (
        "discovery-keepalive-timeout",
        FlagKind::Ignored(V3_DISCOVERY_REASON),
        "",
    ),
    ("discovery-cert", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-key", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-cacert", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-user", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    ("discovery-password", FlagKind::Ignored(V3_DISCOVERY_REASON), ""),
    (
        "discovery-insecure-transport",
        FlagKind::IgnoredBool(V3_DISCOVERY_REASON),
        "",
    ),
    (
        "discovery-insecure-skip-tls-verify",
        FlagKind::IgnoredBool(V3_DISCOVERY_REASON),
        "",
    ),
];
