//! The container label `berth.options`: the fields of the engine's create request that Swarm's spec lacks.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_wire::docker::HostConfig;
use berth_wire::docker::service::ContainerSpec;
use berth_wire::labels::OPTIONS_LABEL;
use serde_json::{Map, Value, json};

use super::field::invalid;
use super::json::{items, text, texts};
use crate::CommandError;

/// The options that are not part of `HostConfig`.
const CONFIG_FIELDS: [&str; 2] = ["ExposedPorts", "Domainname"];
const NO_DEPENDENCIES: &str = "a task cannot depend on another container";

/// A path or an image that is mounted into a container.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bind<'a> {
    pub(crate) source: &'a str,
    /// The path in the container.
    pub(crate) target: &'a str,
    pub(crate) is_read_only: bool,
}

/// Valid options, by field. They stay JSON, since they are merged into the engine's request as the user gave them.
#[derive(Debug, Default)]
pub(crate) struct Options(Map<String, Value>);

impl Options {
    /// Reads the options of a `ContainerSpec`.
    pub(crate) fn parse(container: &ContainerSpec) -> Result<Self, CommandError> {
        let Some(label) = container.labels.get(OPTIONS_LABEL) else {
            return Ok(Self::default());
        };
        let mut fields: Map<String, Value> = berth_wire::json::from_str(label)
            .map_err(|error| invalid(OPTIONS_LABEL, &format!("expected a JSON object: {error}")))?;
        fields.retain(|_, value| !value.is_null());

        for (name, value) in &fields {
            let refuse = |reason: &str| invalid(OPTIONS_LABEL, &format!("{name}: {reason}"));
            check_meaning(name, value).map_err(refuse)?;
            if !CONFIG_FIELDS.contains(&name.as_str()) {
                check_host_field(name, value).map_err(|reason| refuse(&reason))?;
            }
        }
        Ok(Self(fields))
    }

    /// The host ports that each task occupies, such as `80/tcp`.
    pub(super) fn fixed_ports(&self) -> BTreeSet<String> {
        let fixed = self
            .port_ranges()
            .filter(|(range, _)| range.start() == range.end() && *range.start() != 0);
        fixed
            .map(|(range, protocol)| format!("{}/{protocol}", range.start()))
            .collect()
    }

    /// The host ports from which each binding takes one, with its protocol in lower case.
    pub(crate) fn port_ranges(&self) -> impl Iterator<Item = (RangeInclusive<u16>, String)> {
        let all_bindings = self.0.get("PortBindings").into_iter().flat_map(bindings);
        all_bindings.filter_map(|(target, published)| {
            let protocol = target.split_terminator('/').nth(1).unwrap_or("tcp");
            Some((parse_port_range(published)?, protocol.to_ascii_lowercase()))
        })
    }

    /// The container's ports that the options expose or publish, such as `80/tcp`.
    pub(crate) fn exposed_ports(&self) -> impl Iterator<Item = &str> {
        let fields = ["ExposedPorts", "PortBindings"].into_iter();
        let maps = fields.filter_map(|name| self.0.get(name)?.as_object());
        maps.flat_map(Map::keys).map(String::as_str)
    }

    /// The `Binds`, each of which has the form `SOURCE:TARGET[:FLAGS]`.
    pub(crate) fn binds(&self) -> impl Iterator<Item = Bind<'_>> {
        self.0.get("Binds").into_iter().flat_map(texts).map(|bind| {
            let mut parts = bind.split(':');
            let source = parts.next().unwrap_or_default();
            let target = parts.next().unwrap_or_default();
            let mut flags = parts.next().unwrap_or_default().split(',');
            let is_read_only = flags.any(|flag| flag == "ro");
            Bind {
                source,
                target,
                is_read_only,
            }
        })
    }

    /// The host paths of the `Binds` that are not read-only.
    pub(crate) fn writable_binds(&self) -> impl Iterator<Item = &str> {
        self.binds().filter(|bind| !bind.is_read_only).map(|bind| bind.source)
    }

    pub(crate) fn has_host_users(&self) -> bool {
        self.0.get("UsernsMode").is_some_and(|mode| mode == "host")
    }

    pub(crate) fn has_devices(&self) -> bool {
        self.0.contains_key("Devices") || self.0.contains_key("DeviceRequests")
    }

    /// Adds the options to the engine's create request.
    pub(crate) fn apply(self, body: &mut Value) {
        for (target, _) in self.0.get("PortBindings").into_iter().flat_map(bindings) {
            body["ExposedPorts"][target] = json!({});
        }
        for (name, value) in self.0 {
            if CONFIG_FIELDS.contains(&name.as_str()) {
                merge(&mut body[name], value);
            } else {
                merge(&mut body["HostConfig"][name], value);
            }
        }
    }
}

