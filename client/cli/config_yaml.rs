//! Parses etcd's YAML config file: keys are flag names, with the TLS flags in two nested groups.
//!
//! Anchors and aliases are rejected: config files do not need them, and they let a few lines expand to gigabytes.

use std::path::Path;

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span};

use crate::args::etcd::Setting;
use crate::config_file;

/// Nested groups, each with the prefix that turns its keys into flag names.
const GROUPS: [(&str, &str); 2] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
];

/// Reads a file; the error names file, line and key.
pub(crate) fn load(file: &Path) -> Result<Vec<Setting>, String> {
    let text = config_file::read(file)?;
    let mut reader = Reader {
        tokens: Tokens::new(file, Parser::new_from_str(&text)),
        settings: Vec::new(),
    };
    reader.document()?;
    Ok(reader.settings)
}

/// A simplified YAML event.
#[derive(Debug)]
pub(crate) enum Token {
    /// A scalar; `None` for null.
    Text(Option<String>),
    /// Start of a list.
    List,
    /// Start of a mapping.
    Mapping,
    /// End of a list or mapping.
    Close,
    /// Start of a document.
    Document,
    /// End of input.
    End,
}

/// A stream of YAML tokens from a file.
#[derive(Debug)]
pub(crate) struct Tokens<'a, E> {
    file: &'a Path,
    events: E,
    /// Line number of the last token.
    pub(crate) line: usize,
}

struct Reader<'a, E> {
    tokens: Tokens<'a, E>,
    settings: Vec<Setting>,
}

