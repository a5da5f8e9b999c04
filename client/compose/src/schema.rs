//! Every key of the Compose Specification, with the type of its value. The loader rejects any other key, and
//! `compose config` prints each value as its type says.

use berth_wire::labels::known;
use berth_wire::message::closest_name;

use crate::error::{Result, SourceLocation};
use crate::interpolate::Warnings;
use crate::tree::{Map, MergeMode, Node, Value};
use Shape::{
    Any, Boolean, Bytes, Command, Count, Delay, Duration, Either, FileMode, Flag, HealthTest, Hosts, Labels, List,
    Mapping, Microseconds, ModeBits, Named, Number, OptOut, Options, Text, Variables,
};

/// The keys that a mapping may have, besides extensions.
pub(crate) type Keys = &'static [(&'static str, Shape)];

/// The type of a value. Some differ only in which value `compose config` leaves out, as Docker Compose does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    /// A value whose content Berth never reads.
    Any,
    Text,
    Boolean,
    /// A boolean that is left out if false.
    Flag,
    /// A boolean that is left out if true.
    OptOut,
    Number,
    /// A number that is left out if zero.
    Count,
    Bytes,
    Duration,
    /// A duration that is left out if zero.
    Delay,
    Microseconds,
    /// Permissions, printed in octal.
    FileMode,
    /// Permissions, printed as a number.
    ModeBits,
    Command,
    HealthTest,
    /// Entries for `/etc/hosts`.
    Hosts,
    /// Any names, with strings.
    Options,
    /// Like [`Options`], but `berth.` begins only known names.
    Labels,
    /// Like [`Options`], but a name may have no value.
    Variables,
    /// A list, or one item of it.
    List(&'static Shape),
    /// Any names, with values of one type.
    Named(&'static Shape),
    /// A mapping, or a string that is short for one.
    Mapping(Keys),
    /// A scalar of that type, or a mapping with those keys.
    Either(&'static Shape, Keys),
}

const TEXTS: Shape = List(&Text);
const EXTERNAL: Shape = Either(&Flag, &[("name", Text)]);
const ULIMITS: Shape = Named(&Either(&Number, &[("hard", Count), ("soft", Count)]));
const FILES: Shape = List(&Mapping(FILE_MOUNT));

pub(crate) const TOP_LEVEL: Keys = &[
    ("configs", Named(&Mapping(CONFIG))),
    ("include", List(&Mapping(INCLUDE))),
    ("jobs", Any),
    ("models", Any),
    ("name", Text),
    ("networks", Named(&Mapping(NETWORK))),
    ("secrets", Named(&Mapping(SECRET))),
    ("services", Named(&Mapping(SERVICE))),
    ("version", Text),
    ("volumes", Named(&Mapping(VOLUME))),
];

const INCLUDE: Keys = &[("env_file", TEXTS), ("path", TEXTS), ("project_directory", Text)];

const NETWORK: Keys = &[
    ("attachable", Flag),
    ("driver", Text),
    ("driver_opts", Options),
    ("enable_ipv4", Boolean),
    ("enable_ipv6", Boolean),
    ("external", EXTERNAL),
    ("internal", Flag),
    ("ipam", Mapping(IPAM)),
    ("labels", Labels),
    ("name", Text),
];

const IPAM: Keys = &[
    ("config", List(&Mapping(SUBNET))),
    ("driver", Text),
    ("options", Options),
];

const SUBNET: Keys = &[
    ("aux_addresses", Options),
    ("gateway", Text),
    ("ip_range", Text),
    ("subnet", Text),
];

const VOLUME: Keys = &[
    ("driver", Text),
    ("driver_opts", Options),
    ("external", EXTERNAL),
    ("labels", Labels),
    ("name", Text),
];

/// Berth also takes `content`, as for a config.
const SECRET: Keys = &[
    ("content", Text),
    ("driver", Text),
    ("driver_opts", Options),
    ("environment", Text),
    ("external", EXTERNAL),
    ("file", Text),
    ("labels", Labels),
    ("name", Text),
    ("template_driver", Text),
];

const CONFIG: Keys = &[
    ("content", Text),
    ("environment", Text),
    ("external", EXTERNAL),
    ("file", Text),
    ("labels", Labels),
    ("name", Text),
    ("template_driver", Text),
];

/// `volume_driver` is from the file formats 1 and 2. Their other keys have been renamed before this applies.
pub(crate) const SERVICE: Keys = &[
    ("annotations", Options),
    ("attach", Boolean),
    ("blkio_config", Mapping(BLKIO)),
    ("build", Mapping(BUILD)),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup", Text),
    ("cgroup_parent", Text),
    ("command", Command),
    ("configs", FILES),
    ("container_name", Text),
    ("cpu_count", Count),
    ("cpu_percent", Count),
    ("cpu_period", Microseconds),
    ("cpu_quota", Microseconds),
    ("cpu_rt_period", Microseconds),
    ("cpu_rt_runtime", Microseconds),
    ("cpu_shares", Count),
    ("cpus", Count),
    ("cpuset", Text),
    ("credential_spec", Any),
    ("depends_on", Named(&Mapping(DEPENDENCY))),
    ("deploy", Mapping(DEPLOY)),
    ("develop", Mapping(&[("watch", List(&Mapping(WATCH)))])),
    ("device_cgroup_rules", TEXTS),
    ("devices", List(&Mapping(DEVICE))),
    ("dns", TEXTS),
    ("dns_opt", TEXTS),
    ("dns_search", TEXTS),
    ("domainname", Text),
    ("entrypoint", Command),
    ("env_file", List(&Mapping(ENV_FILE))),
    ("environment", Variables),
    ("expose", TEXTS),
    ("extends", Mapping(&[("file", Text), ("service", Text)])),
    ("external_links", TEXTS),
    ("extra_hosts", Hosts),
    ("gpus", Any),
    ("group_add", TEXTS),
    ("healthcheck", Mapping(HEALTHCHECK)),
    ("hostname", Text),
    ("image", Text),
    ("init", Boolean),
    ("ipc", Text),
    ("isolation", Text),
    ("label_file", TEXTS),
    ("labels", Labels),
    ("links", TEXTS),
    ("logging", Mapping(&[("driver", Text), ("options", Options)])),
    ("mac_address", Text),
    ("mem_limit", Bytes),
    ("mem_reservation", Bytes),
    ("mem_swappiness", Bytes),
    ("memswap_limit", Bytes),
    ("models", Any),
    ("network_mode", Text),
    ("networks", Named(&Mapping(ENDPOINT))),
    ("oom_kill_disable", Flag),
    ("oom_score_adj", Count),
    ("pid", Text),
    ("pids_limit", Count),
    ("platform", Text),
    ("ports", List(&Mapping(PORT))),
    ("post_start", List(&Mapping(HOOK))),
    ("pre_start", Any),
    ("pre_stop", List(&Mapping(HOOK))),
    ("privileged", Flag),
    ("profiles", TEXTS),
    ("provider", Any),
    ("pull_policy", Text),
    ("pull_refresh_after", Text),
    ("read_only", Flag),
    ("restart", Text),
    ("runtime", Text),
    ("scale", Number),
    ("secrets", FILES),
    ("security_opt", TEXTS),
    ("shm_size", Bytes),
    ("stdin_open", Flag),
    ("stop_grace_period", Duration),
    ("stop_signal", Text),
    ("storage_opt", Options),
    ("sysctls", Options),
    ("tmpfs", TEXTS),
    ("tty", Flag),
    ("ulimits", ULIMITS),
    ("umask", ModeBits),
    ("use_api_socket", Flag),
    ("user", Text),
    ("userns_mode", Text),
    ("uts", Text),
    ("volume_driver", Text),
    ("volumes", List(&Mapping(MOUNT))),
    ("volumes_from", TEXTS),
    ("working_dir", Text),
];

const BLKIO: Keys = &[
    ("device_read_bps", Any),
    ("device_read_iops", Any),
    ("device_write_bps", Any),
    ("device_write_iops", Any),
    ("weight", Count),
    ("weight_device", Any),
];

const BUILD: Keys = &[
    ("additional_contexts", Options),
    ("args", Variables),
    ("cache_from", TEXTS),
    ("cache_to", TEXTS),
    ("context", Text),
    ("dockerfile", Text),
    ("dockerfile_inline", Text),
    ("entitlements", TEXTS),
    ("extra_hosts", Hosts),
    ("isolation", Text),
    ("labels", Labels),
    ("network", Text),
    ("no_cache", Flag),
    ("no_cache_filter", TEXTS),
    ("platforms", TEXTS),
    ("privileged", Flag),
    ("provenance", Text),
    ("pull", Flag),
    ("sbom", Text),
    ("secrets", FILES),
    ("shm_size", Bytes),
    ("ssh", Any),
    ("tags", TEXTS),
    ("target", Text),
    ("ulimits", ULIMITS),
];

const DEPENDENCY: Keys = &[("condition", Text), ("required", Boolean), ("restart", Flag)];

const DEPLOY: Keys = &[
    ("endpoint_mode", Text),
    ("labels", Labels),
    ("mode", Text),
    ("placement", Mapping(PLACEMENT)),
    ("replicas", Number),
    ("resources", Mapping(RESOURCES)),
    ("restart_policy", Mapping(RESTART_POLICY)),
    ("rollback_config", Mapping(UPDATE)),
    ("update_config", Mapping(UPDATE)),
];

const PLACEMENT: Keys = &[
    ("constraints", TEXTS),
    ("max_replicas_per_node", Count),
    ("preferences", List(&Mapping(&[("spread", Text)]))),
];

const RESOURCES: Keys = &[("limits", Mapping(LIMITS)), ("reservations", Mapping(RESERVATIONS))];

const LIMITS: Keys = &[("cpus", Count), ("memory", Bytes), ("pids", Count)];

const RESERVATIONS: Keys = &[
    ("cpus", Count),
    ("devices", Any),
    ("generic_resources", Any),
    ("memory", Bytes),
];

const RESTART_POLICY: Keys = &[
    ("condition", Text),
    ("delay", Duration),
    ("max_attempts", Number),
    ("window", Duration),
];

const UPDATE: Keys = &[
    ("delay", Delay),
    ("failure_action", Text),
    ("max_failure_ratio", Count),
    ("monitor", Delay),
    ("order", Text),
    ("parallelism", Number),
];

const WATCH: Keys = &[
    ("action", Text),
    ("exec", Mapping(HOOK)),
    ("ignore", TEXTS),
    ("include", TEXTS),
    ("initial_sync", Flag),
    ("path", Text),
    ("target", Text),
];

const DEVICE: Keys = &[("permissions", Text), ("source", Text), ("target", Text)];

const ENV_FILE: Keys = &[("format", Text), ("path", Text), ("required", Boolean)];

const FILE_MOUNT: Keys = &[
    ("gid", Text),
    ("mode", FileMode),
    ("source", Text),
    ("target", Text),
    ("uid", Text),
];

const HEALTHCHECK: Keys = &[
    ("disable", Flag),
    ("interval", Duration),
    ("retries", Number),
    ("start_interval", Duration),
    ("start_period", Duration),
    ("test", HealthTest),
    ("timeout", Duration),
];

const ENDPOINT: Keys = &[
    ("aliases", TEXTS),
    ("driver_opts", Options),
    ("gw_priority", Count),
    ("interface_name", Text),
    ("ipv4_address", Text),
    ("ipv6_address", Text),
    ("link_local_ips", TEXTS),
    ("mac_address", Text),
    ("priority", Count),
    ("use_service_name_alias", Boolean),
];

const PORT: Keys = &[
    ("app_protocol", Text),
    ("host_ip", Text),
    ("mode", Text),
    ("name", Text),
    ("protocol", Text),
    ("published", Text),
    ("target", Count),
];

const HOOK: Keys = &[
    ("command", Command),
    ("environment", Variables),
    ("privileged", Flag),
    ("user", Text),
    ("working_dir", Text),
];

const MOUNT: Keys = &[
    ("bind", Mapping(BIND)),
    ("consistency", Text),
    ("image", Mapping(&[("subpath", Text)])),
    ("read_only", Flag),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Mapping(&[("mode", ModeBits), ("size", Bytes)])),
    ("type", Text),
    ("volume", Mapping(VOLUME_MOUNT)),
];

const BIND: Keys = &[
    ("create_host_path", OptOut),
    ("propagation", Text),
    ("recursive", Text),
    ("selinux", Text),
];

const VOLUME_MOUNT: Keys = &[("labels", Labels), ("nocopy", Flag), ("subpath", Text)];

/// Whether a key is an extension, which is the user's own.
pub(crate) fn is_extension(key: &str) -> bool {
    key.starts_with("x-")
}

pub(crate) fn shape_of(keys: Keys, key: &str) -> Option<Shape> {
    keys.iter().find(|(known, _)| *known == key).map(|(_, shape)| *shape)
}

/// Rejects each unknown key and `berth.` label in and below `map`, which is at `path`. Values of the wrong type are
/// left to their parsers.
pub(crate) fn check_keys(map: &Map, keys: Keys, path: &str, warnings: &Warnings) -> Result<()> {
    for (key, node) in map {
        if is_extension(key) || node.merge_mode == MergeMode::Reset {
            continue;
        }

        let path = match path {
            "" => key.escape_debug().to_string(),
            path => format!("{path}.{}", key.escape_debug()),
        };
        if let Some(shape) = shape_of(keys, key) {
            check_value(node, shape, &path, warnings)?;
            continue;
        }

        let advice = match closest_name(key, &mut keys.iter().map(|(known, _)| *known)) {
            Some(meant) => format!("did you mean {meant}?"),
            None => "check its indentation, or begin a key of your own with x-".to_owned(),
        };
        warnings.reject(&node.location, format!("{path}: unknown key: {advice}"))?;
    }
    Ok(())
}

fn check_value(node: &Node, shape: Shape, path: &str, warnings: &Warnings) -> Result<()> {
    match (shape, &node.value) {
        (Mapping(keys) | Either(_, keys), Value::Map(map)) => check_keys(map, keys, path, warnings),
        (Named(shape), Value::Map(map)) => map
            .iter()
            .try_for_each(|(name, node)| check_value(node, *shape, &format!("{path}.{name}"), warnings)),
        (List(shape), Value::List(items)) => items
            .iter()
            .try_for_each(|item| check_value(item, *shape, path, warnings)),
        (Labels, Value::Map(map)) => map
            .iter()
            .filter(|(_, node)| node.merge_mode != MergeMode::Reset)
            .try_for_each(|(name, node)| check_label(name, &node.location, path, warnings)),
        (Labels, Value::List(items)) => items.iter().try_for_each(|item| {
            let name = item.as_text().and_then(|text| text.split('=').next());
            check_label(name.unwrap_or_default(), &item.location, path, warnings)
        }),
        _ => Ok(()),
    }
}

/// Rejects an unknown `berth.` label.
pub(crate) fn check_label(name: &str, location: &SourceLocation, path: &str, warnings: &Warnings) -> Result<()> {
    known::check_name(name).or_else(|unknown| warnings.reject(location, format!("{path}: {unknown}")))
}
