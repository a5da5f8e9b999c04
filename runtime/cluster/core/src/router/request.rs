//! Parses a create request's placement requirements: classic Swarm expressions and host dependencies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use berth_cluster_model::{Request, ReschedulePolicy, Rule, SINGLE_INSTANCE_LABEL};
use berth_wire::cluster::Reserved;
use berth_wire::docker::{CreateRequest, HostConfig, VolumeKind};
use berth_wire::keys_labels::KeysLabels;
use berth_wire::labels::SWARM_EXPRESSION_KINDS;
use berth_wire::reasons::Pin;
use serde_json::{Value, json};

use crate::agent::documents::{fixed_host_ports, is_system_file, reserved_resources};
use crate::error::ClusterError;

/// Maximum Swarm scheduling expressions of one kind (such as constraints) per create request. Limited because
/// every host parses them all.
const MAX_EXPRESSIONS: usize = 100;

/// Devices that every host has.
const COMMON_DEVICES: [&str; 4] = ["/dev/fuse", "/dev/net/tun", "/dev/null", "/dev/urandom"];

/// Converts a Docker create request to a scheduler request, without querying other hosts. `parsed` is `body` as a type,
/// and `name` is empty if the client has chosen none.
///
/// Swarm scheduling expressions are moved from environment variables to labels.
pub(super) fn parse_create_request(
    mut body: Value,
    parsed: &CreateRequest,
    name: &str,
) -> Result<Request, ClusterError> {
    let [constraints, affinities, policies] =
        SWARM_EXPRESSION_KINDS.map(|(prefix, label)| take_expressions(&mut body, prefix, label));
    let parse_rules = |kind: &str, texts: Vec<String>| -> Result<Vec<Rule>, ClusterError> {
        let rules = texts.iter().map(|text| Rule::parse(text));
        rules
            .collect::<Result<_, _>>()
            .map_err(|error| ClusterError::bad_request(format!("{kind} {error}")))
    };

    // Of several policies, the last counts.
    let reschedule = match policies?.last().map(String::as_str) {
        None => ReschedulePolicy::ByPolicy,
        Some("on-node-failure") => ReschedulePolicy::Always,
        Some("no" | "off") => ReschedulePolicy::Never,
        Some(other) => {
            return Err(ClusterError::bad_request(format!(
                "reschedule {other:?}: write on-node-failure or no"
            )));
        }
    };

    // Reject invalid labels before a host is chosen.
    let single_instance_label = parsed.config.labels.get(SINGLE_INSTANCE_LABEL);
    if let Some(other) = single_instance_label.filter(|value| !matches!(value.as_str(), "true" | "false")) {
        return Err(ClusterError::bad_request(format!(
            "label {SINGLE_INSTANCE_LABEL}={other:?}: write true or false"
        )));
    }
    KeysLabels::parse(&parsed.config.labels, &parsed.host_config.network_mode)
        .map_err(|invalid| ClusterError::bad_request(invalid.to_string()))?;

    // Outside Compose, the containers of one image count as the replicas of a service.
    let (service, slot) = compose_service_and_replica(&parsed.config.labels);
    let mut request = Request {
        name: name.to_owned(),
        constraints: parse_rules("constraint", constraints?)?,
        affinities: parse_rules("affinity", affinities?)?,
        reschedule,
        service: service.unwrap_or_else(|| parsed.config.image.clone()),
        slot: slot.unwrap_or_default(),
        create: body,
        ..Request::default()
    };
    request.requirements.reserved = Reserved {
        ports: fixed_host_ports(&parsed.host_config.port_bindings)
            .map(|(_, port)| port)
            .collect(),
        ..reserved_resources(&parsed.host_config)
    };
    Ok(request)
}

