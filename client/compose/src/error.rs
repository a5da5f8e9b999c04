//! Where something stands in a file, and what is wrong there.

use std::fmt;
use std::sync::Arc;

/// A line of a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceLocation {
    /// The file as people call it.
    pub file: Arc<str>,
    /// Its line; the first one is 1, and 0 means the whole file.
    pub line: usize,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(out, "{}", self.file),
            line => write!(out, "{} line {line}", self.file),
        }
    }
}

/// Why files make no project, or a project no plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// Something in a file.
    #[error("{location}: {message}")]
    At {
        /// Where.
        location: SourceLocation,
        /// What is wrong with it.
        message: String,
    },
    /// There is no compose file; the text says where one was looked for.
    #[error("{0}")]
    NoFile(String),
    /// Something that stands in no file.
    #[error("{0}")]
    Usage(String),
}

pub(crate) type Result<T> = std::result::Result<T, ComposeError>;

impl SourceLocation {
    pub(crate) fn error(&self, message: impl Into<String>) -> ComposeError {
        ComposeError::At {
            location: self.clone(),
            message: message.into(),
        }
    }
}
