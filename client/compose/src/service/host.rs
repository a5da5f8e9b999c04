//! Parses a service's `HostConfig` settings: capabilities, devices, DNS, ports and logging.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use berth_wire::docker::{DeviceMapping, HostConfig, LogConfig, PortMap, Words};
use berth_wire::maps::CollectMap as _;
use berth_wire::ports::Ports;

use crate::context::ServiceParseContext;
use crate::error::{Result, SourceLocation};
use crate::fields::Fields;
use crate::tree::{Node, Value};

/// Parses the keys that map directly to a `HostConfig`. Ports, mounts, limits and networks are added later.
pub(super) fn parse_host_config(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<HostConfig> {
    let non_empty = |list: Vec<String>| (!list.is_empty()).then_some(list);
    let isolation = fields.take_string("isolation")?.unwrap_or_default();
    let logging = match fields.take_mapping("logging")? {
        None => LogConfig::default(),
        Some(mut logging) => LogConfig {
            driver: logging.take_string("driver")?.unwrap_or_default(),
            config: logging.take_string_map("options")?,
        },
    };

    Ok(HostConfig {
        log_config: logging,
        isolation,
        cap_add: non_empty(fields.take_strings("cap_add")?).map(Words),
        cap_drop: non_empty(fields.take_strings("cap_drop")?).map(Words),
        cgroup_parent: fields.take_string("cgroup_parent")?.unwrap_or_default(),
        cgroupns_mode: fields.take_string("cgroup")?.unwrap_or_default(),
        devices: parse_devices(fields)?,
        device_cgroup_rules: non_empty(fields.take_strings("device_cgroup_rules")?),
        dns: non_empty(fields.take_strings("dns")?),
        dns_options: non_empty(fields.take_strings("dns_opt")?),
        dns_search: non_empty(fields.take_strings("dns_search")?),
        extra_hosts: non_empty(fields.take_strings("extra_hosts")?),
        group_add: non_empty(fields.take_strings("group_add")?),
        init: fields.take_bool("init")?,
        privileged: fields.take_bool_or_false("privileged")?,
        readonly_rootfs: fields.take_bool_or_false("read_only")?,
        runtime: fields.take_string("runtime")?.unwrap_or_default(),
        security_opt: non_empty(parse_security_options(fields, context)?),
        sysctls: fields.take_string_map("sysctls")?,
        annotations: fields.take_string_map("annotations")?,
        tmpfs: parse_tmpfs(fields)?,
        userns_mode: fields.take_string("userns_mode")?.unwrap_or_default(),
        uts_mode: fields.take_string("uts")?.unwrap_or_default(),
        volume_driver: fields.take_string("volume_driver")?.unwrap_or_default(),
        ..HostConfig::default()
    })
}

fn parse_tmpfs(fields: &mut Fields<'_>) -> Result<BTreeMap<String, String>> {
    let pair = |text: String| match text.split_once(':') {
        Some((path, options)) => (path.to_owned(), options.to_owned()),
        None => (text, String::new()),
    };
    Ok(fields.take_strings("tmpfs")?.into_iter().map(pair).collect_map())
}

/// Parses `devices`: `HOST[:CONTAINER[:PERMISSIONS]]` or the long syntax.
fn parse_devices(fields: &mut Fields<'_>) -> Result<Option<Vec<DeviceMapping>>> {
    let path = format!("{}.devices", fields.path);
    let mut devices = Vec::new();
    for item in fields.take_list("devices")? {
        if let Some(text) = item.as_text() {
            let mut parts = text.split(':');
            let host = parts.next().unwrap_or_default();
            devices.push(DeviceMapping {
                path_on_host: host.to_owned(),
                path_in_container: parts.next().unwrap_or(host).to_owned(),
                cgroup_permissions: parts.next().unwrap_or("rwm").to_owned(),
            });
            continue;
        }

        let mut device = fields.nested(item, &path)?;
        let host = device.take_string("source")?.unwrap_or_default();
        devices.push(DeviceMapping {
            path_in_container: device.take_string("target")?.unwrap_or_else(|| host.clone()),
            path_on_host: host,
            cgroup_permissions: device.take_string("permissions")?.unwrap_or_else(|| "rwm".to_owned()),
        });
    }
    Ok((!devices.is_empty()).then_some(devices))
}

/// Parses `security_opt`. A seccomp profile is sent inline, because the engine may not see the client's files.
fn parse_security_options(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Vec<String>> {
    let path = format!("{}.security_opt", fields.path);
    let option = |(text, location): (String, SourceLocation)| {
        let (name, value) = match text.split_once('=').or_else(|| text.split_once(':')) {
            Some(pair) => pair,
            None => return Ok(text),
        };
        if name != "seccomp" || ["unconfined", "builtin"].contains(&value) {
            return Ok(format!("{name}={value}"));
        }
        let profile_error = |why: String| location.error(format!("{path}: {value}: {why}"));
        let profile = context
            .budget
            .spend_file(context.environment.read(&context.directory.join(Path::new(value))));
        let profile = profile.map_err(|error| profile_error(error.to_string()))?;
        let profile: serde_json::Value =
            berth_wire::json::from_str(&profile).map_err(|error| profile_error(error.to_string()))?;
        Ok(format!("seccomp={profile}"))
    };
    fields
        .take_located_strings("security_opt")?
        .into_iter()
        .map(option)
        .collect()
}

/// Parses `ports` and `expose`. Also returns those bindings that have `mode: host`.
pub(super) fn parse_ports(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<(Ports, PortMap)> {
    let mut ports = Ports::default();
    let mut host_mode = Ports::default();

    let path = format!("{}.ports", fields.path);
    for item in fields.take_list("ports")? {
        let location = item.location.clone();
        let is_host_mode = item.get("mode").and_then(Node::as_text) == Some("host");
        let text = match item.value {
            Value::Map(_) => long_port_to_short_syntax(fields, item, &path)?,
            Value::Text { text, .. } => text,
            Value::Null | Value::List(_) => return Err(location.error(format!("{path}: expected a port"))),
        };
        let invalid = |why: &str| location.error(format!("{path}: {text:?}: {why}"));
        let spent = context.budget.spend_ports(range_length(&text));
        spent.map_err(|exceeded| exceeded.at(&location))?;
        ports.publish(&text).map_err(invalid)?;
        if is_host_mode {
            host_mode.publish(&text).map_err(invalid)?;
        }
    }

    let path = format!("{}.expose", fields.path);
    for (text, location) in fields.take_located_strings("expose")? {
        let spent = context.budget.spend_ports(range_length(&text));
        spent.map_err(|exceeded| exceeded.at(&location))?;
        ports
            .expose(&text)
            .map_err(|why| location.error(format!("{path}: {text:?}: {why}")))?;
    }

    // Remove duplicate port bindings.
    for bindings in ports.bindings.values_mut().flatten() {
        let mut known = BTreeSet::new();
        bindings.retain(|binding| known.insert((binding.host_ip.clone(), binding.host_port.clone())));
    }
    Ok((ports, host_mode.bindings))
}

/// The number of container ports in an entry of `ports` or `expose`; 1 for an invalid one.
fn range_length(text: &str) -> usize {
    let mut ports = Ports::default();
    let container_side = text.rsplit(':').next().unwrap_or(text);
    ports.expose(container_side).map_or(1, |()| ports.exposed.len())
}

/// Converts a long-syntax port to the short syntax.
fn long_port_to_short_syntax(fields: &Fields<'_>, item: Node, path: &str) -> Result<String> {
    let location = item.location.clone();
    let mut port = fields.nested(item, path)?;
    let target = port.take_string("target")?;
    let target = target.ok_or_else(|| location.error(format!("{path}: it needs a target")))?;
    let published = port.take_string("published")?.unwrap_or_default();
    let address = port.take_string("host_ip")?.unwrap_or_default();
    let protocol = port.take_string("protocol")?.unwrap_or_else(|| "tcp".to_owned());
    let address = if address.contains(':') {
        format!("[{address}]")
    } else {
        address
    };
    Ok(match (address.as_str(), published.as_str()) {
        ("", "") => format!("{target}/{protocol}"),
        ("", published) => format!("{published}:{target}/{protocol}"),
        (address, published) => format!("{address}:{published}:{target}/{protocol}"),
    })
}
