//! The options of `docker swarm init`, `join`, `update` and `ca`. One that Berth lacks is refused if it concerns
//! security, addresses or ports, and otherwise gets a warning.

use std::time::Duration;

use berth_cluster_model::network::RANGE_PREFIX_LENGTHS;
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_wire::cluster::Availability;
use berth_wire::docker::nullable;
use berth_wire::message;
use berth_wire::message::{Fragment, Message};
use berth_wire::network::{Cidr, NEW_CLUSTER_MODE, NetworkSetting};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::ClusterError;
use crate::identity::ca::HOST_CERT_VALIDITY;
use crate::membership::join::DEFAULT_CLUSTER_PORT;
use crate::remedies;

const NO_AUTOLOCK: &str = "a host keeps its keys on its disk, so encrypt that";

/// The options for a CA that are refused: the path in a spec, and the option's name.
const REFUSED_CA_OPTIONS: [(&str, &str); 4] = [
    ("/CAConfig/ExternalCAs", "--external-ca"),
    ("/CAConfig/SigningCACert", "--ca-cert"),
    ("/CAConfig/SigningCAKey", "--ca-key"),
    // A rotation locks out the hosts that are down, and Docker's client could not name them.
    ("/CAConfig/ForceRotate", "ca --rotate"),
];

/// The path in a spec, the option's name, and Swarm's default, which clients may send unasked.
const IGNORED: [(&str, &str, u64); 10] = [
    ("/Orchestration/TaskHistoryRetentionLimit", "--task-history-limit", 5),
    ("/Dispatcher/HeartbeatPeriod", "--dispatcher-heartbeat", 5_000_000_000),
    ("/CAConfig/NodeCertExpiry", "--cert-expiry", 90 * 86_400_000_000_000),
    ("/Raft/SnapshotInterval", "--snapshot-interval", 10_000),
    ("/Raft/KeepOldSnapshots", "--max-snapshots", 0),
    ("/Raft/LogEntriesForSlowFollowers", "LogEntriesForSlowFollowers", 500),
    ("/Raft/ElectionTick", "ElectionTick", 10),
    ("/Raft/HeartbeatTick", "HeartbeatTick", 1),
    ("/TaskDefaults/LogDriver", "TaskDefaults.LogDriver", 0),
    ("/Labels", "Labels", 0),
];

/// The settings in effect, which a client sends back with each update.
pub(super) fn effective_spec() -> Value {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).ok();
    json!({
        "Name": "default", "Labels": {}, "Raft": {}, "TaskDefaults": {},
        "Orchestration": { "TaskHistoryRetentionLimit": 5 },
        "Dispatcher": { "HeartbeatPeriod": nanos(LEASE_HEARTBEAT_INTERVAL) },
        "CAConfig": { "NodeCertExpiry": nanos(HOST_CERT_VALIDITY) },
        "EncryptionConfig": { "AutoLockManagers": false },
    })
}

pub(super) fn unsupported(option: &str, reason: impl Fragment) -> ClusterError {
    ClusterError::NotImplemented(message!("{option} is not supported: {}", reason))
}

fn own_ca_reason() -> Message {
    message!(
        "the cluster has its own CA. To replace it, run on a host: {}",
        remedies::rotate_ca().on_host("HOST")
    )
}

/// Whether a value differs from the zero value that Go sends for an unused option.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Checks the spec of `swarm init` or `swarm update`. Fails for an option that Berth must refuse, and returns the names
/// of those that it accepts but ignores.
pub(super) fn check_spec(spec: &Value) -> Result<Vec<&'static str>, ClusterError> {
    // A client sends back the settings in effect, and Go's zero value for the options that it does not use. `changed`
    // returns an option's value only if it is neither, which means that the user has set it.
    let in_effect = effective_spec();
    let changed = |path: &str| {
        spec.pointer(path)
            .filter(|value| is_set(value) && in_effect.pointer(path) != Some(*value))
    };

    if changed("/EncryptionConfig/AutoLockManagers").is_some() {
        return Err(unsupported("--autolock", NO_AUTOLOCK));
    }
    if let Some((_, option)) = REFUSED_CA_OPTIONS.iter().find(|(path, _)| changed(path).is_some()) {
        return Err(unsupported(option, own_ca_reason()));
    }
    let expiry = changed("/CAConfig/NodeCertExpiry").and_then(Value::as_u64);
    if expiry.is_some_and(|nanos| Duration::from_nanos(nanos) < HOST_CERT_VALIDITY) {
        let option = format!("--cert-expiry below {}h", HOST_CERT_VALIDITY.as_secs() / 3600);
        return Err(unsupported(&option, "host certificates are valid for that long"));
    }

    let mut ignored = Vec::new();
    for (path, name, default) in IGNORED {
        if changed(path).is_some_and(|value| *value != default) {
            ignored.push(name);
        }
    }
    if changed("/Name").is_some() {
        ignored.push("Name");
    }
    // `changed` takes 0 for "not set", but for this one option it is a real value.
    if spec
        .pointer("/Orchestration/TaskHistoryRetentionLimit")
        .is_some_and(|limit| *limit == 0)
    {
        ignored.push("--task-history-limit");
    }
    Ok(ignored)
}