/// Collects the Swarm expressions of one kind: those in the JSON list in `label`, then those in the environment
/// variables that begin with `prefix`. Removes these variables from `body`, and writes the whole list to its label.
fn take_expressions(body: &mut Value, prefix: &str, label: &str) -> Result<Vec<String>, ClusterError> {
    let mut expressions: Vec<String> = match body["Labels"][label].as_str() {
        Some(list) => berth_wire::json::from_str(list).map_err(|_| {
            ClusterError::bad_request(format!("label {label}: write a list in JSON, such as [\"a==b\"]"))
        })?,
        None => Vec::new(),
    };

    let [_, _, (reschedule_prefix, _)] = SWARM_EXPRESSION_KINDS;
    if let Some(Value::Array(variables)) = body.get_mut("Env") {
        variables.retain(|variable| {
            let Some(mut expression) = variable.as_str().and_then(|text| text.strip_prefix(prefix)) else {
                return true;
            };
            // `reschedule:POLICY` has no `=`, so Compose takes it for a variable without a value and appends one.
            if prefix == reschedule_prefix {
                expression = expression.trim_end_matches('=');
            }
            if !expressions.iter().any(|known| known == expression) {
                expressions.push(expression.to_owned());
            }
            false
        });
    }

    if expressions.len() > MAX_EXPRESSIONS {
        return Err(ClusterError::bad_request(format!(
            "{} expressions with {prefix} are more than {MAX_EXPRESSIONS}",
            expressions.len()
        )));
    }
    if !expressions.is_empty() {
        body["Labels"][label] = Value::String(json!(expressions).to_string());
    }
    Ok(expressions)
}

/// Reads from a container's labels which Compose service it belongs to and which replica it is.
fn compose_service_and_replica(labels: &BTreeMap<String, String>) -> (Option<String>, Option<String>) {
    let label = |name: &str| labels.get(&format!("com.docker.compose.{name}"));
    let service = label("project")
        .zip(label("service"))
        .map(|(project, service)| format!("{project}/{service}"));
    let is_one_off = label("oneoff").is_some_and(|value| value == "True");
    let number = label("container-number").filter(|_| !is_one_off);
    let slot = service
        .as_ref()
        .zip(number)
        .map(|(service, number)| format!("{service}/{number}"));
    (service, slot)
}

/// The sources of a request's mounts: volume names and host paths, each with whether it is read-only.
fn mount_sources(host: &HostConfig) -> impl Iterator<Item = (&str, bool)> {
    let binds = host.binds.iter().flatten().filter_map(|bind| {
        let (source, rest) = bind.split_once(':')?;
        let options = rest.split_once(':').unwrap_or_default().1;
        Some((source, options.split(',').any(|option| option == "ro")))
    });
    let mounts = host
        .mounts
        .iter()
        .flatten()
        .filter(|mount| !mount.is_image())
        .map(|mount| (mount.source.as_str(), mount.read_only));
    binds.chain(mounts).filter(|(source, _)| !source.is_empty())
}

/// The volumes that a request names.
pub(super) fn named_volumes(host: &HostConfig) -> impl Iterator<Item = &str> {
    mount_sources(host)
        .map(|(source, _)| source)
        .filter(|source| !source.starts_with('/'))
}

/// The sources of a request's bind mounts, and the directories and disks behind the volumes that it defines.
pub(super) fn host_paths(host: &HostConfig, skips_system_files: bool) -> impl Iterator<Item = &str> {
    let devices = host.mounts.iter().flatten().filter_map(|mount| {
        let device = mount.driver_options().get("device")?.as_str();
        // A path of any other kind may still be a link to a disk. Two slashes begin the name of an SMB share.
        let is_path = device.starts_with('/') && !device.starts_with("//");
        (VolumeKind::of(mount.driver_options()) == VolumeKind::HostPath || is_path).then_some(device)
    });
    mount_sources(host)
        .filter(move |(source, is_read_only)| !(skips_system_files && *is_read_only && is_system_file(source)))
        .map(|(source, _)| source)
        .filter(|source| source.starts_with('/'))
        .chain(devices)
}

/// Describes the first host path or device that a request uses.
pub(super) fn first_host_file(host: &HostConfig, skips_system_files: bool) -> Option<Pin> {
    let path = host_paths(host, skips_system_files)
        .next()
        .map(|path| Pin::Path { path: path.to_owned() });
    let mut devices = host.devices.iter().flatten().map(|device| device.path_on_host.as_str());
    path.or_else(|| {
        devices
            .find(|path| !COMMON_DEVICES.contains(path))
            .map(|path| Pin::Device { path: path.to_owned() })
    })
}

