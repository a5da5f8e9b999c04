//! Normalizes service definitions: `NAME=VALUE` lists become mappings, single strings become lists, legacy
//! keys are renamed and paths become absolute. Invalid values are left for the parser to reject.

use std::path::Path;

use crate::error::SourceLocation;
use crate::paths::PathResolver;
use crate::tree::{Map, Node, Value};

/// Keys that accept a list of `NAME=VALUE` strings.
const NAME_VALUE_KEYS: [&str; 5] = ["environment", "labels", "annotations", "sysctls", "storage_opt"];

/// Compose service keys that accept a single string instead of a list.
const STRING_OR_LIST_KEYS: [&str; 7] = [
    "dns",
    "dns_opt",
    "dns_search",
    "label_file",
    "profiles",
    "tmpfs",
    "env_file",
];

/// Converts the short and legacy syntax in a service definition to the canonical form.
pub(crate) fn normalize_service(service: &mut Map, base: &PathResolver) {
    convert_legacy_keys(service);

    for key in NAME_VALUE_KEYS {
        update_entry(service, key, name_value_list_to_mapping);
    }
    for key in STRING_OR_LIST_KEYS {
        update_entry(service, key, string_to_list);
    }
    update_entry(service, "extra_hosts", normalize_extra_hosts);
    update_entry(service, "extends", |node| string_to_mapping(node, "service"));
    update_entry(service, "depends_on", |node| {
        names_to_mapping(node, |location| {
            let condition = Node::text(location, "service_started");
            Node::map(location, Map::from([("condition".to_owned(), condition)]))
        });
    });
    update_entry(service, "networks", |node| {
        names_to_mapping(node, |location| Node::new(location, Value::Null));
    });

    // The remaining keys may have paths, which become absolute before files from other directories are merged.
    update_entry(service, "build", |node| normalize_build(node, base));
    update_entry(service, "label_file", |node| {
        map_list_strings(node, |text| base.resolve_to_string(text));
    });
    update_entry(service, "env_file", |node| normalize_env_files(node, base));
    update_entry(service, "volumes", |node| resolve_bind_mount_paths(node, base));
    update_entry(service, "develop", |node| resolve_watched_paths(node, base));
    update_entry(service, "deploy", |node| {
        if let Some(deploy) = node.as_map_mut() {
            update_entry(deploy, "labels", name_value_list_to_mapping);
        }
    });
    update_entry(service, "extends", |node| {
        if let Some(extends) = node.as_map_mut() {
            update_entry(extends, "file", |node| {
                map_string(node, |text| base.resolve_to_string(text))
            });
        }
    });
}

/// Defaults `build.context` to the project directory.
pub(crate) fn default_build_context(service: &mut Node, directory: &Path) {
    let build = service.as_map_mut().and_then(|service| service.get_mut("build"));
    let Some(build) = build else { return };
    let context = Node::text(&build.location, directory.to_string_lossy());
    if let Some(build) = build.as_map_mut() {
        build.entry("context".to_owned()).or_insert(context);
    }
}

/// Makes the `device` path of a local bind volume absolute.
pub(crate) fn resolve_volume_device_path(node: &mut Node, base: &PathResolver) {
    let is = |node: Option<&Node>, text: &str| node.and_then(Node::as_text) == Some(text);
    let options = node.get("driver_opts");
    let is_bind = is(node.get("driver"), "local") && is(options.and_then(|options| options.get("o")), "bind");
    let options = node.as_map_mut().and_then(|volume| volume.get_mut("driver_opts"));
    if let Some(options) = options.and_then(Node::as_map_mut).filter(|_| is_bind) {
        update_entry(options, "device", |node| {
            map_string(node, |text| base.resolve_to_string(text))
        });
    }
}

fn update_entry(map: &mut Map, key: &str, change: impl Fn(&mut Node)) {
    if let Some(node) = map.get_mut(key) {
        change(node);
    }
}

/// Converts Compose version 1 keys to their current equivalents.
fn convert_legacy_keys(service: &mut Map) {
    if let Some(net) = service.remove("net") {
        service.entry("network_mode".to_owned()).or_insert(net);
    }
    if let Some(dockerfile) = service.remove("dockerfile")
        && let Some(build) = service.get_mut("build")
    {
        string_to_mapping(build, "context");
        if let Some(build) = build.as_map_mut() {
            build.entry("dockerfile".to_owned()).or_insert(dockerfile);
        }
    }
    for (early, current) in [("log_driver", "driver"), ("log_opt", "options")] {
        if let Some(node) = service.remove(early) {
            let location = node.location.clone();
            let logging = service.entry("logging".to_owned());
            let logging = logging.or_insert_with(|| Node::map(&location, Map::new()));
            if let Some(logging) = logging.as_map_mut() {
                logging.entry(current.to_owned()).or_insert(node);
            }
        }
    }
}

