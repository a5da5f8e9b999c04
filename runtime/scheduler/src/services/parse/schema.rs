//! The supported fields of Docker's `ServiceSpec`.

use super::field::Field::{
    self, Choice, Defaulted, Flag, List, Object, Plugin, Ratio, Signed, Text, TextMap, Unsigned,
};

const TEXTS: Field = List(&Text);
/// Go's `uint64`.
const COUNT: Field = Unsigned(u64::MAX);
/// Go's `int64`, where a negative value has no meaning.
const AMOUNT: Field = Signed(0, i64::MAX);
/// An amount, or -1 for unlimited.
const LIMIT: Field = Signed(-1, i64::MAX);
const NANOSECONDS: Field = AMOUNT;

pub(super) const SERVICE: Field = Object(&[
    ("Name", Text),
    ("Labels", TextMap),
    ("TaskTemplate", TASK_TEMPLATE),
    ("Mode", MODE),
    ("UpdateConfig", UPDATE_CONFIG),
    ("RollbackConfig", UPDATE_CONFIG),
    ("Networks", List(&NETWORK)),
    ("EndpointSpec", ENDPOINT),
]);

const MODE: Field = Object(&[
    ("Replicated", Object(&[("Replicas", COUNT)])),
    ("Global", Object(&[])),
    (
        "ReplicatedJob",
        Object(&[("MaxConcurrent", AMOUNT), ("TotalCompletions", COUNT)]),
    ),
    ("GlobalJob", Object(&[])),
]);

const UPDATE_CONFIG: Field = Object(&[
    ("Parallelism", PARALLELISM),
    ("Delay", NANOSECONDS),
    ("FailureAction", Choice(&["pause", "continue", "rollback"], &[])),
    ("Monitor", NANOSECONDS),
    ("MaxFailureRatio", Ratio),
    ("Order", Choice(&["stop-first", "start-first"], &[])),
]);

const PARALLELISM: Field = Defaulted {
    default: 1,
    max: u64::MAX,
};

const NETWORK: Field = Object(&[("Target", Text), ("Aliases", TEXTS)]);

const ENDPOINT: Field = Object(&[("Mode", Choice(&["vip", "dnsrr"], &[])), ("Ports", List(&PORT))]);

const PORT: Field = Object(&[
    ("Name", Text),
    ("Protocol", Choice(&["tcp", "udp"], &["sctp"])),
    ("TargetPort", Unsigned(65_535)),
    ("PublishedPort", Unsigned(65_535)),
    ("PublishMode", Choice(&["ingress", "host"], &[])),
]);

pub(super) const TASK_TEMPLATE: Field = Object(&[
    ("ContainerSpec", CONTAINER),
    (
        "Resources",
        Object(&[("Limits", LIMITS), ("Reservations", RESERVATIONS)]),
    ),
    ("RestartPolicy", RESTART_POLICY),
    ("Placement", PLACEMENT),
    ("Networks", List(&NETWORK)),
    ("LogDriver", LOG_DRIVER),
    ("ForceUpdate", COUNT),
    ("Runtime", Choice(&["container"], &["plugin", "attachment"])),
]);

const LIMITS: Field = Object(&[("NanoCPUs", AMOUNT), ("MemoryBytes", AMOUNT), ("Pids", LIMIT)]);

const RESERVATIONS: Field = Object(&[("NanoCPUs", AMOUNT), ("MemoryBytes", AMOUNT)]);

const RESTART_POLICY: Field = Object(&[
    ("Condition", Choice(&["any", "on-failure", "none"], &[])),
    ("Delay", NANOSECONDS),
    ("MaxAttempts", COUNT),
    ("Window", NANOSECONDS),
]);

const PLACEMENT: Field = Object(&[
    ("Constraints", TEXTS),
    ("Preferences", List(&PREFERENCE)),
    ("MaxReplicas", COUNT),
    // Clients copy these from the registry. The image's own architecture decides.
    ("Platforms", List(&Object(&[("Architecture", Text), ("OS", Text)]))),
]);

const PREFERENCE: Field = Object(&[("Spread", Object(&[("SpreadDescriptor", Text)]))]);

const LOG_DRIVER: Field = Object(&[
    ("Name", Plugin(&["json-file", "local", "journald", "syslog", "none"])),
    ("Options", TextMap),
]);

