//! The commands that messages advise.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::{Fragment, Message, shell_word};

/// A command that removes the cause of a message. Words in capitals are for the reader to fill in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Remedy {
    pub(super) command: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) host: Option<String>,
}

impl Remedy {
    /// Begins a command with its fixed words. A first word `compose` stands for the command line that has selected the
    /// project.
    #[must_use]
    pub fn new(fixed_words: &'static str) -> Self {
        Self {
            command: fixed_words.to_owned(),
            host: None,
        }
    }

    /// Adds one argument, which is quoted if a shell would interpret it.
    #[must_use]
    pub fn arg(mut self, argument: impl AsRef<str>) -> Self {
        self.command.push(' ');
        self.command.push_str(&shell_word(argument.as_ref()));
        self
    }

    /// Adds each argument as [`Self::arg`] does.
    #[must_use]
    pub fn args(self, arguments: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        arguments.into_iter().fold(self, Self::arg)
    }

    /// Adds shell syntax as it is, such as a pipe. Users' text in it must have passed [`shell_word`].
    #[must_use]
    pub fn shell_syntax(mut self, syntax: &str) -> Self {
        self.command.push(' ');
        self.command.push_str(syntax);
        self
    }

    /// Says that the command is for the shell of the host with this name, or `HOST` if the reader chooses it.
    #[must_use]
    pub fn on_host(self, host_name: &str) -> Self {
        Self {
            host: Some(host_name.to_owned()),
            ..self
        }
    }

    /// The command line for a POSIX shell.
    #[must_use]
    pub fn command(&self) -> &str {
        &self.command
    }

    /// The host in whose shell it must run. `None` if it works where the reader is, once the client has added the
    /// flags by which it reached the cluster.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    /// The command as it stands in a message's text.
    pub(super) fn quoted(&self) -> String {
        format!("`{}`", self.command)
    }
}

/// The remedies that a document's texts advise, each once. It is the document's field `remedies`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Remedies(Vec<Remedy>);

impl Remedies {
    /// Whether no text advises a command.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds those of `remedies` that are new.
    pub fn add(&mut self, remedies: &[Remedy]) {
        for remedy in remedies {
            if !self.0.contains(remedy) {
                self.0.push(remedy.clone());
            }
        }
    }

    /// Takes over those of a part of the document, since a response has all of them at its top level.
    pub fn take_from(&mut self, part: &mut Self) {
        self.add(&std::mem::take(part));
    }

    /// Keeps a fragment's remedies, and returns its text for a field of the document.
    pub fn record_and_render(&mut self, fragment: impl Fragment) -> String {
        let message = fragment.to_message();
        self.add(message.remedies());
        message.into_text()
    }

    /// One of the document's texts, with the remedies that it advises.
    #[must_use]
    pub fn message(&self, text: &str) -> Message {
        Message::received(text, self)
    }
}

impl From<&[Remedy]> for Remedies {
    fn from(remedies: &[Remedy]) -> Self {
        let mut all = Self::default();
        all.add(remedies);
        all
    }
}

impl Deref for Remedies {
    type Target = [Remedy];

    fn deref(&self) -> &[Remedy] {
        &self.0
    }
}

/// Splits messages into two fields of a document: their texts, and the remedies of all.
pub fn texts_and_remedies(messages: impl IntoIterator<Item = impl Fragment>) -> (Vec<String>, Remedies) {
    let mut remedies = Remedies::default();
    let texts = messages.into_iter().map(|message| remedies.record_and_render(message));
    (texts.collect(), remedies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_argument_as_it_was_given() {
        for word in ["a b", "it's", "`id`", "$(id)", "a\\", "'`", "", "\"", "a. B: `berth x`"] {
            let remedy = Remedy::new("printf %s").arg(word);
            let output = std::process::Command::new("sh").args(["-c", remedy.command()]).output();
            assert_eq!(output.unwrap().stdout, word.as_bytes());
        }
    }
}
