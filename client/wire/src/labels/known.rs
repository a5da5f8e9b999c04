//! Every `berth.` label of a container or service. Any other is a mistake, since nothing would obey it.

use std::collections::BTreeMap;
use std::fmt;

use crate::message::closest_name;

const PREFIX: &str = "berth.";

/// Whose labels Berth reads a label from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// A container's.
    Container,
    /// A service's.
    Service,
    /// A service's, and else its containers'.
    Both,
}

/// The labels for users, without the prefix.
const USER_LABELS: &[(&str, Level)] = &[
    ("alias", Level::Container),
    ("check.grpc", Level::Container),
    ("check.http", Level::Container),
    ("check.interval", Level::Container),
    ("check.retries", Level::Container),
    ("check.script", Level::Container),
    ("check.tcp", Level::Container),
    ("check.timeout", Level::Container),
    ("check.ttl", Level::Container),
    ("container-commands", Level::Service),
    ("cron", Level::Service),
    ("deadline", Level::Service),
    ("drain", Level::Both),
    ("https", Level::Service),
    ("https.certificate", Level::Service),
    ("https.port", Level::Service),
    ("https.protocol", Level::Service),
    ("https.redirect", Level::Service),
    ("https.users", Level::Service),
    ("keys", Level::Container),
    ("keys.read", Level::Container),
    ("keys.register", Level::Container),
    ("keys.write", Level::Container),
    ("optional-registration", Level::Service),
    ("options", Level::Container),
    ("overlap", Level::Service),
    ("service", Level::Container),
    ("single", Level::Container),
    ("socket", Level::Container),
    ("stateless", Level::Service),
    ("timeout", Level::Service),
    ("volumes", Level::Service),
];

/// The labels that Berth sets itself. They also come back from clients that copy a container or a spec.
const OWN_LABELS: &[&str] = &[
    "awaits-registration",
    "build.step",
    "compose.awaited-ports",
    "compose.built-for",
    "compose.context",
    "compose.convertible",
    "compose.copy",
    "compose.hooks",
    "compose.host",
    "compose.hosts",
    "compose.links",
    "compose.neighbours",
    "compose.pins",
    "compose.post-start",
    "compose.starts-service",
    "host",
    "inherited-volumes",
    "origin",
    "owner",
];

/// Every known label.
pub fn names() -> impl Iterator<Item = String> {
    let names = USER_LABELS.iter().map(|(name, _)| name).chain(OWN_LABELS);
    names.map(|name| format!("{PREFIX}{name}"))
}

/// The level of a label for users; `None` for any other label.
#[must_use]
pub fn level_of(label: &str) -> Option<Level> {
    let name = label.strip_prefix(PREFIX)?;
    let (_, level) = USER_LABELS.iter().find(|(known, _)| *known == name)?;
    Some(*level)
}

/// A label that begins with `berth.` and means nothing to Berth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownLabel {
    /// What follows the prefix.
    name: String,
}

impl fmt::Display for UnknownLabel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "unknown label {PREFIX}{}: ", self.name.escape_debug())?;
        match closest_name(&self.name, &mut USER_LABELS.iter().map(|(name, _)| *name)) {
            Some(meant) => write!(out, "did you mean {PREFIX}{meant}?"),
            None => write!(out, "a label of your own needs another prefix"),
        }
    }
}

impl std::error::Error for UnknownLabel {}

/// Checks the name of one label.
///
/// # Errors
/// If it has Berth's prefix and is unknown.
pub fn check_name(label: &str) -> Result<(), UnknownLabel> {
    match label.strip_prefix(PREFIX) {
        Some(name) if level_of(label).is_none() && !OWN_LABELS.contains(&name) => {
            Err(UnknownLabel { name: name.to_owned() })
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks the names of `labels`, except those that are the same in `inherited`. Clients send back the labels of an
/// image or of an earlier spec, which their user has not given now.
///
/// # Errors
/// Names the first unknown label.
pub fn check_names(
    labels: &BTreeMap<String, String>,
    inherited: &BTreeMap<String, String>,
) -> Result<(), UnknownLabel> {
    let mut given = labels
        .iter()
        .filter(|(name, value)| inherited.get(*name) != Some(value));
    given.try_for_each(|(name, _)| check_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_labels_with_the_prefix_are_errors() {
        let inherited = BTreeMap::from([("berth.old".to_owned(), "1".to_owned())]);
        let another_prefix = "a label of your own needs another prefix";

        for (name, value, advice) in [
            ("berth.single", "true", None),
            ("berth.compose.hooks", "{}", None),
            ("berthing", "", None),
            ("org.berth.x", "", None),
            ("berth.old", "1", None),
            ("berth.old", "2", Some(another_prefix)),
            ("berth.", "", Some(another_prefix)),
            ("berth.singel", "true", Some("did you mean berth.single?")),
            ("berth.Stateless", "true", Some("did you mean berth.stateless?")),
            ("berth.key", "off", Some("did you mean berth.keys?")),
            ("berth.http.users", "a", Some("did you mean berth.https.users?")),
            ("berth.checks.http", "80", Some("did you mean berth.check.http?")),
        ] {
            let labels = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            let error = check_names(&labels, &inherited).err().map(|error| error.to_string());
            assert_eq!(error, advice.map(|advice| format!("unknown label {name}: {advice}")));
        }
    }
}
