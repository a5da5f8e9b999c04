//! Parses YAML into trees, resolving anchors and merge keys (`<<`) within size and depth limits.
//!
//! Both this parser and Docker's are ports of libyaml, so they accept and reject the same input.

mod parser;
mod tag_workaround;

use std::collections::BTreeMap;
use std::sync::Arc;

use libyaml_safer::{Error, Event, EventData, ScalarStyle};

use crate::budget::Budget;
use crate::error::{Result, SourceLocation};
use crate::tree::{Map, MergeMode, Node, Value};
use parser::YamlParser;

/// Maximum size of a Compose file.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// YAML's own limit for a key without `?`. Every path below a key repeats it, so a longer one is refused.
const MAX_KEY_BYTES: usize = 1024;

/// Maximum nesting depth of lists and mappings.
const MAX_DEPTH: usize = 100;

/// The YAML 1.1 merge key, which imports the entries of other mappings.
const MERGE_KEY: &str = "<<";

/// The `!!str` tag, which forces a scalar to be a string.
const STRING_TAG: &str = "tag:yaml.org,2002:str";

/// A YAML node marked with an `&anchor`, with the nesting depth of its subtree.
#[derive(Debug)]
struct AnchoredNode {
    node: Node,
    depth: usize,
}

/// A list or mapping that is still being parsed.
struct OpenCollection {
    node: Node,
    anchor: Option<String>,
    /// The greatest nesting depth among this collection's children so far.
    depth: usize,
    /// In a mapping, the key just parsed, which is still waiting for its value.
    key: Option<Node>,
    /// The values of this mapping's YAML merge keys (`<<`).
    merged: Vec<Node>,
}

struct Builder<'a> {
    file: &'a Arc<str>,
    open: Vec<OpenCollection>,
    anchors: BTreeMap<String, AnchoredNode>,
    budget: &'a Budget,
    documents: Vec<Node>,
}

/// Parses the YAML documents of a file that belongs to no Compose project, such as etcd's configuration.
///
/// # Errors
/// On invalid YAML, a repeated key, or aliases that expand beyond the limits of a project.
pub fn parse_yaml(file: &str, text: &str) -> Result<Vec<Node>> {
    parse(&Arc::from(file), text, &Budget::default())
}

/// Parses a file's YAML documents. An empty document is `Null`, and an empty file yields one `Null`.
pub(crate) fn parse(file: &Arc<str>, text: &str, budget: &Budget) -> Result<Vec<Node>> {
    let start = SourceLocation {
        file: file.clone(),
        line: 0,
    };
    if text.len() > MAX_FILE_BYTES {
        return Err(start.error(format!(
            "{} bytes exceed the limit of {MAX_FILE_BYTES} for a compose file",
            text.len()
        )));
    }

    let mut builder = Builder {
        file,
        open: Vec::new(),
        anchors: BTreeMap::new(),
        budget,
        documents: Vec::new(),
    };
    let mut parser = YamlParser::new(text);
    loop {
        let event = parser.next_event().map_err(|error| {
            let (line, message) = explain_parse_error(text, error_line(text, &error), error.problem());
            builder.location(line).error(message)
        })?;
        if event.data == EventData::StreamEnd {
            break;
        }
        builder.handle_event(event)?;
    }

    if builder.documents.is_empty() {
        builder.documents.push(Node::new(&start, Value::Null));
    }
    Ok(builder.documents)
}

/// Converts the parser's 0-based line number to 1-based.
fn one_based_line(line: u64) -> usize {
    usize::try_from(line).unwrap_or(usize::MAX).saturating_add(1)
}

/// The line of a syntax error, or 0 if it is unknown. For a quoted string, this is the line of the opening quote.
fn error_line(text: &str, error: &Error) -> usize {
    let is_in_quotes = error
        .context()
        .is_some_and(|context| context.ends_with("quoted scalar"));
    let mark = error.problem_mark().filter(|_| !is_in_quotes).or(error.context_mark());
    if let Some(mark) = mark {
        return one_based_line(mark.line);
    }

    // libyaml gives no line number for an invalid control character, so search for it.
    let is_invalid = |ch: char| ch.is_control() && !matches!(ch, '\t' | '\r' | '\u{85}');
    text.lines()
        .position(|line| line.contains(is_invalid))
        .map_or(0, |index| index + 1)
}

