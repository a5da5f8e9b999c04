//! Wraps `libyaml_safer` with guards against the inputs that make it panic.

use std::io::Cursor;

use libyaml_safer::{Error, Event, EventData, Parser, ScalarStyle};

use super::tag_workaround;

/// A YAML event parser.
pub(super) struct YamlParser {
    parser: Parser<Cursor<String>>,
    /// If the YAML text lacked a trailing newline, the offset at which one was appended.
    added_newline: Option<u64>,
}

impl YamlParser {
    /// Creates a parser over a copy of `text`.
    pub(super) fn new(text: &str) -> Self {
        let mut input = tag_workaround::insert_tabs(text).into_owned();
        // Append a trailing newline if it is missing, because the YAML parser requires one.
        let added_newline = (!input.ends_with('\n')).then_some(input.len() as u64);
        if added_newline.is_some() {
            input.push('\n');
        }
        let mut parser = Parser::new();
        parser.set_input(Cursor::new(input));
        Self { parser, added_newline }
    }

    /// Returns the next event, or `StreamEnd` at the end of the input.
    ///
    /// # Errors
    /// Fails on invalid YAML.
    pub(super) fn next_event(&mut self) -> Result<Event, Error> {
        let mut event = self.parser.parse()?;
        let has_added_newline = self.added_newline.is_some_and(|offset| event.end_mark.index > offset);
        if let EventData::Scalar { value, style, .. } = &mut event.data {
            tag_workaround::remove_inserted_tabs(value);
            let is_block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
            if is_block && has_added_newline && value.ends_with('\n') {
                value.pop();
            }
        }
        Ok(event)
    }
}
