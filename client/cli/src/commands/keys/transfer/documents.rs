//! Parses import files that are not JSON Lines: a saved v2 API response, or pretty-printed `berth export` output.

use berth_wire::etcd::Node;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{INPUT_FORMAT_HINT, describe_json_error};

/// Size limit for an imported JSON document, which is read fully into memory. The JSON Lines format of
/// `berth export` has no such limit.
pub(super) const MAX_DOCUMENT_BYTES: u64 = 256 << 20;

/// JSON fields that distinguish a v2 API response from a line of `berth export` output.
const RESPONSE_FIELDS: [&[u8]; 3] = [b"\"action\":", b"\"node\":", b"\"nodes\":"];

/// A top-level JSON object in an import file: either a whole v2 API response or a bare v2 node with its children.
#[derive(Debug, Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    expecting = "a key, or a response from /v2/keys"
)]
struct ResponseOrNode {
    #[serde(rename = "action")]
    _action: Option<IgnoredAny>,
    #[serde(rename = "prevNode")]
    _before: Option<IgnoredAny>,
    node: Option<Node>,
    #[serde(default)]
    key: String,
    value: Option<String>,
    #[serde(default)]
    dir: bool,
    #[serde(rename = "expiration")]
    _expiration: Option<IgnoredAny>,
    ttl: Option<i64>,
    #[serde(default)]
    nodes: Vec<Node>,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
}

impl From<ResponseOrNode> for Node {
    fn from(object: ResponseOrNode) -> Self {
        object.node.unwrap_or(Self {
            key: object.key,
            value: object.value,
            dir: object.dir,
            expiration: None,
            ttl: object.ttl,
            nodes: object.nodes,
            modified_index: object.modified_index,
            created_index: object.created_index,
        })
    }
}

/// Detects from its first bytes whether an import file is a whole JSON document rather than one entry per line.
pub(super) fn is_whole_json_document(first_bytes: &[u8]) -> bool {
    let text = first_bytes.trim_ascii_start();
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let has = |name: &&[u8]| line.windows(name.len()).any(|part| part == *name);
    match text.first() {
        Some(b'[') => true,
        Some(b'{') => line.trim_ascii_end() == b"{" || RESPONSE_FIELDS.iter().any(has),
        Some(_) | None => false,
    }
}

/// Parses an imported JSON document into a flat list of v2 nodes, parents before children.
pub(super) fn parse_nodes(text: &[u8]) -> Result<Vec<Node>, String> {
    let objects: Result<Vec<ResponseOrNode>, _> = if text.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice(text)
    } else {
        serde_json::Deserializer::from_slice(text).into_iter().collect()
    };
    let objects = objects.map_err(|error| {
        let (line, why) = (error.line(), describe_json_error(&error));
        format!("line {line}: {why}; {INPUT_FORMAT_HINT}")
    })?;
    let mut waiting: Vec<Node> = objects.into_iter().map(Node::from).rev().collect();
    let mut found = Vec::new();
    while let Some(mut node) = waiting.pop() {
        waiting.extend(std::mem::take(&mut node.nodes).into_iter().rev());
        // Skip the root directory: it always exists, and v2 API responses give it no key.
        if !(node.dir && node.key.trim_matches('/').is_empty()) {
            found.push(node);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed_keys_or_error(text: &str) -> String {
        match parse_nodes(text.as_bytes()) {
            Ok(nodes) => nodes.iter().map(|node| format!("{} ", node.key)).collect(),
            Err(why) => why,
        }
    }

    #[test]
    fn distinguishes_json_lines_from_documents() {
        for (text, whole) in [
            ("{\"key\":\"/a\",\"value\":\"\\\"node\\\":\"}\n", false),
            ("{\"key\":\"/a\",\"dir\":true}\n{\n", false),
            ("nonsense\n", false),
            ("", false),
            ("{\"action\":\"get\",\"node\":{\"dir\":true}}", true),
            ("{\"key\":\"/d\",\"dir\":true,\"nodes\":[]}", true),
            ("\n{\r\n    \"key\": \"/a\"", true),
            ("[{\"key\":\"/a\"", true),
        ] {
            assert_eq!(is_whole_json_document(text.as_bytes()), whole, "{text}");
        }
    }

    #[test]
    fn parses_responses_and_pretty_printed_exports() {
        let response = r#"{"action":"get","node":{"dir":true,"nodes":[
            {"key":"/d","dir":true,"nodes":[{"key":"/d/a","value":"1"}],"ttl":5,"expiration":"x"},{"key":"/e","value":""}]}}"#;
        assert_eq!(parsed_keys_or_error(response), "/d /d/a /e ");
        assert_eq!(
            parsed_keys_or_error("{\n \"key\": \"/a\",\n \"value\": \"1\"\n}\n{\"key\":\"/b\"}"),
            "/a /b "
        );
        assert_eq!(
            parsed_keys_or_error(r#"[{"key":"/a","value":"1","createdIndex":1},{"key":"/b","dir":true}]"#),
            "/a /b "
        );
        let v3 = parsed_keys_or_error("{\n \"header\": {},\n \"kvs\": []\n}");
        assert!(v3.starts_with("line 2: unknown field `header`"), "{v3}");
        let cut = parsed_keys_or_error("{\n \"key\": \"/a\"");
        assert_eq!(cut, format!("line 2: unexpected end of input; {INPUT_FORMAT_HINT}"));
    }
}
