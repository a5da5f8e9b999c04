//! Formats keys in etcdctl's three output formats. No I/O.

use berth_sdk::KeyAnswer;
use berth_wire::etcd::{Event, Node};
use berth_wire::message::printable;

/// The `simple` format: the value, or the previous value after a delete.
pub(super) fn format_simple(event: &Event) -> String {
    if event.action != "delete" {
        return format!("{}\n", value_or_empty(&event.node));
    }
    let before = event.prev_node.as_ref().map(value_or_empty).unwrap_or_default();
    format!("PrevNode.Value: {before}\n")
}

/// The `extended` format: a key's indexes, TTL and value.
pub(super) fn format_extended(response: &KeyAnswer) -> String {
    let node = &response.event.node;
    let mut text = format!(
        "Key: {}\nCreated-Index: {}\nModified-Index: {}\n",
        printable(&node.key),
        node.created_index,
        node.modified_index
    );
    if let Some(before) = &response.event.prev_node {
        text.push_str(&format!("PrevNode.Value: {}\n", value_or_empty(before)));
    }
    text.push_str(&format!("TTL: {}\nIndex: {}\n", node.ttl.unwrap_or(0), response.index));
    if response.event.action != "delete" {
        text.push_str(&format!("\n{}\n", value_or_empty(node)));
    }
    text
}

fn value_or_empty(node: &Node) -> &str {
    node.value.as_deref().unwrap_or_default()
}

/// The `json` format, as etcd's client encodes a response: same field order, and `null` for missing fields.
pub(super) fn format_json(event: &Event) -> String {
    let mut text = String::from("{\"action\":");
    write_go_json_string(&event.action, &mut text);
    text.push_str(",\"node\":");
    write_node_json(&event.node, &mut text);
    text.push_str(",\"prevNode\":");
    match &event.prev_node {
        Some(before) => write_node_json(before, &mut text),
        None => text.push_str("null"),
    }
    text.push_str("}\n");
    text
}

/// Appends a node and its children as etcdctl's JSON output has them.
fn write_node_json(node: &Node, text: &mut String) {
    text.push_str("{\"key\":");
    write_go_json_string(&node.key, text);
    if node.dir {
        text.push_str(",\"dir\":true");
    }
    text.push_str(",\"value\":");
    write_go_json_string(value_or_empty(node), text);

    text.push_str(",\"nodes\":");
    if node.nodes.is_empty() {
        text.push_str("null");
    } else {
        for (index, child) in node.nodes.iter().enumerate() {
            text.push(if index == 0 { '[' } else { ',' });
            write_node_json(child, text);
        }
        text.push(']');
    }

    text.push_str(&format!(
        ",\"createdIndex\":{},\"modifiedIndex\":{}",
        node.created_index, node.modified_index
    ));
    if let Some(expiration) = &node.expiration {
        text.push_str(",\"expiration\":");
        write_go_json_string(expiration, text);
    }
    if let Some(ttl) = node.ttl.filter(|ttl| *ttl != 0) {
        text.push_str(&format!(",\"ttl\":{ttl}"));
    }
    text.push('}');
}

/// Quotes a string like Go's `encoding/json`, which also escapes HTML characters.
pub(crate) fn write_go_json_string(value: &str, text: &mut String) {
    text.push('"');
    for c in value.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            '\n' => text.push_str("\\n"),
            '\r' => text.push_str("\\r"),
            '\t' => text.push_str("\\t"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..='\x1f' => {
                text.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            c => text.push(c),
        }
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event_from_json(text: &str) -> Event {
        serde_json::from_str(text).expect("an event")
    }

    #[test]
    fn simple_format_prints_value() {
        for (text, expected) in [
            (r#"{"action":"set","node":{"key":"/a","value":"5"}}"#, "5\n"),
            (
                r#"{"action":"delete","node":{"key":"/a"},"prevNode":{"key":"/a","value":"5"}}"#,
                "PrevNode.Value: 5\n",
            ),
            (
                r#"{"action":"expire","node":{"key":"/a"},"prevNode":{"key":"/a","value":"5"}}"#,
                "\n",
            ),
        ] {
            assert_eq!(format_simple(&event_from_json(text)), expected);
        }
    }

    #[test]
    fn extended_format_prints_indexes_and_ttl() {
        let response = |text: &str| KeyAnswer {
            event: event_from_json(text),
            index: 9,
            document: String::new(),
        };
        assert_eq!(
            format_extended(&response(
                r#"{"action":"set","node":{"key":"/a","value":"6","ttl":3,"createdIndex":7,"modifiedIndex":8},"prevNode":{"value":"5"}}"#
            )),
            "Key: /a\nCreated-Index: 7\nModified-Index: 8\nPrevNode.Value: 5\nTTL: 3\nIndex: 9\n\n6\n"
        );
        assert_eq!(
            format_extended(&response(r#"{"action":"delete","node":{"key":"/a"}}"#)),
            "Key: /a\nCreated-Index: 0\nModified-Index: 0\nTTL: 0\nIndex: 9\n"
        );
    }

    #[test]
    fn json_format_matches_etcdctl() {
        for (text, expected) in [
            (
                r#"{"action":"get","node":{"key":"/h","value":"<&>\"é\n\u0001","createdIndex":1,"modifiedIndex":2}}"#,
                "{\"action\":\"get\",\"node\":{\"key\":\"/h\",\"value\":\"\\u003c\\u0026\\u003e\\\"é\\n\\u0001\",\"nodes\":null,\"createdIndex\":1,\"modifiedIndex\":2},\"prevNode\":null}\n",
            ),
            (
                r#"{"action":"get","node":{"key":"/q","dir":true,"expiration":"2026-01-01T00:00:00Z","ttl":7,"nodes":[{"key":"/q/1","value":"1"}]}}"#,
                "{\"action\":\"get\",\"node\":{\"key\":\"/q\",\"dir\":true,\"value\":\"\",\"nodes\":[{\"key\":\"/q/1\",\"value\":\"1\",\"nodes\":null,\"createdIndex\":0,\"modifiedIndex\":0}],\"createdIndex\":0,\"modifiedIndex\":0,\"expiration\":\"2026-01-01T00:00:00Z\",\"ttl\":7},\"prevNode\":null}\n",
            ),
        ] {
            assert_eq!(format_json(&event_from_json(text)), expected);
        }
    }
}
