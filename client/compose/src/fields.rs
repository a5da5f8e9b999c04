//! Typed access to a YAML mapping. Entries are removed as they are read.

use std::collections::BTreeMap;
use std::str::FromStr;

use berth_wire::maps::CollectMap as _;
use berth_wire::{duration, size};

use crate::error::{ComposeError, Result, SourceLocation};
use crate::interpolate::Warnings;
use crate::tree::{Map, Node, Value};

/// The entries of a YAML mapping that have not been parsed yet.
pub(crate) struct Fields<'a> {
    /// The mapping's path in its file, such as `services.web`.
    pub(crate) path: String,
    pub(crate) location: SourceLocation,
    map: Map,
    warnings: &'a Warnings,
}

/// Parses a YAML 1.1 boolean.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

/// Parses permissions: octal if quoted or with a leading zero (`0440`), otherwise decimal.
pub(crate) fn parse_file_mode(text: &str, is_plain: bool) -> Option<u32> {
    let base = if is_plain && !text.starts_with('0') { 10 } else { 8 };
    let digits = text.strip_prefix("0o").unwrap_or(text);
    u32::from_str_radix(digits, base).ok().filter(|bits| *bits <= 0o7777)
}

/// Parses a size in bytes, or -1 for unlimited.
pub(crate) fn parse_byte_size(text: &str) -> std::result::Result<i64, &'static str> {
    if text == "-1" { Ok(-1) } else { size::bytes(text) }
}

/// Parses a duration into nanoseconds. A bare number means seconds.
pub(crate) fn parse_nanos(text: &str) -> Option<i64> {
    let seconds = text.parse::<i64>().ok().filter(|seconds| *seconds >= 0);
    let nanos = seconds.and_then(|seconds| seconds.checked_mul(1_000_000_000));
    nanos.or_else(|| duration::nanoseconds(text))
}

/// Parses a duration into microseconds, the kernel scheduler's unit. A bare number means microseconds.
pub(crate) fn parse_micros(text: &str) -> Option<i64> {
    text.parse().ok().or_else(|| Some(duration::nanoseconds(text)? / 1000))
}

impl<'a> Fields<'a> {
    /// Wraps a mapping node. Null is treated as an empty mapping.
    pub(crate) fn new(node: Node, path: impl Into<String>, warnings: &'a Warnings) -> Result<Self> {
        let path = path.into();
        let map = match node.value {
            Value::Map(map) => map,
            Value::Null => Map::new(),
            Value::Text { .. } | Value::List(_) => {
                return Err(node.location.error(format!("{path}: expected a mapping (NAME: VALUE)")));
            }
        };
        Ok(Self {
            path,
            location: node.location,
            map,
            warnings,
        })
    }

    /// The full dotted path of a key.
    fn key_path(&self, key: &str) -> String {
        match self.path.as_str() {
            "" => key.to_owned(),
            path => format!("{path}.{key}"),
        }
    }

    pub(crate) fn error(&self, node: &Node, key: &str, message: &str) -> ComposeError {
        node.error(format!("{}: {message}", self.key_path(key)))
    }

    /// Removes and returns a raw value; `None` if missing or null.
    pub(crate) fn take(&mut self, key: &str) -> Option<Node> {
        self.map.remove(key).filter(|node| node.value != Value::Null)
    }

