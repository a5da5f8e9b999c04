//! A YAML tree with line numbers. Scalars keep their source text: `22:22` is a string, and `1.10` is not 1.1.

use std::collections::BTreeMap;

use berth_wire::message::Message;

use crate::error::{ComposeError, SourceLocation};

/// How a value combines with the same key in earlier files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum MergeMode {
    /// Merge with the value from earlier files, using Compose's merge rules for that key.
    #[default]
    Merge,
    /// The `!override` tag: replace the value from earlier Compose files instead of merging with it.
    Replace,
    /// The `!reset` tag: remove the value set by earlier Compose files.
    Reset,
}

/// A YAML value with its source location. For a value in a mapping, the location is the line of its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The file and line.
    pub location: SourceLocation,
    /// The value, with its aliases and merge keys resolved.
    pub value: Value,
    pub(crate) merge_mode: MergeMode,
}

/// A YAML value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// `null`, `~` or nothing.
    Null,
    /// Any other scalar.
    Text {
        /// The scalar without its quotes and escapes.
        text: String,
        /// The scalar was unquoted, so it may be read as a number or boolean.
        plain: bool,
    },
    /// A sequence.
    List(Vec<Node>),
    /// A mapping, sorted by key.
    Map(Map),
}

pub(crate) type Map = BTreeMap<String, Node>;

impl Node {
    pub(crate) fn new(location: &SourceLocation, value: Value) -> Self {
        Self {
            location: location.clone(),
            value,
            merge_mode: MergeMode::Merge,
        }
    }

    pub(crate) fn text(location: &SourceLocation, text: impl Into<String>) -> Self {
        let text = text.into();
        Self::new(location, Value::Text { text, plain: false })
    }

    pub(crate) fn map(location: &SourceLocation, map: Map) -> Self {
        Self::new(location, Value::Map(map))
    }

    pub(crate) fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text { text, .. } => Some(text),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(crate) fn as_map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            Value::Null | Value::List(_) | Value::Text { .. } => None,
        }
    }

    pub(crate) fn as_map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            Value::Null | Value::List(_) | Value::Text { .. } => None,
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.as_map().and_then(|map| map.get(key))
    }

    /// The length of all scalars in and below it.
    pub(crate) fn text_bytes(&self) -> usize {
        match &self.value {
            Value::Null => 0,
            Value::Text { text, .. } => text.len(),
            Value::List(items) => items.iter().map(Self::text_bytes).sum(),
            Value::Map(map) => map.values().map(Self::text_bytes).sum(),
        }
    }

    pub(crate) fn error(&self, message: impl Into<Message>) -> ComposeError {
        self.location.error(message)
    }
}
