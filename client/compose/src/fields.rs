//! The entries of a mapping, taken one after the other: what is left at the end has no meaning here.

use std::collections::BTreeMap;
use std::str::FromStr;

use berth_wire::{duration, size};

use crate::error::{ComposeError, Result, SourceLocation};
use crate::interpolate::Warnings;
use crate::tree::{Map, Node, Value};

/// What is left to read of a mapping.
pub(crate) struct Fields<'a> {
    /// Where it stands in its file, such as `services.web`.
    pub(crate) path: String,
    pub(crate) location: SourceLocation,
    map: Map,
    warnings: &'a Warnings,
}

/// A text that is a truth, in the spellings of YAML 1.1.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

impl<'a> Fields<'a> {
    /// Nothing at all is as good as an empty mapping.
    pub(crate) fn new(node: Node, path: impl Into<String>, warnings: &'a Warnings) -> Result<Self> {
        let path = path.into();
        let map = match node.value {
            Value::Map(map) => map,
            Value::Null => Map::new(),
            Value::Text { .. } | Value::List(_) => {
                return Err(node
                    .location
                    .error(format!("{path}: lines of NAME: VALUE belong there")));
            }
        };
        Ok(Self {
            path,
            location: node.location,
            map,
            warnings,
        })
    }

    /// Where a key stands.
    fn key(&self, key: &str) -> String {
        match self.path.as_str() {
            "" => key.to_owned(),
            path => format!("{path}.{key}"),
        }
    }

    pub(crate) fn error(&self, node: &Node, key: &str, message: &str) -> ComposeError {
        node.error(format!("{}: {message}", self.key(key)))
    }

    /// A value as it stands; none for one that is empty.
    pub(crate) fn take(&mut self, key: &str) -> Option<Node> {
        self.map.remove(key).filter(|node| node.value != Value::Null)
    }