    /// Removes `key` and returns its value as a nested mapping.
    pub(crate) fn take_mapping(&mut self, key: &str) -> Result<Option<Fields<'a>>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        let path = self.key_path(key);
        Fields::new(node, path, self.warnings).map(Some)
    }

    /// Creates a `Fields` reader for a nested YAML mapping, such as a list item, that shares this reader's warnings.
    pub(crate) fn nested(&self, node: Node, path: &str) -> Result<Fields<'a>> {
        Fields::new(node, path, self.warnings)
    }

    /// The source location of a key, or of the mapping if the key is absent.
    pub(crate) fn location_of(&self, key: &str) -> SourceLocation {
        self.map.get(key).map_or(&self.location, |node| &node.location).clone()
    }

    /// Applies `change` to the value of `key`, if present, without removing it.
    pub(crate) fn transform(&mut self, key: &str, change: impl Fn(&mut Node)) {
        if let Some(node) = self.map.get_mut(key) {
            change(node);
        }
    }

    /// Removes `key` and parses its value as named mappings, as in `networks`. A name without a value gets an
    /// empty mapping.
    pub(crate) fn take_named_mappings(&mut self, key: &str) -> Result<Vec<(String, Fields<'a>)>> {
        let Some(fields) = self.take_mapping(key)? else {
            return Ok(Vec::new());
        };
        let (path, warnings) = (fields.path, fields.warnings);
        let each = |(name, node): (String, Node)| {
            let fields = Fields::new(node, format!("{path}.{name}"), warnings)?;
            Ok((name, fields))
        };
        fields.map.into_iter().map(each).collect()
    }

    /// Removes `key` and returns its string value. An empty string, for example from an unset variable, gives `None`.
    pub(crate) fn take_string(&mut self, key: &str) -> Result<Option<String>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        match node.value {
            Value::Text { text, .. } => Ok(Some(text).filter(|text| !text.is_empty())),
            Value::Null | Value::List(_) | Value::Map(_) => Err(self.error(&node, key, "expected a string")),
        }
    }

    /// Removes `key` and converts its string value with `parse`. An error includes the source location.
    pub(crate) fn take_parsed<T>(
        &mut self,
        key: &str,
        parse: impl Fn(&str) -> std::result::Result<T, &'static str>,
    ) -> Result<Option<T>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        let text = node
            .as_text()
            .ok_or_else(|| self.error(&node, key, "expected a string"))?;
        let value = parse(text).map_err(|why| self.error(&node, key, &format!("{text:?}: {why}")))?;
        Ok(Some(value))
    }

    pub(crate) fn take_bool(&mut self, key: &str) -> Result<Option<bool>> {
        self.take_parsed(key, |text| parse_bool(text).ok_or("it must be true or false"))
    }

    pub(crate) fn take_bool_or_false(&mut self, key: &str) -> Result<bool> {
        self.take_bool(key).map(Option::unwrap_or_default)
    }

    pub(crate) fn take_number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>> {
        self.take_parsed(key, |text| text.trim().parse().map_err(|_| "expected an integer"))
    }

    pub(crate) fn take_file_mode(&mut self, key: &str) -> Result<Option<u32>> {
        let is_plain = |node: &Node| matches!(node.value, Value::Text { plain: true, .. });
        let is_plain = self.map.get(key).is_some_and(is_plain);
        self.take_parsed(key, |text| {
            parse_file_mode(text, is_plain).ok_or("it must be permission bits, such as 0440")
        })
    }

    pub(crate) fn take_byte_size(&mut self, key: &str) -> Result<Option<i64>> {
        self.take_parsed(key, parse_byte_size)
    }

    pub(crate) fn take_duration_nanos(&mut self, key: &str) -> Result<Option<i64>> {
        self.take_parsed(key, |text| {
            parse_nanos(text).ok_or("it must be a duration, such as 1m30s")
        })
    }

    pub(crate) fn take_duration_micros(&mut self, key: &str) -> Result<Option<i64>> {
        self.take_parsed(key, |text| {
            parse_micros(text).ok_or("it must be a number of microseconds, or a duration such as 50ms")
        })
    }

    /// Removes `key` and parses its value as a list of strings. A single string counts as a one-item list.
    pub(crate) fn take_strings(&mut self, key: &str) -> Result<Vec<String>> {
        self.take_located_strings(key)?
            .into_iter()
            .map(|(text, _)| Ok(text))
            .collect()
    }

    /// Removes `key` and parses its value as a list of strings, each with its source location.
    pub(crate) fn take_located_strings(&mut self, key: &str) -> Result<Vec<(String, SourceLocation)>> {
        let Some(node) = self.take(key) else {
            return Ok(Vec::new());
        };
        match node.value {
            Value::Text { text, .. } => Ok(vec![(text, node.location)]),
            Value::List(list) => {
                let text = |item: Node| match item.value {
                    Value::Text { text, .. } => Ok((text, item.location)),
                    Value::Null | Value::List(_) | Value::Map(_) => {
                        Err(self.error(&item, key, "expected a list of strings"))
                    }
                };
                list.into_iter().map(text).collect()
            }
            Value::Map(_) | Value::Null => Err(self.error(&node, key, "expected a list of strings")),
        }
    }

    /// Removes `key` and returns its value as a list of YAML nodes.
    pub(crate) fn take_list(&mut self, key: &str) -> Result<Vec<Node>> {
        let Some(node) = self.take(key) else {
            return Ok(Vec::new());
        };
        match node.value {
            Value::List(list) => Ok(list),
            Value::Text { .. } | Value::Map(_) | Value::Null => Err(self.error(&node, key, "expected a list")),
        }
    }

    /// Removes `key` and parses its value as a string map; entries without a value become `None`.
    pub(crate) fn take_nullable_string_map(&mut self, key: &str) -> Result<BTreeMap<String, Option<String>>> {
        let Some(fields) = self.take_mapping(key)? else {
            return Ok(BTreeMap::new());
        };
        let pair = |(name, node): (String, Node)| match node.value {
            Value::Null => Ok((name, None)),
            Value::Text { text, .. } => Ok((name, Some(text))),
            Value::List(_) | Value::Map(_) => Err(node
                .location
                .error(format!("{}.{name}: expected a string", fields.path))),
        };
        fields.map.into_iter().map(pair).collect()
    }

    /// Removes `key` and parses its value as a string map; entries without a value get an empty string.
    pub(crate) fn take_string_map(&mut self, key: &str) -> Result<BTreeMap<String, String>> {
        let pairs = self.take_nullable_string_map(key)?;
        Ok(pairs
            .into_iter()
            .map(|(name, text)| (name, text.unwrap_or_default()))
            .collect_map())
    }

    /// Rejects unsupported keys that would be unsafe to ignore.
    pub(crate) fn reject_unsupported(&mut self, keys: &[(&str, &str)]) -> Result<()> {
        for (key, why) in keys {
            if let Some(node) = self.take(key) {
                return Err(self.error(&node, key, &format!("not supported: {why}")));
            }
        }
        Ok(())
    }

    /// Warns about keys that have no effect on plain containers.
    pub(crate) fn warn_no_effect(&mut self, keys: &[&str]) {
        for key in keys {
            if let Some(node) = self.take(key) {
                let message = format!("{}: it has no effect on plain containers", self.key_path(key));
                self.warnings.add_plain_only(&node.location, &message);
            }
        }
    }

    /// Warns about keys of the specification that Berth lacks, and that are safe to ignore.
    pub(crate) fn warn_ignored(&mut self, keys: &[&str]) {
        for key in keys {
            if let Some(node) = self.take(key) {
                let message = format!("{}: not supported, so it has no effect", self.key_path(key));
                self.warnings.add(&node.location, &message);
            }
        }
    }
}
