//! Renders events, nodes and errors as v2 keys API JSON, with fields in etcd's order.

use crate::clock::ClockOffsets;
use crate::json;
use berth_store::{Action, Event, Key, NodeView, Position, StoreError};
use berth_wire::clock::{at_millisecond, write_rfc3339};
use berth_wire::message::Message;
use std::sync::Arc;

/// Estimated size of a small response, excluding values.
const BASE_CAPACITY: usize = 256;

/// Up to this size, a response's length is estimated by assuming that every byte needs JSON escaping, which
/// avoids scanning the values.
const MAX_ROUGH_ESTIMATE_BYTES: usize = 128 << 10;

/// Estimated length of [`render_get_response`].
pub(crate) fn get_response_len(node: &NodeView) -> usize {
    fn subtree_len(node: &NodeView, len: fn(&[u8]) -> usize) -> usize {
        let own = node_len(&node.key, node.value.as_deref(), len);
        own + node.nodes.iter().map(|child| subtree_len(child, len)).sum::<usize>()
    }
    estimate_json_len(|len| subtree_len(node, len))
}

/// Estimated length in bytes of the JSON that [`render_event`] or [`render_transaction`] renders for these events.
pub(crate) fn estimate_events_json_len(events: &[Arc<Event>]) -> usize {
    let nodes = || events.iter().flat_map(|event| event.prev.iter().chain([&event.node]));
    estimate_json_len(|len| {
        nodes()
            .map(|node| node_len(&node.key, node.value.as_deref(), len))
            .sum()
    })
}

fn node_len(key: &Key, value: Option<&[u8]>, len: fn(&[u8]) -> usize) -> usize {
    BASE_CAPACITY / 2 + len(key.as_bytes()) + value.map_or(0, len)
}

fn estimate_json_len(sum: impl Fn(fn(&[u8]) -> usize) -> usize) -> usize {
    let rough = sum(|text| text.len() * json::MAX_ESCAPE_BYTES);
    if rough <= MAX_ROUGH_ESTIMATE_BYTES {
        rough
    } else {
        sum(json::max_string_len)
    }
}

