//! Merges YAML trees: later files override earlier ones, and a service overrides the one it extends.

use std::collections::BTreeMap;

use crate::tree::{Map, MergeMode, Node, Value};

/// Keys whose lists are replaced rather than appended to.
const REPLACED_LIST_KEYS: [&str; 3] = ["command", "entrypoint", "test"];

/// Compose mappings in which a null entry is meaningful and overrides the value from an earlier file.
const NULLABLE_ENTRY_KEYS: [&str; 3] = ["environment", "args", "labels"];

/// Merges `overlay` into `base`, the value of `key`.
pub(crate) fn merge(base: &mut Node, overlay: Node, key: &str) {
    match overlay.merge_mode {
        MergeMode::Replace => {
            *base = Node {
                merge_mode: MergeMode::Merge,
                ..overlay
            };
            return;
        }
        MergeMode::Reset => {
            base.value = Value::Null;
            return;
        }
        MergeMode::Merge => {}
    }

    match (&mut base.value, overlay.value) {
        // The options of one logging driver mean nothing to another.
        (Value::Map(base), Value::Map(overlay)) if key == "logging" && drivers_differ(base, &overlay) => {
            *base = overlay;
        }
        (Value::Map(base), Value::Map(overlay)) => merge_maps(base, overlay, key),
        (Value::List(base), Value::List(overlay)) if !REPLACED_LIST_KEYS.contains(&key) => {
            merge_lists(base, overlay, key)
        }
        // An empty `command:` clears the inherited command.
        (value, Value::Null) if REPLACED_LIST_KEYS.contains(&key) => *value = Value::Null,
        (_, Value::Null) => {}
        (value, over_value) => {
            *value = over_value;
            base.location = overlay.location;
        }
    }
}

/// Merges the entries of `overlay` into `base`.
pub(crate) fn merge_maps(base: &mut Map, overlay: Map, key: &str) {
    for (name, node) in overlay {
        if node.merge_mode == MergeMode::Reset {
            base.remove(&name);
            continue;
        }
        match base.get_mut(&name) {
            Some(existing) if NULLABLE_ENTRY_KEYS.contains(&key) => *existing = node,
            Some(existing) => merge(existing, node, &name),
            None => {
                base.insert(name, node);
            }
        }
    }
}

fn drivers_differ(base: &Map, overlay: &Map) -> bool {
    let driver = |map: &Map| map.get("driver").and_then(Node::as_text).map(ToOwned::to_owned);
    driver(overlay).is_some_and(|overlay| driver(base) != Some(overlay))
}

/// The container path of a `volumes`, `devices`, `configs` or `secrets` entry, which identifies the entry
/// when lists are merged.
fn mount_target(item: &Node, key: &str) -> Option<String> {
    if !["volumes", "devices", "configs", "secrets"].contains(&key) {
        return None;
    }
    let names = ["target", "source"];
    let text = match &item.value {
        Value::Map(map) => names.iter().find_map(|name| map.get(*name)?.as_text())?.to_owned(),
        Value::Text { text, .. } => match text.split(':').collect::<Vec<_>>().as_slice() {
            [_, target, ..] => (*target).to_owned(),
            _ => text.clone(),
        },
        Value::Null | Value::List(_) => return None,
    };
    Some(text.trim_end_matches('/').to_owned())
}

/// Appends the items of `overlay`. One with the mount target or else the text of an earlier item replaces that.
fn merge_lists(base: &mut Vec<Node>, overlay: Vec<Node>, key: &str) {
    let identity = |item: &Node| mount_target(item, key).or_else(|| item.as_text().map(ToOwned::to_owned));
    let mut positions = BTreeMap::new();
    for (position, item) in base.iter().enumerate() {
        if let Some(identity) = identity(item) {
            positions.entry(identity).or_insert(position);
        }
    }

    for item in overlay {
        let end = base.len();
        let position = identity(&item).map_or(end, |identity| *positions.entry(identity).or_insert(end));
        match base.get_mut(position) {
            Some(existing) => *existing = item,
            None => base.push(item),
        }
    }
}