impl<'a, 'i, E: Iterator<Item = Result<(Event<'i>, Span), ScanError>>> Tokens<'a, E> {
    pub(crate) fn new(file: &'a Path, events: E) -> Self {
        Self {
            file,
            events,
            line: 1,
        }
    }

    /// Returns an error located at the last token's line.
    pub(crate) fn error<T>(&self, message: &str) -> Result<T, String> {
        Err(format!("{} line {}: {message}", self.file.display(), self.line))
    }

    /// Returns the next token, or [`Token::End`] at end of file.
    pub(crate) fn next(&mut self) -> Result<Token, String> {
        loop {
            let Some(event) = self.events.next() else {
                return Ok(Token::End);
            };
            let (event, span) = match event {
                Ok(event) => event,
                Err(error) => {
                    self.line = error.marker().line();
                    return self.error(error.info());
                }
            };
            self.line = span.start.line();
            let (token, anchor) = match event {
                Event::Scalar(text, style, anchor, _) => {
                    let null = style == ScalarStyle::Plain && is_null(&text);
                    (Token::Text((!null).then(|| text.into_owned())), anchor)
                }
                Event::SequenceStart(anchor, _) => (Token::List, anchor),
                Event::MappingStart(anchor, _) => (Token::Mapping, anchor),
                Event::Alias(_) => (Token::List, 1),
                Event::SequenceEnd | Event::MappingEnd => (Token::Close, 0),
                Event::DocumentStart(_) => (Token::Document, 0),
                Event::StreamEnd => (Token::End, 0),
                Event::Nothing | Event::StreamStart | Event::DocumentEnd => continue,
            };
            if anchor != 0 {
                return self.error("anchors and aliases are not supported");
            }
            return Ok(token);
        }
    }

    /// Enters the document's top-level mapping; returns false if the file is empty. `expected` is the error
    /// message for any other content.
    pub(crate) fn enter_document(&mut self, expected: &str) -> Result<bool, String> {
        loop {
            match self.next()? {
                Token::End => return Ok(false),
                Token::Mapping => return Ok(true),
                Token::Document | Token::Text(None) => {}
                Token::Text(Some(_)) | Token::List | Token::Close => return self.error(expected),
            }
        }
    }

    /// Checks that no second document follows.
    pub(crate) fn expect_end(&mut self) -> Result<(), String> {
        match self.next()? {
            Token::End => Ok(()),
            Token::Document | Token::Text(_) | Token::List | Token::Mapping | Token::Close => {
                self.error("unexpected second document")
            }
        }
    }

    /// Reads the rest of an open list and joins its strings with commas.
    pub(crate) fn list(&mut self, key: &str) -> Result<String, String> {
        let mut texts: Vec<String> = Vec::new();
        loop {
            match self.next()? {
                Token::Close => return Ok(texts.join(",")),
                Token::Text(text) => texts.extend(text),
                Token::List | Token::Mapping | Token::Document | Token::End => {
                    return self.error(&format!("{key}: expected a list of strings"));
                }
            }
        }
    }
}

impl<'i, E: Iterator<Item = Result<(Event<'i>, Span), ScanError>>> Reader<'_, E> {
    /// Parses the single document, which must be empty or a mapping.
    fn document(&mut self) -> Result<(), String> {
        if self.tokens.enter_document("settings are lines of NAME: VALUE")? {
            self.mapping(None)?;
            self.tokens.expect_end()?;
        }
        Ok(())
    }

    /// Reads the settings of an open mapping; inside a group, names get the group's prefix.
    fn mapping(&mut self, group: Option<(&str, &str)>) -> Result<(), String> {
        loop {
            let key = match self.tokens.next()? {
                Token::Close => return Ok(()),
                Token::Text(Some(key)) => key,
                Token::Text(None) | Token::List | Token::Mapping | Token::Document | Token::End => {
                    return self.tokens.error("expected a name");
                }
            };
            let location = match group {
                Some((group, _)) => format!(
                    "{} line {}: {group}: {key}",
                    self.tokens.file.display(),
                    self.tokens.line
                ),
                None => format!("{} line {}: {key}", self.tokens.file.display(), self.tokens.line),
            };
            let value = match self.tokens.next()? {
                Token::Text(None) => continue,
                Token::Text(Some(value)) => value,
                Token::List => self.tokens.list(&key)?,
                Token::Mapping if group.is_none() => {
                    let Some(group) = GROUPS.into_iter().find(|(name, _)| *name == key) else {
                        return self
                            .tokens
                            .error(&format!("{key}: there is no such group of settings"));
                    };
                    self.mapping(Some(group))?;
                    continue;
                }
                Token::Mapping | Token::Close | Token::Document | Token::End => {
                    return self
                        .tokens
                        .error(&format!("{key}: expected a string, a number or a list"));
                }
            };
            let name = format!("{}{key}", group.map_or("", |(_, prefix)| prefix));
            if self.settings.iter().any(|setting| setting.name == name) {
                return self.tokens.error(&format!("{key}: it is given twice"));
            }
            self.settings.push(Setting {
                name,
                value,
                location,
            });
        }
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> String {
        let mut reader = Reader {
            tokens: Tokens::new(Path::new("f"), Parser::new_from_str(text)),
            settings: Vec::new(),
        };
        match reader.document() {
            Err(error) => error,
            Ok(()) => {
                let pair = |setting: &Setting| format!("{}={}", setting.name, setting.value);
                reader.settings.iter().map(pair).collect::<Vec<_>>().join(" ")
            }
        }
    }

    #[test]
    fn parses_etcd_sample_config() {
        let text = "# This is the configuration file for the etcd server.\n\n# Human-readable name for this member.\n\
                    name: 'default'\ndata-dir:\nsnapshot-count: 10000\n\
                    listen-client-urls: http://localhost:2379\ncors:\nenable-v2: true\n\
                    client-transport-security:\n  # Path to the client server TLS cert file.\n  cert-file:\n  \
                    client-cert-auth: false\npeer-transport-security:\n  key-file: /k\n  client-cert-auth: true\n\
                    log-outputs: [stderr]\ninitial-cluster: \"a=http://h:1,b=http://h:2\"\n";
        assert_eq!(
            read(text),
            "name=default snapshot-count=10000 listen-client-urls=http://localhost:2379 enable-v2=true \
             client-cert-auth=false peer-key-file=/k peer-client-cert-auth=true log-outputs=stderr \
             initial-cluster=a=http://h:1,b=http://h:2"
        );
        assert_eq!((read(""), read("---\n...\n")), (String::new(), String::new()));
        assert_eq!(read("wal-dir: ''"), "wal-dir=");
    }

    #[test]
    fn errors_name_the_key_and_line() {
        for (text, expected) in [
            ("name: a\nname: b", "f line 2: name: it is given twice"),
            (
                "a: &x 1\nb: *x",
                "f line 1: anchors and aliases are not supported",
            ),
            ("- a", "f line 1: settings are lines of NAME: VALUE"),
            ("just text", "f line 1: settings are lines of NAME: VALUE"),
            ("x:\n  y: 1", "f line 2: x: there is no such group of settings"),
            ("name: [[a]]", "f line 1: name: expected a list of strings"),
            ("name: a\n---\nname: b", "f line 2: unexpected second document"),
            ("[a]: b", "f line 1: expected a name"),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
        assert!(read("name: \"a\n").starts_with("f line "));
    }

    #[test]
    fn malformed_input_never_panics() {
        let sample =
            "name: 'a'\nlist: [x, \"y\", {z: 1}]\nclient-transport-security:\n  - a\n? b\n: &c !t |\n  d\n";
        for start in 0..sample.len() {
            for end in start..=sample.len() {
                drop(read(&sample[start..end]));
            }
        }
        let deep = "[".repeat(20_000);
        drop(read(&format!("name: {deep}")));
    }
}