const CONTAINER: Field = Object(&[
    ("Image", Text),
    ("Labels", TextMap),
    ("Command", TEXTS),
    ("Args", TEXTS),
    ("Hostname", Text),
    ("Env", TEXTS),
    ("Dir", Text),
    ("User", Text),
    ("Groups", TEXTS),
    ("Privileges", PRIVILEGES),
    ("Init", Flag),
    ("StopSignal", Text),
    ("TTY", Flag),
    ("OpenStdin", Flag),
    ("ReadOnly", Flag),
    ("Mounts", List(&MOUNT)),
    ("StopGracePeriod", NANOSECONDS),
    ("Healthcheck", HEALTH_CHECK),
    ("Hosts", TEXTS),
    ("DNSConfig", DNS_CONFIG),
    ("Secrets", List(&SECRET)),
    ("Configs", List(&CONFIG)),
    ("Isolation", Choice(&["", "default"], &["process", "hyperv"])),
    ("Sysctls", TextMap),
    ("CapabilityAdd", TEXTS),
    ("CapabilityDrop", TEXTS),
    ("Ulimits", List(&ULIMIT)),
    ("OomScoreAdj", Signed(-1000, 1000)),
]);

const PRIVILEGES: Field = Object(&[
    ("NoNewPrivileges", Flag),
    ("SELinuxContext", SELINUX),
    ("Seccomp", SECCOMP),
    ("AppArmor", APPARMOR),
]);

const SELINUX: Field = Object(&[
    ("Disable", Flag),
    ("User", Text),
    ("Role", Text),
    ("Type", Text),
    ("Level", Text),
]);

const SECCOMP: Field = Object(&[("Mode", Choice(&["", "default", "unconfined"], &["custom"]))]);

const APPARMOR: Field = Object(&[("Mode", Choice(&["", "default", "disabled"], &[]))]);

const HEALTH_CHECK: Field = Object(&[
    ("Test", TEXTS),
    ("Interval", NANOSECONDS),
    ("Timeout", NANOSECONDS),
    ("StartPeriod", NANOSECONDS),
    ("StartInterval", NANOSECONDS),
    ("Retries", AMOUNT),
]);

const DNS_CONFIG: Field = Object(&[("Nameservers", TEXTS), ("Search", TEXTS), ("Options", TEXTS)]);

const ULIMIT: Field = Object(&[("Name", Text), ("Soft", LIMIT), ("Hard", LIMIT)]);

const SECRET: Field = Object(&[("SecretID", Text), ("SecretName", Text), ("File", FILE)]);

const CONFIG: Field = Object(&[("ConfigID", Text), ("ConfigName", Text), ("File", FILE)]);

const FILE: Field = Object(&[("Name", Text), ("UID", Text), ("GID", Text), ("Mode", FILE_MODE)]);

const FILE_MODE: Field = Defaulted {
    default: 0o444,
    max: 0o7777,
};

const MOUNT: Field = Object(&[
    ("Type", MOUNT_TYPE),
    ("Source", Text),
    ("Target", Text),
    ("ReadOnly", Flag),
    ("Consistency", CONSISTENCY),
    ("BindOptions", BIND_OPTIONS),
    ("VolumeOptions", VOLUME_OPTIONS),
    ("TmpfsOptions", TMPFS_OPTIONS),
]);

const MOUNT_TYPE: Field = Choice(&["bind", "volume", "tmpfs"], &["npipe", "cluster", "image"]);

const CONSISTENCY: Field = Choice(&["", "default", "consistent", "cached", "delegated"], &[]);

const BIND_OPTIONS: Field = Object(&[
    ("Propagation", PROPAGATION),
    ("NonRecursive", Flag),
    ("CreateMountpoint", Flag),
    ("ReadOnlyNonRecursive", Flag),
    ("ReadOnlyForceRecursive", Flag),
]);

const PROPAGATION: Field = Choice(
    &["", "private", "rprivate", "slave", "rslave", "shared", "rshared"],
    &[],
);

const VOLUME_OPTIONS: Field = Object(&[("NoCopy", Flag), ("Labels", TextMap), ("DriverConfig", VOLUME_DRIVER)]);

const VOLUME_DRIVER: Field = Object(&[("Name", Plugin(&["local"])), ("Options", TextMap)]);

const TMPFS_OPTIONS: Field = Object(&[("SizeBytes", AMOUNT), ("Mode", Unsigned(0xffff_ffff))]);
