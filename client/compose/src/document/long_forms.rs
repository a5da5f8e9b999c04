//! Gives a printed service the long syntax of each key, and the defaults that Docker Compose fills in.

use std::collections::BTreeSet;
use std::path::Path;

use berth_wire::ports::Ports;
use serde_json::{Value as Json, json};

use super::{Format, Object};
use crate::definitions::DEFAULT_NETWORK;
use crate::mounts::MOUNT_PROPAGATION_MODES;
use crate::paths::{clean_path, is_host_path};
use crate::service::{ContainerRef, Service};

/// Completes `object`, which has the typed keys of `service`.
pub(super) fn complete_service(object: &mut Object, service: &Service, format: Format) {
    object.remove("env_file");
    let variable = |line: &String| match line.split_once('=') {
        Some((name, value)) => (name.to_owned(), json!(value)),
        None => (line.clone(), Json::Null),
    };
    set_unless_empty(object, "environment", service.config.env.iter().map(variable).collect());
    set_unless_empty(object, "labels", json!(service.labels.given));
    add_implied_dependencies(object, service);

    for key in ["command", "entrypoint"] {
        settle_empty(object, key, Json::Null, format);
    }
    if !object.contains_key("network_mode") {
        object
            .entry("networks")
            .or_insert_with(|| json!({ DEFAULT_NETWORK: null }));
    }
    if let Some(policy) = object
        .get_mut("pull_policy")
        .filter(|policy| *policy == "if_not_present")
    {
        *policy = json!("missing");
    }

    if let Some(Json::Array(ports)) = object.get_mut("ports") {
        *ports = long_ports(std::mem::take(ports));
    }
    items(object, "volumes").for_each(complete_mount);
    items(object, "devices").for_each(complete_device);
    items(object, "configs").for_each(complete_file);
    for secret in items(object, "secrets") {
        complete_file(secret);
        let target = format!("/run/secrets/{}", secret["source"].as_str().unwrap_or_default());
        set_default(secret, "target", &target);
    }

    if let (Some(Json::Object(build)), Some(config)) = (object.get_mut("build"), &service.build) {
        build.entry("context").or_insert_with(|| json!(config.context));
        if config.inline.is_none() {
            build.entry("dockerfile").or_insert_with(|| json!("Dockerfile"));
        }
        set_unless_empty(build, "args", json!(config.arguments));
        items(build, "secrets").for_each(complete_file);
    }
    complete_deploy(object, format);
    if let Some(Json::Object(develop)) = object.get_mut("develop") {
        for rule in items(develop, "watch").filter_map(Json::as_object_mut) {
            settle_empty(rule, "exec", json!({ "command": null }), format);
        }
    }
}

/// JSON has `key` even if its value is `empty`, and YAML then lacks it.
pub(super) fn settle_empty(object: &mut Object, key: &str, empty: Json, format: Format) {
    if format == Format::Json {
        object.entry(key).or_insert(empty);
    } else if object.get(key) == Some(&empty) {
        object.remove(key);
    }
}

fn set_unless_empty(object: &mut Object, key: &str, mapping: Json) {
    if mapping == json!({}) {
        object.remove(key);
    } else {
        object.insert(key.to_owned(), mapping);
    }
}

fn set_default(mapping: &mut Json, key: &str, value: &str) {
    if let Some(object) = mapping.as_object_mut() {
        object.entry(key).or_insert_with(|| json!(value));
    }
}

fn items<'a>(object: &'a mut Object, key: &str) -> impl Iterator<Item = &'a mut Json> + use<'a> {
    object.get_mut(key).and_then(Json::as_array_mut).into_iter().flatten()
}

fn complete_deploy(service: &mut Object, format: Format) {
    let scale = service.get("scale").cloned();
    let Some(Json::Object(deploy)) = service.get_mut("deploy") else {
        return;
    };
    deploy.extend(scale.map(|scale| ("replicas".to_owned(), scale)));
    for key in ["resources", "placement"] {
        settle_empty(deploy, key, json!({}), format);
    }
}