/// Refuses what the scheduler would not know of when it places or replaces a task, and values that no engine takes.
fn check_meaning(name: &str, value: &Value) -> Result<(), &'static str> {
    let is_host_path = |bind: &str| bind.starts_with('/') && bind.contains(':');
    let is_port_range = |range: &str| range.is_empty() || parse_port_range(range).is_some();
    Err(match name {
        "NetworkMode" | "Links" => "use the service's networks",
        "RestartPolicy" => "use the service's restart policy",
        "Mounts" | "VolumeDriver" => "use the service's mounts",
        "PublishAllPorts" => "use the service's ports",
        "AutoRemove" | "ContainerIDFile" => "it does not apply to a task",
        "VolumesFrom" => NO_DEPENDENCIES,
        "IpcMode" | "PidMode" | "UTSMode" | "UsernsMode" | "CgroupnsMode" | "Cgroup"
            if text(value).starts_with("container:") =>
        {
            NO_DEPENDENCIES
        }
        "Binds" if !texts(value).all(is_host_path) => "expected /PATH:/PATH; use the service's mounts for a volume",
        "PortBindings" if !has_known_binding_fields(value) => "expected objects with only HostIp and HostPort",
        "PortBindings" if !bindings(value).all(|(_, range)| is_port_range(range)) => "HostPort must be a port or range",
        "ExposedPorts" if !value.is_object() => "expected an object",
        "Domainname" if !value.is_string() => "expected a string",
        _ => return Ok(()),
    })
}

/// Checks that `HostConfig` has a field of this name, which takes this value.
fn check_host_field(name: &str, value: &Value) -> Result<(), String> {
    let read = |value: &Value| serde_json::from_value::<HostConfig>(json!({ name: value }));
    // Unknown fields are skipped, and no known one takes a fraction.
    if read(&json!(0.5)).is_ok() {
        return Err("HostConfig has no such field".to_owned());
    }
    read(value).map(drop).map_err(|error| error.to_string())
}

/// The engine also reads a binding from an array, which the port checks would miss, and ignores a misspelled field.
fn has_known_binding_fields(map: &Value) -> bool {
    let is_known = |name: &String| name == "HostIp" || name == "HostPort";
    let mut entries = map.as_object().into_iter().flatten().flat_map(|(_, list)| items(list));
    entries.all(|binding| binding.as_object().is_some_and(|fields| fields.keys().all(is_known)))
}

fn parse_port_range(range: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let first = first.parse::<u16>().ok()?;
    let last = last.parse::<u16>().ok()?;
    (first <= last).then_some(first..=last)
}

/// The container port and `HostPort` of each entry of `PortBindings`.
fn bindings(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    map.as_object().into_iter().flatten().flat_map(|(target, list)| {
        let published = items(list).iter().map(|binding| text(&binding["HostPort"]));
        published.map(move |published| (target.as_str(), published))
    })
}

/// Appends to arrays, merges objects by key, and replaces anything else.
fn merge(base: &mut Value, option: Value) {
    match (base, option) {
        (_, Value::Null) => {}
        (Value::Array(list), Value::Array(more)) => list.extend(more),
        // A single capability may be given as a string.
        (Value::Array(list), one) => list.push(one),
        (Value::Object(fields), Value::Object(more)) => {
            for (name, value) in more {
                merge(fields.entry(name).or_insert(Value::Null), value);
            }
        }
        (base, option) => *base = option,
    }
}
