//! Messages for people: what happened, then why, then the commands that help.
//!
//! A message travels and is stored as one line. An advised command stands in backticks after a colon, and ends its
//! sentence. Commands that belong together follow each other:
//!
//! ```text
//! volume data is lost. Go back to its snapshot: `berth volume restore data`. Or leave: `berth leave` `berth join`
//! ```
//!
//! Beside that text, a [`Message`] keeps its cause and each [`Remedy`] as values, and a response has them as fields.
//! Only those values make a command of something, so a user's text can never pass for one.

mod layout;
mod remedy;
mod spelling;

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::reasons::Reason;

pub use layout::WIDTH;
pub use remedy::{Remedies, Remedy, texts_and_remedies};
pub use spelling::closest_name;

/// Builds a [`Message`] as `format!` builds a string. Each positional argument is a [`Fragment`], and hands its
/// remedies on. Anything else is named in the template, as in `{host}`.
#[macro_export]
#[doc(hidden)]
macro_rules! message {
    ($template:literal $(,)?) => {
        $crate::message::Message::from(format!($template))
    };
    ($template:literal $(, $fragment:expr)+ $(,)?) => {{
        let mut message = $crate::message::Message::default();
        let text = format!($template $(, message.adopt(&$fragment))+);
        message.with_text(text)
    }};
}

/// A text with its cause and remedies. As JSON it is Docker's error body, with further fields if it has values for
/// them.
///
/// It does not implement `Display`, since `format!` would silently drop those values. Use [`message!`](crate::message!).
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Message {
    #[serde(rename = "message")]
    text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Box<Reason>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remedies: Vec<Remedy>,
}

impl Message {
    /// A text of a response or stored document, with those of the remedies beside it that it advises. One list may
    /// serve all texts of a document.
    #[must_use]
    pub fn received(text: &str, remedies: &[Remedy]) -> Self {
        let mut message = Self::from(text);
        message.add_remedies(remedies);
        message
    }

    /// The whole message as one line, with its commands in backticks. This is what is stored and logged.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Like [`Self::text`].
    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }

    /// Whether there is nothing to say.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// The name of the cause that a rule has found, such as `HolderSilent`.
    #[must_use]
    pub fn cause(&self) -> Option<&str> {
        self.cause.as_deref()
    }

    /// What programs act on, in place of the text.
    #[must_use]
    pub fn reason(&self) -> Option<&Reason> {
        self.reason.as_deref()
    }

    /// The advised commands, from the one that loses least.
    #[must_use]
    pub fn remedies(&self) -> &[Remedy] {
        &self.remedies
    }

    /// Names the cause, in place of that of any fragment.
    #[must_use]
    pub fn with_cause(self, cause: &'static str) -> Self {
        Self {
            cause: Some(Cow::Borrowed(cause)),
            ..self
        }
    }

    /// Sets the reason, in place of that of any fragment.
    #[must_use]
    pub fn with_reason(self, reason: impl Into<Option<Reason>>) -> Self {
        Self {
            reason: reason.into().map(Box::new),
            ..self
        }
    }

    /// The same cause, reason and remedies in another text, such as one that quotes this one.
    #[must_use]
    pub fn with_text(self, text: String) -> Self {
        Self { text, ..self }
    }

    /// Takes on those of the remedies that the text advises.
    pub fn add_remedies(&mut self, remedies: &[Remedy]) {
        for remedy in remedies {
            if !self.remedies.contains(remedy) && self.text.contains(&remedy.quoted()) {
                self.remedies.push(remedy.clone());
            }
        }
    }

    /// Replaces a plain word, such as an ID by a name, in the text and in the commands alike.
    #[must_use]
    pub fn replace(mut self, from: &str, to: &str) -> Self {
        self.text = self.text.replace(from, to);
        for remedy in &mut self.remedies {
            remedy.command = remedy.command.replace(from, to);
        }
        self
    }

    /// Appends a fragment.
    pub fn push(&mut self, fragment: &dyn Fragment) {
        let text = self.adopt(fragment);
        self.text.push_str(&text);
    }

    /// Joins fragments into one message.
    pub fn join(fragments: impl IntoIterator<Item = impl Fragment>, separator: &str) -> Self {
        let mut joined = Self::default();
        for (index, fragment) in fragments.into_iter().enumerate() {
            if index > 0 {
                joined.text.push_str(separator);
            }
            joined.push(&fragment);
        }
        joined
    }

    /// Takes on a fragment's remedies, and its cause and reason if this message has none. Returns the fragment's text.
    pub fn adopt(&mut self, fragment: &dyn Fragment) -> String {
        let fragment = fragment.to_message();
        self.cause = self.cause.take().or(fragment.cause);
        self.reason = self.reason.take().or(fragment.reason);
        for remedy in fragment.remedies {
            if !self.remedies.contains(&remedy) {
                self.remedies.push(remedy);
            }
        }
        fragment.text
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self::default().with_text(text)
    }
}