/// The first host-specific IP address on which a request publishes a port.
pub(super) fn first_specific_host_ip(host: &HostConfig) -> Option<IpAddr> {
    let bindings = host.port_bindings.values().flatten().flatten();
    let mut addresses = bindings.filter_map(|binding| binding.host_ip.parse::<IpAddr>().ok());
    addresses.find(|address| !address.is_unspecified() && !address.is_loopback())
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    fn parse(body: &Value) -> Result<Request, ClusterError> {
        parse_create_request(
            body.clone(),
            &serde_json::from_value(body.clone()).expect("a request"),
            "web",
        )
    }

    #[test]
    fn volume_on_a_directory_of_the_host_pins() {
        for (device, flags, pins) in [
            ("/srv/db", "", true),
            ("//srv/db", "bind", true),
            ("db", "bind", true),
            (":/export", "", false),
            ("//nas/share", "", false),
        ] {
            let options = serde_json::json!({ "DriverConfig": { "Options": { "device": device, "o": flags } } });
            let host = serde_json::from_value(serde_json::json!({ "Mounts": [{ "VolumeOptions": options }] })).unwrap();
            assert_eq!(first_host_file(&host, true).is_some(), pins, "{device}");
        }
    }

    #[test]
    fn only_read_only_system_files_pin_nothing() {
        for (bind, is_on, pins) in [
            ("/etc/localtime:/etc/localtime:z,ro", true, false),
            ("/usr/share/zoneinfo/UTC:/etc/localtime:ro", true, false),
            ("/etc/localtime:/etc/localtime:ro", false, true),
            ("/etc/localtime:/etc/localtime", true, true),
            ("/etc/ssl/certs/own.pem:/own.pem:ro", true, true),
            ("/usr/share/zoneinfo/../data:/data:ro", true, true),
        ] {
            let host = HostConfig {
                binds: Some(vec![bind.to_owned()]),
                ..HostConfig::default()
            };
            assert_eq!(first_host_file(&host, is_on).is_some(), pins, "{bind}");
        }
    }

    #[test]
    fn expressions_move_from_env_to_labels() {
        let request = parse(&json!({ "Image": "app",
            "Env": ["A=1", "constraint:storage=ssd", "affinity:container!=db*", "reschedule:on-node-failure="],
            "Labels": { "com.docker.swarm.constraints": "[\"zone==~eu\"]" },
            "HostConfig": { "Memory": 64, "CpuQuota": 50_000, "PortBindings": { "53/udp": [{ "HostPort": "53" }, { "HostPort": "" }] } } }))
        .expect("a valid request");
        assert_eq!(request.create["Env"], json!(["A=1"]));
        assert_eq!(
            request.create["Labels"]["com.docker.swarm.constraints"],
            r#"["zone==~eu","storage=ssd"]"#
        );
        assert_eq!((request.constraints.len(), request.affinities.len()), (2, 1));
        assert_eq!(request.reschedule, ReschedulePolicy::Always);
        let reserved = request.requirements.reserved;
        assert_eq!((reserved.memory, reserved.nano_cpus), (64, 500_000_000));
        assert_eq!(reserved.ports, ["53/udp".to_owned()].into());
    }

    #[test]
    fn invalid_expressions_are_rejected_with_details() {
        for (body, description) in [
            (
                json!({ "Env": ["constraint:ssd"] }),
                "constraint \"ssd\": write KEY==VALUE",
            ),
            (json!({ "Env": ["reschedule:always"] }), "on-node-failure or no"),
            (
                json!({ "Labels": { "com.docker.swarm.affinities": "a==b" } }),
                "a list in JSON",
            ),
            (
                json!({ "Env": (0..101).map(|at| format!("constraint:a!={at}")).collect::<Vec<_>>() }),
                "more than 100",
            ),
        ] {
            let error = parse(&body).expect_err(description);
            assert!(
                error.status() == StatusCode::BAD_REQUEST && error.to_string().contains(description),
                "{error:?}"
            );
        }
    }
}