/// Recognizes common YAML mistakes in a line, to give a clearer message than the parser's.
fn detect_common_mistake(line: &str) -> Option<&'static str> {
    let indent = &line[..line.len() - line.trim_start().len()];
    if indent.contains('\t') {
        Some("the line begins with a tab; YAML must be indented with spaces")
    } else if line.contains('\u{a0}') {
        Some("the line has a no-break space, which YAML does not treat as whitespace")
    } else if line.starts_with("```") {
        Some("the line is a Markdown code fence, not YAML")
    } else {
        None
    }
}

/// Returns the line number and message to report for a parse error. If a common YAML mistake is on or next to
/// that line, reports it instead of the parser's message.
fn explain_parse_error(text: &str, line: usize, info: &str) -> (usize, String) {
    let mut near = text.lines().enumerate().skip(line.saturating_sub(2)).take(3);
    let mistake = near.find_map(|(at, line)| Some((at + 1, detect_common_mistake(line)?.to_owned())));
    mistake.unwrap_or_else(|| (line, info.to_owned()))
}

fn merge_mode_for_tag(tag: Option<&str>) -> MergeMode {
    match tag {
        Some("!override") => MergeMode::Replace,
        Some("!reset") => MergeMode::Reset,
        Some(_) | None => MergeMode::Merge,
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

impl Builder<'_> {
    fn location(&self, line: usize) -> SourceLocation {
        SourceLocation {
            file: self.file.clone(),
            line,
        }
    }

    fn handle_event(&mut self, event: Event) -> Result<()> {
        let location = self.location(one_based_line(event.start_mark.line));
        match event.data {
            EventData::Scalar {
                anchor,
                tag,
                value: text,
                style,
                ..
            } => {
                let plain = style == ScalarStyle::Plain && tag.as_deref() != Some(STRING_TAG);
                let value = if plain && is_null(&text) {
                    Value::Null
                } else {
                    Value::Text { text, plain }
                };

                let mut node = Node::new(&location, value);
                node.merge_mode = merge_mode_for_tag(tag.as_deref());
                self.budget.spend_value().map_err(|exceeded| exceeded.at(&location))?;
                self.add(node, anchor, 1)
            }

            EventData::SequenceStart { anchor, tag, .. } => {
                self.start_collection(&location, Value::List(Vec::new()), anchor, tag.as_deref())
            }
            EventData::MappingStart { anchor, tag, .. } => {
                self.start_collection(&location, Value::Map(Map::new()), anchor, tag.as_deref())
            }
            EventData::SequenceEnd | EventData::MappingEnd => self.end_collection(),
            EventData::Alias { anchor } => self.expand_alias(&anchor, location),
            EventData::StreamStart { .. }
            | EventData::StreamEnd
            | EventData::DocumentStart { .. }
            | EventData::DocumentEnd { .. } => Ok(()),
        }
    }

    /// Expands a YAML alias (`*name`) into a copy of its anchored node.
    fn expand_alias(&mut self, anchor: &str, location: SourceLocation) -> Result<()> {
        if self.open.iter().any(|open| open.anchor.as_deref() == Some(anchor)) {
            return Err(location.error("the alias refers to a node that contains it"));
        }
        let Some(anchored) = self.anchors.get(anchor) else {
            return Err(location.error(format!("*{anchor}: undefined anchor &{anchor}")));
        };
        let mut node = self.budget.copy(&anchored.node, &location)?;
        node.location = location;
        self.add(node, None, anchored.depth)
    }

    fn start_collection(
        &mut self,
        location: &SourceLocation,
        value: Value,
        anchor: Option<String>,
        tag: Option<&str>,
    ) -> Result<()> {
        if self.open.len() >= MAX_DEPTH {
            return Err(location.error(format!("more than {MAX_DEPTH} lists and mappings are nested")));
        }
        let mut node = Node::new(location, value);
        node.merge_mode = merge_mode_for_tag(tag);
        self.open.push(OpenCollection {
            node,
            anchor,
            depth: 0,
            key: None,
            merged: Vec::new(),
        });
        self.budget.spend_value().map_err(|exceeded| exceeded.at(location))
    }

    fn end_collection(&mut self) -> Result<()> {
        let Some(mut open) = self.open.pop() else {
            return Ok(());
        };
        if let Value::Map(map) = &mut open.node.value {
            for merged in open.merged {
                apply_merge_key(map, merged)?;
            }
        }
        self.add(open.node, open.anchor, open.depth + 1)
    }

    /// Adds a fully parsed YAML node to its parent list or mapping, or as a new document if it has no parent.
    fn add(&mut self, mut node: Node, anchor: Option<String>, depth: usize) -> Result<()> {
        if self.open.len() + depth > MAX_DEPTH {
            return Err(node.error(format!("more than {MAX_DEPTH} lists and mappings are nested")));
        }

        if let Some(anchor) = anchor {
            let node = self.budget.copy(&node, &node.location)?;
            self.anchors.insert(anchor, AnchoredNode { node, depth });
        }

        let Some(open) = self.open.last_mut() else {
            self.documents.push(node);
            return Ok(());
        };
        open.depth = open.depth.max(depth);
        match &mut open.node.value {
            Value::List(list) => list.push(node),
            Value::Map(map) => {
                // A mapping's nodes arrive in turns: a key, then its value.
                let Some(key) = open.key.take() else {
                    open.key = Some(node);
                    return Ok(());
                };
                let Some(name) = key.as_text().map(ToOwned::to_owned) else {
                    return Err(key.error("expected a name followed by a colon"));
                };
                if name.len() > MAX_KEY_BYTES {
                    return Err(key.error(format!("the key exceeds the limit of {MAX_KEY_BYTES} bytes")));
                }
                node.location = key.location;
                if name == MERGE_KEY {
                    open.merged.push(node);
                } else if let Some(first) = map.get(&name) {
                    let line = first.location.line;
                    return Err(node.error(format!("{name}: already defined on line {line}")));
                } else {
                    map.insert(name, node);
                }
            }
            Value::Null | Value::Text { .. } => {}
        }
        Ok(())
    }
}

/// Applies a merge key. The mapping's own entries win, then the first merged mapping that has the key.
fn apply_merge_key(map: &mut Map, merged: Node) -> Result<()> {
    match merged.value {
        Value::Map(entries) => {
            for (name, node) in entries {
                map.entry(name).or_insert(node);
            }
            Ok(())
        }
        Value::List(list) => list.into_iter().try_for_each(|node| apply_merge_key(map, node)),
        Value::Null => Ok(()),
        Value::Text { .. } => Err(merged.location.error("<<: expected a mapping or a list of mappings")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a tree on one line, with the line number of each key.
    fn format_tree(node: &Node) -> String {
        match &node.value {
            Value::Null => "null".to_owned(),
            Value::Text { text, plain: true } => text.clone(),
            Value::Text { text, plain: false } => format!("{text:?}"),
            Value::List(list) => format!("[{}]", list.iter().map(format_tree).collect::<Vec<_>>().join(" ")),
            Value::Map(map) => {
                let entry =
                    |(key, node): (&String, &Node)| format!("{key}@{}:{}", node.location.line, format_tree(node));
                format!("{{{}}}", map.iter().map(entry).collect::<Vec<_>>().join(" "))
            }
        }
    }

    fn parse_and_format(text: &str) -> String {
        match parse(&Arc::from("f"), text, &Budget::default()) {
            Ok(documents) => documents.iter().map(format_tree).collect::<Vec<_>>().join(" --- "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn nodes_record_line_numbers() {
        for (text, expected) in [
            ("", "null"),
            ("# nothing\n", "null"),
            ("a:\n  b: 22:22\n  c: '1'\n", "{a@1:{b@2:22:22 c@3:\"1\"}}"),
            ("a: 1.10\r\nb: no\r\n", "{a@1:1.10 b@2:no}"),
            ("a:\nb: ~\nc: ''", "{a@1:null b@2:null c@3:\"\"}"),
            ("a:\n- x\n-   y\n", "{a@1:[x y]}"),
            ("a: {b: [1, 2]}\t# why\n", "{a@1:{b@1:[1 2]}}"),
            ("a: !!str 5\nb: !reset null", "{a@1:\"5\" b@2:null}"),
            ("a: 1\n---\nb: 2\n---\n", "{a@1:1} --- {b@3:2} --- null"),
            ("a: [\n  x,\n]\nb: {\n  c: d\n}\n", "{a@1:[x] b@4:{c@5:d}}"),
            ("a: {b: !reset, c: d}", "{a@1:{b@1:null c@1:d}}"),
            (
                "a: x !y, \"!z,\"\nb: |\n  hi !you, there",
                "{a@1:x !y, \"!z,\" b@2:\"hi !you, there\"}",
            ),
            ("a: [!<x[y]>, z]", "{a@1:[null z]}"),
            ("a: |", "{a@1:\"\"}"),
            ("a: >-\n  x\n  y", "{a@1:\"x y\"}"),
            ("a: |\n  x\n", "{a@1:\"x\\n\"}"),
            ("a:\tx\nb:\t y # z\n", "{a@1:x b@2:y}"),
            ("a: \"x\ny\"\n", "{a@1:\"x y\"}"),
            ("---\na: |\n  x\n  y\n...\n", "{a@2:\"x\\ny\\n\"}"),
            (
                "a: &x\n  k: 1\n  l: 2\nb:\n  <<: *x\n  l: 3\n",
                "{a@1:{k@2:1 l@3:2} b@4:{k@2:1 l@6:3}}",
            ),
            (
                "a: &x {k: 1}\nb: &y {k: 2, m: 3}\nc:\n  <<: [*x, *y]\n",
                "{a@1:{k@1:1} b@2:{k@2:2 m@2:3} c@3:{k@1:1 m@2:3}}",
            ),
        ] {
            assert_eq!(parse_and_format(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_include_line_number() {
        for (text, expected) in [
            ("a: 1\nb: 2\na: 3", "f line 3: a: already defined on line 1"),
            ("a: *x", "f line 1: *x: undefined anchor &x"),
            ("a: &x [*x]", "f line 1: the alias refers to a node that contains it"),
            ("[a]: b", "f line 1: expected a name followed by a colon"),
            ("a:\n  <<: x", "f line 2: <<: expected a mapping or a list of mappings"),
            (
                "name:\u{a0}x\nb:\n  c: d\n",
                "f line 1: the line has a no-break space, which YAML does not treat as whitespace",
            ),
            (
                "```yaml\na: 1\n```\n",
                "f line 1: the line is a Markdown code fence, not YAML",
            ),
            (
                "a:\n\tb: 1\n",
                "f line 2: the line begins with a tab; YAML must be indented with spaces",
            ),
        ] {
            assert_eq!(parse_and_format(text), expected, "{text}");
        }
        for text in ["a: \"b", "a: b: c", "a:\n  - b\n c: d"] {
            assert!(
                parse_and_format(text).starts_with("f line "),
                "{text}: {}",
                parse_and_format(text)
            );
        }
    }

    #[test]
    fn alias_expansion_depth_and_size_are_limited() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..12 {
            let below = format!("*a{}", level - 1);
            text += &format!("a{level}: &a{level} [{}]\n", vec![below; 10].join(", "));
        }
        assert!(
            parse_and_format(&text).contains("the limit of 200000 values"),
            "{}",
            parse_and_format(&text)
        );
        let deep = format!("a: {}", "[".repeat(20_000));
        assert!(
            parse_and_format(&deep).starts_with("f line 1: "),
            "{}",
            parse_and_format(&deep)
        );
        let chain: String = (1..200).map(|at| format!("a{at}: &a{at} [*a{}]\n", at - 1)).collect();
        assert!(parse_and_format(&format!("a0: &a0 x\n{chain}")).contains("are nested"));
        let long = " ".repeat(MAX_FILE_BYTES + 1);
        assert!(parse_and_format(&long).starts_with("f: 4194305 bytes exceed the limit"));
    }

    #[test]
    fn truncated_input_does_not_panic() {
        let sample = "a: &x 'b'\nc: [*x, \"y\", {z: 1}]\n<<: {d: e}\n? f\n: |\n  g\n\th: i\n";
        for start in 0..sample.len() {
            for end in start..=sample.len() {
                drop(parse_and_format(&sample[start..end]));
            }
        }
    }
}