impl<T: Fragment + ?Sized> From<&T> for Message {
    fn from(fragment: &T) -> Self {
        fragment.to_message()
    }
}

/// What can be part of a [`Message`]: a text, a remedy, a cause, an error or another message.
pub trait Fragment {
    /// The fragment's text, with its cause and remedies.
    fn to_message(&self) -> Message;
}

impl Fragment for Message {
    fn to_message(&self) -> Message {
        self.clone()
    }
}

impl Fragment for str {
    fn to_message(&self) -> Message {
        Message::from(self.to_owned())
    }
}

impl Fragment for String {
    fn to_message(&self) -> Message {
        Message::from(self.clone())
    }
}

impl Fragment for Remedy {
    fn to_message(&self) -> Message {
        Message {
            text: self.quoted(),
            remedies: vec![self.clone()],
            ..Message::default()
        }
    }
}

impl<T: Fragment + ?Sized> Fragment for &T {
    fn to_message(&self) -> Message {
        (**self).to_message()
    }
}

/// `None` is the empty text.
impl<T: Fragment> Fragment for Option<T> {
    fn to_message(&self) -> Message {
        self.as_ref().map(Fragment::to_message).unwrap_or_default()
    }
}

/// A message as an error. [`crate::failure::message`] finds its remedies anywhere in a chain of sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageError(pub Message);

impl fmt::Display for MessageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.text())
    }
}

impl std::error::Error for MessageError {}

/// The text as one word of a shell command.
#[must_use]
pub fn shell_word(text: &str) -> String {
    if is_plain_word(text) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a shell takes this text as one literal word, both with and without quotes.
#[must_use]
pub fn is_plain_word(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|character| character.is_alphanumeric() || "-_./:=,@%+".contains(character))
}

/// Joins arguments into a command line.
#[must_use]
pub fn shell_line(arguments: &[&str]) -> String {
    Vec::from_iter(arguments.iter().map(|argument| shell_word(argument))).join(" ")
}

/// Escapes the characters with which a text could move the cursor, begin a line or reorder one.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lost_volume() -> Message {
        let restore = Remedy::new("berth volume restore").arg("my data");
        let offer = message!("go back: {}", restore).with_cause("HasSnapshot");
        let join = Remedy::new("berth join TOKEN").on_host("a");
        message!("run there: {}. Or {}", join, Some(offer)).with_cause("HolderLeft")
    }

    #[test]
    fn a_response_has_the_cause_and_the_remedies_beside_the_text() {
        let body = json!({
            "message": "run there: `berth join TOKEN`. Or go back: `berth volume restore 'my data'`",
            "cause": "HolderLeft",
            "remedies": [
                { "command": "berth join TOKEN", "host": "a" },
                { "command": "berth volume restore 'my data'" },
            ],
        });
        assert_eq!(json!(lost_volume()), body);
        assert_eq!(serde_json::from_value::<Message>(body).unwrap(), lost_volume());
    }

    #[test]
    fn a_command_without_a_value_stays_prose() {
        let text = "it failed. Run: `berth leave --force`";
        let sent: Message = serde_json::from_value(json!({ "message": text })).unwrap();

        assert_eq!(sent.lay_out(&str::to_owned), text);
        assert_eq!(Message::received(text, &[]), sent);
    }

    #[test]
    fn a_plain_text_is_exactly_dockers_error_body() {
        assert_eq!(
            json!(Message::from("no such image")),
            json!({ "message": "no such image" })
        );
    }

    #[test]
    fn a_document_gets_one_more_field_only_if_it_advises_something() {
        let document = |warnings: &[Message]| {
            let (warnings, remedies) = texts_and_remedies(warnings);
            json!(crate::operations::Warnings { warnings, remedies })
        };
        let leave = || message!("to leave: {}", Remedy::new("berth leave"));

        assert_eq!(document(&["a".into()]), json!({ "warnings": ["a"] }));
        assert_eq!(
            document(&[leave(), leave()]),
            json!({ "warnings": [leave().text(), leave().text()], "remedies": [{ "command": "berth leave" }] })
        );
    }

    #[test]
    fn a_replaced_word_stays_part_of_its_remedy() {
        let remove = |container: &str| message!("{container} is old: {}", Remedy::new("docker rm").arg(container));
        assert_eq!(remove("1f").replace("1f", "web"), remove("web"));
    }

    #[test]
    fn a_text_takes_only_its_own_remedies_from_a_document() {
        let all = lost_volume().remedies().to_vec();
        let message = Message::received("join again: `berth join TOKEN`. Not: `berth leave`", &all);
        assert_eq!(message.remedies(), &all[..1]);
    }
}