/// Splits `HOST[:PORT]`. An IPv6 address has a port only in brackets.
fn split_port(address: &str) -> (&str, Option<u16>) {
    let split = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    let (host, port) = split.unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port.parse().ok())
}

/// The body of `init` or `join`, except for the token and the hosts to join.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct SwarmRequest {
    #[serde(deserialize_with = "nullable")]
    pub(super) listen_addr: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) advertise_addr: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) force_new_cluster: bool,
    pub(super) spec: Value,
    pub(super) berth_network: Value,
    pub(super) availability: Value,
    #[serde(deserialize_with = "nullable")]
    auto_lock_managers: bool,
    #[serde(deserialize_with = "nullable")]
    data_path_addr: String,
    #[serde(deserialize_with = "nullable")]
    data_path_port: u32,
    subnet_size: Option<u32>,
    default_addr_pool: Value,
}

/// Checks the options of `init` or `join` that concern the host itself.
pub(super) fn check_host(request: &SwarmRequest) -> Result<(), ClusterError> {
    if request.auto_lock_managers {
        return Err(ClusterError::bad_request(format!(
            "--autolock is not supported: {NO_AUTOLOCK}"
        )));
    }
    if is_set(&request.availability) && Availability::deserialize(&request.availability).is_err() {
        return Err(ClusterError::bad_request("availability must be active, pause or drain"));
    }

    // The data path's address and port are accepted only if they are those that Berth uses anyway.
    let (listen_host, listen_port) = split_port(&request.listen_addr);
    let (advertised_host, advertised_port) = split_port(&request.advertise_addr);
    let address = if advertised_host.is_empty() {
        listen_host
    } else {
        advertised_host
    };
    if !request.data_path_addr.is_empty() && request.data_path_addr != address {
        return Err(unsupported(
            "--data-path-addr",
            "all traffic between hosts uses --advertise-addr",
        ));
    }
    let port = advertised_port.or(listen_port).unwrap_or(DEFAULT_CLUSTER_PORT);
    if request.data_path_port != 0 && request.data_path_port != u32::from(port) {
        let reason = format!("the cluster network uses the port of --listen-addr, here {port}/udp");
        return Err(unsupported("--data-path-port", reason));
    }
    Ok(())
}

/// The cluster network that `--default-addr-pool` asks for.
pub(super) fn address_pool(request: &SwarmRequest) -> Result<Option<NetworkSetting>, ClusterError> {
    // Docker's client sends 24 unasked.
    if !matches!(request.subnet_size, None | Some(0 | 22 | 24)) {
        let reason = "an overlay gets a /22, unless it is created with --subnet";
        return Err(unsupported("--default-addr-pool-mask-length", reason));
    }
    let pools = &request.default_addr_pool;
    if !is_set(pools) {
        return Ok(None);
    }
    let range = pools[0].as_str().and_then(|text| text.parse::<Cidr>().ok());
    let range = range.filter(|range| pools[1].is_null() && RANGE_PREFIX_LENGTHS.contains(&range.prefix_len));
    if range.is_none() {
        let reason = "it must be one IPv4 range with a prefix length from 8 to 16";
        return Err(unsupported(&format!("--default-addr-pool {pools}"), reason));
    }
    Ok(Some(NetworkSetting {
        mode: NEW_CLUSTER_MODE,
        range,
    }))
}
