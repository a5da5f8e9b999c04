//! One tree over another: later files over earlier ones, a service over the one that it extends.

use crate::tree::{Change, Map, Node, Value};

/// Keys whose lists are one thing: the later one counts.
const WHOLE: [&str; 3] = ["command", "entrypoint", "test"];

/// Keys whose names may be without a value, which then means something.
const OPEN: [&str; 3] = ["environment", "args", "labels"];

/// Puts `over` on `base`, which stands below `key`.
pub(crate) fn merge(base: &mut Node, over: Node, key: &str) {
    match over.change {
        Change::Replace => {
            *base = Node {
                change: Change::Merge,
                ..over
            };
            return;
        }
        Change::Reset => {
            base.value = Value::Null;
            return;
        }
        Change::Merge => {}
    }
    match (&mut base.value, over.value) {
        (Value::Map(base), Value::Map(over)) if key == "logging" && has_other_driver(base, &over) => {
            *base = over;
        }
        (Value::Map(base), Value::Map(over)) => maps(base, over, key),
        (Value::List(base), Value::List(over)) if !WHOLE.contains(&key) => lists(base, over, key),
        // An empty `command:` takes the inherited one away.
        (value, Value::Null) if WHOLE.contains(&key) => *value = Value::Null,
        (_, Value::Null) => {}
        (value, over_value) => {
            *value = over_value;
            base.place = over.place;
        }
    }
}

/// Entries of `over` beside or on those of `base`.
pub(crate) fn maps(base: &mut Map, over: Map, key: &str) {
    for (name, node) in over {
        if node.change == Change::Reset {
            base.remove(&name);
            continue;
        }
        match base.get_mut(&name) {
            Some(known) if OPEN.contains(&key) => *known = node,
            Some(known) => merge(known, node, &name),
            None => {
                base.insert(name, node);
            }
        }
    }
}

fn has_other_driver(base: &Map, over: &Map) -> bool {
    let driver = |map: &Map| map.get("driver").and_then(Node::as_text).map(ToOwned::to_owned);
    driver(over).is_some_and(|over| driver(base) != Some(over))
}

/// What may stand in a list once only: the place in the container that is meant.
fn target(item: &Node, key: &str) -> Option<String> {
    if !["volumes", "devices", "configs", "secrets"].contains(&key) {
        return None;
    }
    let names = ["target", "source"];
    let text = match &item.value {
        Value::Map(map) => names
            .iter()
            .find_map(|name| map.get(*name)?.as_text())?
            .to_owned(),
        Value::Text { text, .. } => match text.split(':').collect::<Vec<_>>().as_slice() {
            [_, target, ..] => (*target).to_owned(),
            _ => text.clone(),
        },
        Value::Null | Value::List(_) => return None,
    };
    Some(text.trim_end_matches('/').to_owned())
}

fn lists(base: &mut Vec<Node>, over: Vec<Node>, key: &str) {
    for item in over {
        let meant = target(&item, key);
        let text = item.as_text();
        let same = |known: &Node| {
            (text.is_some() && known.as_text() == text) || (meant.is_some() && target(known, key) == meant)
        };
        match base.iter_mut().find(|known| same(known)) {
            Some(known) => *known = item,
            None => base.push(item),
        }
    }
}