    /// The mapping below a key.
    pub(crate) fn mapping(&mut self, key: &str) -> Result<Option<Fields<'a>>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        let path = self.key(key);
        Fields::new(node, path, self.warnings).map(Some)
    }

    /// A mapping of a list below this one.
    pub(crate) fn nested(&self, node: Node, path: &str) -> Result<Fields<'a>> {
        Fields::new(node, path, self.warnings)
    }

    /// Where a key stands, or the mapping itself.
    pub(crate) fn location_of(&self, key: &str) -> SourceLocation {
        self.map
            .get(key)
            .map_or(&self.location, |node| &node.location)
            .clone()
    }

    /// Brings a value into another form before it is read.
    pub(crate) fn transform(&mut self, key: &str, change: impl Fn(&mut Node)) {
        if let Some(node) = self.map.get_mut(key) {
            change(node);
        }
    }

    /// Mappings below the names of a mapping; a name alone has an empty one.
    pub(crate) fn named_mappings(&mut self, key: &str) -> Result<Vec<(String, Fields<'a>)>> {
        let Some(fields) = self.mapping(key)? else {
            return Ok(Vec::new());
        };
        let (path, warnings) = (fields.path, fields.warnings);
        let each = |(name, node): (String, Node)| {
            let fields = Fields::new(node, format!("{path}.{name}"), warnings)?;
            Ok((name, fields))
        };
        fields.map.into_iter().map(each).collect()
    }

    /// A text; an empty one, such as a variable that is not set, is none.
    pub(crate) fn text(&mut self, key: &str) -> Result<Option<String>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        match node.value {
            Value::Text { text, .. } => Ok(Some(text).filter(|text| !text.is_empty())),
            Value::Null | Value::List(_) | Value::Map(_) => {
                Err(self.error(&node, key, "a text belongs there"))
            }
        }
    }

    /// What a text means, with what is said of one that means nothing.
    pub(crate) fn parsed<T>(
        &mut self,
        key: &str,
        parse: impl Fn(&str) -> std::result::Result<T, &'static str>,
    ) -> Result<Option<T>> {
        let Some(node) = self.take(key) else {
            return Ok(None);
        };
        let text = node
            .as_text()
            .ok_or_else(|| self.error(&node, key, "a text belongs there"))?;
        let value = parse(text).map_err(|why| self.error(&node, key, &format!("{text:?}: {why}")))?;
        Ok(Some(value))
    }

    pub(crate) fn boolean(&mut self, key: &str) -> Result<Option<bool>> {
        self.parsed(key, |text| parse_bool(text).ok_or("it must be true or false"))
    }

    pub(crate) fn flag(&mut self, key: &str) -> Result<bool> {
        self.boolean(key).map(Option::unwrap_or_default)
    }

    pub(crate) fn number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>> {
        self.parsed(key, |text| {
            text.trim().parse().map_err(|_| "a whole number belongs there")
        })
    }

    /// Permission bits: octal with quotes or a zero in front, such as `0440`, and else the number that stands there.
    pub(crate) fn bits(&mut self, key: &str) -> Result<Option<u32>> {
        let is_plain = |node: &Node| matches!(node.value, Value::Text { plain: true, .. });
        let plain = self.map.get(key).is_some_and(is_plain);
        self.parsed(key, |text| {
            let base = if plain && !text.starts_with('0') { 10 } else { 8 };
            let digits = text.strip_prefix("0o").unwrap_or(text);
            let bits = u32::from_str_radix(digits, base).ok();
            bits.filter(|bits| *bits <= 0o7777)
                .ok_or("it must be permission bits, such as 0440")
        })
    }

    /// Bytes, or -1 for no limit.
    pub(crate) fn bytes(&mut self, key: &str) -> Result<Option<i64>> {
        let parse = |text: &str| if text == "-1" { Ok(-1) } else { size::bytes(text) };
        self.parsed(key, parse)
    }

    /// Nanoseconds; a number alone is seconds.
    pub(crate) fn time(&mut self, key: &str) -> Result<Option<i64>> {
        self.parsed(key, |text| {
            let seconds = text.parse::<i64>().ok().filter(|seconds| *seconds >= 0);
            let seconds = seconds.and_then(|seconds| seconds.checked_mul(1_000_000_000));
            let time = seconds.or_else(|| duration::nanoseconds(text));
            time.ok_or("it must be a length of time, such as 1m30s")
        })
    }

    /// Microseconds, as the kernel's scheduler has them; a number alone is that.
    pub(crate) fn microseconds(&mut self, key: &str) -> Result<Option<i64>> {
        self.parsed(key, |text| {
            let time = text
                .parse()
                .ok()
                .or_else(|| duration::nanoseconds(text).map(|time| time / 1000));
            time.ok_or("it must be a number of microseconds, or a length of time such as 50ms")
        })
    }

    /// A list of texts; one alone is a list of one.
    pub(crate) fn strings(&mut self, key: &str) -> Result<Vec<String>> {
        self.items(key)?.into_iter().map(|(text, _)| Ok(text)).collect()
    }

    /// The same with the lines.
    pub(crate) fn items(&mut self, key: &str) -> Result<Vec<(String, SourceLocation)>> {
        let Some(node) = self.take(key) else {
            return Ok(Vec::new());
        };
        match node.value {
            Value::Text { text, .. } => Ok(vec![(text, node.location)]),
            Value::List(list) => {
                let text = |item: Node| match item.value {
                    Value::Text { text, .. } => Ok((text, item.location)),
                    Value::Null | Value::List(_) | Value::Map(_) => {
                        Err(self.error(&item, key, "a list of texts belongs there"))
                    }
                };
                list.into_iter().map(text).collect()
            }
            Value::Map(_) | Value::Null => Err(self.error(&node, key, "a list of texts belongs there")),
        }
    }

    /// A list of whatever.
    pub(crate) fn list(&mut self, key: &str) -> Result<Vec<Node>> {
        let Some(node) = self.take(key) else {
            return Ok(Vec::new());
        };
        match node.value {
            Value::List(list) => Ok(list),
            Value::Text { .. } | Value::Map(_) | Value::Null => {
                Err(self.error(&node, key, "a list belongs there"))
            }
        }
    }

    /// Names with texts; none where a value is missing.
    pub(crate) fn pairs(&mut self, key: &str) -> Result<BTreeMap<String, Option<String>>> {
        let Some(fields) = self.mapping(key)? else {
            return Ok(BTreeMap::new());
        };
        let pair = |(name, node): (String, Node)| match node.value {
            Value::Null => Ok((name, None)),
            Value::Text { text, .. } => Ok((name, Some(text))),
            Value::List(_) | Value::Map(_) => Err(node
                .location
                .error(format!("{}.{name}: a text belongs there", fields.path))),
        };
        fields.map.into_iter().map(pair).collect()
    }

    /// Names with texts, empty ones where a value is missing.
    pub(crate) fn string_map(&mut self, key: &str) -> Result<BTreeMap<String, String>> {
        let pairs = self.pairs(key)?;
        Ok(pairs
            .into_iter()
            .map(|(name, text)| (name, text.unwrap_or_default()))
            .collect())
    }

    /// Keys that mean something and are not served: ignoring them would be wrong.
    pub(crate) fn reject_unsupported(&mut self, keys: &[(&str, &str)]) -> Result<()> {
        for (key, why) in keys {
            if let Some(node) = self.take(key) {
                return Err(self.error(&node, key, &format!("not supported: {why}")));
            }
        }
        Ok(())
    }

    /// Keys that change nothing on a single host.
    pub(crate) fn warn_no_effect(&mut self, keys: &[&str]) {
        for key in keys {
            if let Some(node) = self.take(key) {
                let message = format!("{}: it has no effect on a single host", self.key(key));
                self.warnings.add(&node.location, &message);
            }
        }
    }

    /// Whoever reads the rest is told what nobody knows.
    pub(crate) fn finish(self) {
        for (key, node) in &self.map {
            if !key.starts_with("x-") {
                let message = format!("{}: there is no such key; it is left out", self.key(key));
                self.warnings.add(&node.location, &message);
            }
        }
    }
}