/// Renders an event, with a trailing newline.
pub(crate) fn render_event(event: &Event, times: ClockOffsets) -> Vec<u8> {
    let value_len = |node: &berth_store::EventNode| node.value.as_ref().map_or(0, |value| value.len());
    let value_bytes = value_len(&event.node) + event.prev.as_ref().map_or(0, value_len);
    let mut out = Vec::with_capacity(BASE_CAPACITY + value_bytes);
    write_action(&mut out, event.action.name());

    out.extend_from_slice(br#","node":"#);
    let node = &event.node;
    let rendered = RenderedNode {
        key: &node.key,
        value: node.value.as_deref(),
        dir: node.dir,
        expiration: node.deadline.map(|deadline| times.to_wall_ms(deadline)),
        ttl: event.ttl(),
        nodes: &[],
        modified: node.modified,
        created: node.created,
    };
    rendered.write(&mut out, &|_| Expiry::default());

    if let Some(prev) = &event.prev {
        out.extend_from_slice(br#","prevNode":"#);
        let rendered = RenderedNode {
            key: &prev.key,
            value: prev.value.as_deref(),
            dir: prev.dir,
            expiration: prev.deadline.map(|deadline| times.to_wall_ms(deadline)),
            ttl: event.prev_ttl(),
            nodes: &[],
            modified: prev.modified,
            created: prev.created,
        };
        rendered.write(&mut out, &|_| Expiry::default());
    }
    out.extend_from_slice(b"}\n");
    out
}

/// Renders a watch progress notification for `index`, with a trailing newline.
pub(crate) fn render_watch_progress(index: u64) -> Vec<u8> {
    let mut out = Vec::new();
    write_action(&mut out, "progress");
    out.extend_from_slice(br#","node":{"modifiedIndex":"#);
    json::write_u64(&mut out, index);
    out.extend_from_slice(b"}}\n");
    out
}

/// Renders a feed's progress notification, whose value is the position's hash.
pub(crate) fn render_position(position: Position) -> Vec<u8> {
    let mut out = Vec::new();
    write_action(&mut out, "progress");
    out.extend_from_slice(br#","node":{"value":""#);
    json::write_u64(&mut out, position.hash);
    out.extend_from_slice(br#"","modifiedIndex":"#);
    json::write_u64(&mut out, position.index);
    out.extend_from_slice(b"}}\n");
    out
}

/// Renders a transaction response: the index of its last write and one event per write, with a trailing newline.
pub(crate) fn render_transaction(index: u64, events: &[Arc<Event>], times: ClockOffsets) -> Vec<u8> {
    let mut out = br#"{"index":"#.to_vec();
    json::write_u64(&mut out, index);
    out.extend_from_slice(br#","events":["#);
    for (at, next) in events.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        out.extend_from_slice(render_event(next, times).trim_ascii_end());
    }
    out.extend_from_slice(b"]}\n");
    out
}

/// Renders a get response, with TTLs relative to `cluster_now`.
pub(crate) fn render_get_response(node: &NodeView, times: ClockOffsets, cluster_now: u64) -> Vec<u8> {
    let value = node.value.as_ref().map_or(0, |value| value.len());
    // Allocate a directory listing's buffer up front. Growing it by doubling could use up to twice the memory
    // reserved for the response.
    let mut out = Vec::with_capacity(if node.nodes.is_empty() {
        BASE_CAPACITY + value
    } else {
        get_response_len(node)
    });
    write_action(&mut out, "get");
    out.extend_from_slice(br#","node":"#);
    let lifetime = |node: &NodeView| Expiry {
        expiration: node.deadline.map(|deadline| times.to_wall_ms(deadline)),
        ttl: node.ttl(cluster_now),
    };
    RenderedNode::from_node(node, lifetime(node)).write(&mut out, &lifetime);
    out.extend_from_slice(b"}\n");
    out
}

/// Renders the response to a write with `noValueOnSuccess`.
pub(crate) fn render_action_only(action: Action) -> Vec<u8> {
    let mut out = Vec::new();
    write_action(&mut out, action.name());
    out.extend_from_slice(b"}\n");
    out
}

/// Renders an error response, with the remedies that its cause advises.
pub(crate) fn render_error(error: &StoreError, denial: &Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(BASE_CAPACITY);
    out.extend_from_slice(br#"{"errorCode":"#);
    json::write_u64(&mut out, u64::from(error.code));
    out.extend_from_slice(br#","message":"#);
    json::write_string(&mut out, error.message().as_bytes());
    if !error.cause.is_empty() {
        out.extend_from_slice(br#","cause":"#);
        // Invalid UTF-8 in the error's cause was already replaced by U+FFFD. Turn that back into an invalid
        // byte, so that the JSON encoder escapes it as etcd does.
        let parts = error.cause.split(char::REPLACEMENT_CHARACTER);
        let cause = parts.map(str::as_bytes).collect::<Vec<_>>().join(&u8::MAX);
        json::write_string(&mut out, &cause);
    }
    out.extend_from_slice(br#","index":"#);
    json::write_u64(&mut out, error.index);
    write_values(&mut out, denial);
    out.extend_from_slice(b"}\n");
    out
}

/// Adds a message's `reason` and `remedies` to an open JSON object. Without them, the object stays as etcd has it.
pub(crate) fn write_values(out: &mut Vec<u8>, message: &Message) {
    // Serializing strings cannot fail.
    if let Some(reason) = message.reason() {
        out.extend_from_slice(br#","reason":"#);
        out.extend(serde_json::to_vec(reason).unwrap_or_default());
    }
    if !message.remedies().is_empty() {
        out.extend_from_slice(br#","remedies":"#);
        out.extend(serde_json::to_vec(message.remedies()).unwrap_or_default());
    }
}

fn write_action(out: &mut Vec<u8>, action: &str) {
    out.extend_from_slice(br#"{"action":""#);
    out.extend_from_slice(action.as_bytes());
    out.push(b'"');
}

/// A node's expiration time in Unix milliseconds, and its remaining TTL in seconds.
#[derive(Clone, Copy, Default)]
struct Expiry {
    expiration: Option<i64>,
    ttl: Option<i64>,
}

struct RenderedNode<'a> {
    key: &'a Key,
    value: Option<&'a [u8]>,
    dir: bool,
    expiration: Option<i64>,
    ttl: Option<i64>,
    nodes: &'a [NodeView],
    modified: u64,
    created: u64,
}

impl<'a> RenderedNode<'a> {
    fn from_node(node: &'a NodeView, lifetime: Expiry) -> RenderedNode<'a> {
        RenderedNode {
            key: &node.key,
            value: node.value.as_deref(),
            dir: node.dir,
            expiration: lifetime.expiration,
            ttl: lifetime.ttl,
            nodes: &node.nodes,
            modified: node.modified,
            created: node.created,
        }
    }

    /// Writes the node and its children as JSON. The recursion depth is bounded by the maximum key depth.
    fn write(&self, out: &mut Vec<u8>, expiry_of: &impl Fn(&NodeView) -> Expiry) {
        let mut separator = b'{';
        let mut name = |out: &mut Vec<u8>, name: &str| {
            out.push(std::mem::replace(&mut separator, b','));
            out.push(b'"');
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(b"\":");
        };

        if !self.key.is_root() {
            name(out, "key");
            json::write_string(out, self.key.as_bytes());
        }
        if let Some(value) = self.value {
            name(out, "value");
            json::write_string(out, value);
        }
        if self.dir {
            name(out, "dir");
            out.extend_from_slice(b"true");
        }

        if let Some(wall_ms) = self.expiration {
            name(out, "expiration");
            out.push(b'"');
            write_rfc3339(out, at_millisecond(wall_ms));
            out.push(b'"');
        }
        if let Some(ttl) = self.ttl {
            name(out, "ttl");
            json::write_i64(out, ttl);
        }

        if !self.nodes.is_empty() {
            name(out, "nodes");
            let mut separator = b'[';
            for node in self.nodes {
                out.push(std::mem::replace(&mut separator, b','));
                RenderedNode::from_node(node, expiry_of(node)).write(out, expiry_of);
            }
            out.push(b']');
        }

        for (field, number) in [("modifiedIndex", self.modified), ("createdIndex", self.created)] {
            if number != 0 {
                name(out, field);
                json::write_u64(out, number);
            }
        }
        out.push(b'}');
    }
}

#[cfg(test)]
mod tests;