/// Expands a bare string to the mapping `{key: string}`.
fn string_to_mapping(node: &mut Node, key: &str) {
    if matches!(node.value, Value::Text { .. }) {
        let location = node.location.clone();
        let text = Node::new(&location, std::mem::replace(&mut node.value, Value::Null));
        node.value = Value::Map(Map::from([(key.to_owned(), text)]));
    }
}

fn string_to_list(node: &mut Node) {
    if matches!(node.value, Value::Text { .. }) {
        let location = node.location.clone();
        let text = Node::new(&location, std::mem::replace(&mut node.value, Value::Null));
        node.value = Value::List(vec![text]);
    }
}

/// Converts a `NAME=VALUE` list to a mapping. A bare name maps to null.
pub(crate) fn name_value_list_to_mapping(node: &mut Node) {
    let Value::List(list) = &node.value else { return };
    let pair = |item: &Node| {
        let text = item.as_text()?;
        Some(match text.split_once('=') {
            Some((name, value)) => (name.to_owned(), Node::text(&item.location, value)),
            None => (text.to_owned(), Node::new(&item.location, Value::Null)),
        })
    };
    if let Some(map) = list.iter().map(pair).collect::<Option<Map>>() {
        node.value = Value::Map(map);
    }
}

/// Converts a list of names to a mapping.
fn names_to_mapping(node: &mut Node, value: impl Fn(&SourceLocation) -> Node) {
    let Value::List(list) = &node.value else { return };
    let name = |item: &Node| Some((item.as_text()?.to_owned(), value(&item.location)));
    if let Some(map) = list.iter().map(name).collect::<Option<Map>>() {
        node.value = Value::Map(map);
    }
}

/// Converts `extra_hosts` to a list of `NAME:ADDRESS`.
fn normalize_extra_hosts(node: &mut Node) {
    match &mut node.value {
        Value::Map(map) => {
            let mut list = Vec::new();
            for (name, node) in map {
                let addresses = match &node.value {
                    Value::List(list) => list.as_slice(),
                    Value::Null | Value::Text { .. } | Value::Map(_) => std::slice::from_ref(node),
                };
                for address in addresses {
                    let text = address.as_text().unwrap_or_default();
                    list.push(Node::text(&address.location, format!("{name}:{text}")));
                }
            }
            node.value = Value::List(list);
        }
        Value::List(_) => map_list_strings(node, |text| match text.split_once('=') {
            Some((name, address)) if !name.contains(':') => {
                format!("{name}:{}", address.trim_matches(['[', ']']))
            }
            Some(_) | None => text.to_owned(),
        }),
        Value::Null | Value::Text { .. } => {}
    }
}

fn map_string(node: &mut Node, change: impl Fn(&str) -> String) {
    if let Value::Text { text, .. } = &mut node.value {
        *text = change(text);
    }
}

fn map_list_strings(node: &mut Node, change: impl Fn(&str) -> String) {
    if let Value::List(list) = &mut node.value {
        list.iter_mut().for_each(|item| map_string(item, &change));
    }
}

fn normalize_build(node: &mut Node, base: &PathResolver) {
    string_to_mapping(node, "context");
    let Some(build) = node.as_map_mut() else { return };
    update_entry(build, "context", |node| {
        map_string(node, |text| base.resolve_build_context(text))
    });
    for key in ["args", "labels", "additional_contexts"] {
        update_entry(build, key, name_value_list_to_mapping);
    }
    update_entry(build, "additional_contexts", |node| {
        for context in node.as_map_mut().into_iter().flat_map(Map::values_mut) {
            map_string(context, |text| base.resolve_build_context(text));
        }
    });
    update_entry(build, "extra_hosts", normalize_extra_hosts);
    update_entry(build, "tags", string_to_list);
}

fn normalize_env_files(node: &mut Node, base: &PathResolver) {
    let Value::List(list) = &mut node.value else {
        return;
    };
    for item in list {
        string_to_mapping(item, "path");
        if let Some(file) = item.as_map_mut() {
            update_entry(file, "path", |node| {
                map_string(node, |text| base.resolve_to_string(text))
            });
        }
    }
}

fn resolve_watched_paths(develop: &mut Node, base: &PathResolver) {
    let watch = develop.as_map_mut().and_then(|develop| develop.get_mut("watch"));
    let Some(Value::List(rules)) = watch.map(|watch| &mut watch.value) else {
        return;
    };
    for rule in rules.iter_mut().filter_map(Node::as_map_mut) {
        update_entry(rule, "path", |node| {
            map_string(node, |text| base.resolve_to_string(text))
        });
    }
}

fn resolve_bind_mount_paths(node: &mut Node, base: &PathResolver) {
    let Value::List(list) = &mut node.value else {
        return;
    };
    for item in list {
        map_string(item, |text| base.resolve_volume_source(text));
        let Some(volume) = item.as_map_mut() else { continue };
        if volume.get("type").and_then(Node::as_text) == Some("bind") {
            update_entry(volume, "source", |node| {
                map_string(node, |text| base.resolve_to_string(text))
            });
        }
    }
}