/// Lists the services that `links`, a shared namespace or `volumes_from` name, too.
fn add_implied_dependencies(object: &mut Object, service: &Service) {
    let mut listed = object.remove("depends_on").unwrap_or_else(|| json!({}));
    let shares = &service.shares;
    let linked = shares
        .namespaces
        .iter()
        .flatten()
        .chain(shares.links.iter().map(|(other, _)| other));
    let linked = BTreeSet::from_iter(linked.filter_map(|other| match other {
        ContainerRef::Service(name) => Some(name),
        ContainerRef::Container(_) => None,
    }));

    for (name, dependency) in &service.depends_on {
        if listed.get(name).is_none() && linked.contains(name) {
            listed[name]["restart"] = json!(true);
        }
        listed[name]["condition"] = json!(dependency.condition.name());
        listed[name]["required"] = json!(dependency.required);
    }
    set_unless_empty(object, "depends_on", listed);
}

/// One entry for each container port, without duplicates.
fn long_ports(entries: Vec<Json>) -> Vec<Json> {
    let mut ports = Vec::new();
    for entry in entries {
        match entry.as_str() {
            Some(text) => ports.extend(ports_of_short_syntax(text)),
            None => ports.push(entry),
        }
    }

    let mut known = BTreeSet::new();
    ports.retain_mut(|port| {
        set_default(port, "mode", "ingress");
        set_default(port, "protocol", "tcp");
        known.insert(port.to_string())
    });
    ports
}

fn ports_of_short_syntax(text: &str) -> Vec<Json> {
    let mut parsed = Ports::default();
    // The loader has accepted it.
    parsed.publish(text).unwrap_or_default();

    let mut ports = Vec::new();
    for (key, bindings) in parsed.bindings {
        let (target, protocol) = key.split_once('/').unwrap_or_default();
        for binding in bindings.into_iter().flatten() {
            let mut port = json!({ "target": target.parse::<u16>().ok(), "protocol": protocol });
            for (key, value) in [("host_ip", binding.host_ip), ("published", binding.host_port)] {
                if !value.is_empty() {
                    port[key] = json!(value);
                }
            }
            ports.push(port);
        }
    }
    ports
}

fn complete_mount(mount: &mut Json) {
    if let Some(text) = mount.as_str() {
        *mount = mount_of_short_syntax(text);
    }
    set_default(mount, "type", "volume");
    if let Some(Json::String(target)) = mount.get_mut("target") {
        *target = clean_path(Path::new(target)).to_string_lossy().into_owned();
    }
}

fn mount_of_short_syntax(text: &str) -> Json {
    let Some((source, rest)) = text.split_once(':') else {
        return json!({ "type": "volume", "target": text, "volume": {} });
    };
    let (target, mode) = rest.split_once(':').unwrap_or((rest, ""));
    let kind = if is_host_path(source) { "bind" } else { "volume" };
    let mut mount = json!({ "type": kind, "source": source, "target": target, kind: {} });

    for option in mode.split(',') {
        match option {
            "z" | "Z" => mount["bind"]["selinux"] = json!(option),
            "nocopy" => mount["volume"]["nocopy"] = json!(true),
            option if MOUNT_PROPAGATION_MODES.contains(&option) => mount["bind"]["propagation"] = json!(option),
            _ => {}
        }
    }
    if mode.rsplit(',').find(|option| ["ro", "rw"].contains(option)) == Some("ro") {
        mount["read_only"] = json!(true);
    }
    mount
}

fn complete_device(device: &mut Json) {
    if let Some(text) = device.as_str() {
        let mut parts = text.split(':');
        let source = parts.next().unwrap_or_default();
        let target = parts.next().unwrap_or(source);
        *device = json!({ "source": source, "target": target, "permissions": parts.next().unwrap_or("rwm") });
    }
}

/// For an entry of `secrets` or `configs`.
fn complete_file(file: &mut Json) {
    if file.is_string() {
        *file = json!({ "source": file });
    }
}
