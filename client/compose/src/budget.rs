//! The limits on what a project's files expand to. A few lines of aliases, variables, `include` or `extends` could
//! otherwise take all memory.

use std::cell::Cell;
use std::fmt;
use std::io;

use crate::error::{ComposeError, Result, SourceLocation};
use crate::tree::{Node, Value};

/// The keys, values, lists and mappings of a project, with every copy. Enough for 1,000 services with 20 variables and
/// 10 labels each, twice over. More are refused.
const MAX_VALUES: usize = 200_000;

/// The text of a project: each file every time that it is read, and every copy of a value or variable. More is refused.
const MAX_TEXT_BYTES: usize = 32 << 20;

/// The ports in `ports` and `expose` of all services: more than all of TCP and UDP together. More are refused.
const MAX_PORTS: usize = 150_000;

/// The files that a project reads, each as often as it is named. More are refused.
const MAX_FILES: usize = 10_000;

/// The name of a project, volume, network, config or secret, which each use repeats. A longer one is refused.
const MAX_NAME_BYTES: usize = 1024;

/// What a variable takes in memory besides its text.
const VARIABLE_OVERHEAD_BYTES: usize = 64;

pub(crate) fn check_name_length(name: &str) -> std::result::Result<(), String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("name exceeds the limit of {MAX_NAME_BYTES} bytes"));
    }
    Ok(())
}

/// The limit that a project has exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Values,
    Text,
    Ports,
    Files,
}

impl fmt::Display for Exceeded {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Values => write!(
                out,
                "the project exceeds the limit of {MAX_VALUES} values, after expanding aliases, include and extends"
            ),
            Self::Text => write!(
                out,
                "the project exceeds the limit of {} MiB of text, after expanding variables, aliases and files",
                MAX_TEXT_BYTES >> 20
            ),
            Self::Ports => write!(out, "the project exceeds the limit of {MAX_PORTS} ports"),
            Self::Files => write!(
                out,
                "the project exceeds the limit of {MAX_FILES} files, each as often as it is named"
            ),
        }
    }
}

impl Exceeded {
    pub(crate) fn at(self, location: &SourceLocation) -> ComposeError {
        location.error(self.to_string())
    }
}

/// What one load of a project has used so far.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    values: Cell<usize>,
    text_bytes: Cell<usize>,
    ports: Cell<usize>,
    files: Cell<usize>,
}

type Spent = std::result::Result<(), Exceeded>;

fn spend(used: &Cell<usize>, amount: usize, limit: usize, exceeded: Exceeded) -> Spent {
    used.set(used.get().saturating_add(amount));
    if used.get() > limit { Err(exceeded) } else { Ok(()) }
}

impl Budget {
    pub(crate) fn spend_value(&self) -> Spent {
        spend(&self.values, 1, MAX_VALUES, Exceeded::Values)
    }

    pub(crate) fn spend_text(&self, bytes: usize) -> Spent {
        spend(&self.text_bytes, bytes, MAX_TEXT_BYTES, Exceeded::Text)
    }

    /// Counts a variable whose value has this length, or 0 if that has been counted.
    pub(crate) fn spend_variable(&self, value_bytes: usize) -> Spent {
        self.spend_text(VARIABLE_OVERHEAD_BYTES + value_bytes)
    }

    pub(crate) fn spend_ports(&self, count: usize) -> Spent {
        spend(&self.ports, count, MAX_PORTS, Exceeded::Ports)
    }

    /// Counts a file that has been `read`, and its text.
    pub(crate) fn spend_file(&self, read: io::Result<String>) -> io::Result<String> {
        let text = read?;
        let spent = spend(&self.files, 1, MAX_FILES, Exceeded::Files).and_then(|()| self.spend_text(text.len()));
        spent.map_err(|exceeded| io::Error::other(exceeded.to_string()))?;
        Ok(text)
    }

    /// Copies a tree, for the alias or key at `location`.
    pub(crate) fn copy(&self, node: &Node, location: &SourceLocation) -> Result<Node> {
        self.spend_tree(node).map_err(|exceeded| exceeded.at(location))?;
        Ok(node.clone())
    }

    fn spend_tree(&self, node: &Node) -> Spent {
        self.spend_value()?;
        match &node.value {
            Value::Null => Ok(()),
            Value::Text { text, .. } => self.spend_text(text.len()),
            Value::List(items) => items.iter().try_for_each(|item| self.spend_tree(item)),
            Value::Map(map) => map.iter().try_for_each(|(key, node)| {
                self.spend_value()?;
                self.spend_text(key.len())?;
                self.spend_tree(node)
            }),
        }
    }
}
