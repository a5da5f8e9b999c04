//! The `berth.keys` labels, which change what a container may do at its keys socket.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::{RESERVED_DIRECTORY, is_within};
use crate::registration::key_segment_error;

/// The label that removes the socket, and the prefix of the others.
pub const KEYS_LABEL: &str = "berth.keys";
/// The project of a container's create request, or empty. The engine adds it to a registration; no container has it.
pub const PROJECT_LABEL: &str = "berth.keys.project";

/// Each request is checked against every entry. A label with more is rejected.
const MAX_ENTRIES: usize = 16;
/// The entries are sent with each connection to the store. A longer one is rejected.
const MAX_ENTRY_BYTES: usize = 255;

/// A container's valid `berth.keys` labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeysLabels {
    /// The container gets no socket.
    pub is_off: bool,
    /// More keys and prefixes to read.
    pub read: Vec<String>,
    /// More keys and prefixes to read and write.
    pub write: Vec<String>,
    /// More names to register under.
    pub register: Vec<String>,
}

/// A label that is unknown, malformed or would have no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidKeysLabel {
    label: String,
    reason: String,
}

impl fmt::Display for InvalidKeysLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "label {}: {}", self.label, self.reason)
    }
}

impl std::error::Error for InvalidKeysLabel {}

/// Whether a label is `berth.keys` or below it.
#[must_use]
pub fn is_keys_label(name: &str) -> bool {
    name.strip_prefix(KEYS_LABEL)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

impl KeysLabels {
    /// Parses the labels of a create request with this `NetworkMode`.
    ///
    /// # Errors
    /// Names the first invalid label.
    pub fn parse(
        labels: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
        network_mode: &str,
    ) -> Result<Self, InvalidKeysLabel> {
        let mut parsed = Self::default();
        for (label, value) in labels.into_iter().filter(|(label, _)| is_keys_label(label.as_ref())) {
            let added = parsed.add(label.as_ref(), value.as_ref());
            let checked = added.and_then(|()| parsed.check_effect(network_mode).map_err(str::to_owned));
            checked.map_err(|reason| InvalidKeysLabel {
                label: label.as_ref().escape_debug().to_string(),
                reason,
            })?;
        }
        Ok(parsed)
    }

    fn add(&mut self, label: &str, value: &str) -> Result<(), String> {
        match label {
            KEYS_LABEL if matches!(value, "on" | "off") => self.is_off = value == "off",
            KEYS_LABEL => return Err(format!("expected on or off, not {value:?}")),
            "berth.keys.read" => self.read = parse_list(value, check_key)?,
            "berth.keys.write" => self.write = parse_list(value, check_key)?,
            "berth.keys.register" => self.register = parse_list(value, check_name)?,
            _ => return Err("unknown: use berth.keys.read, berth.keys.write or berth.keys.register".to_owned()),
        }
        Ok(())
    }

    fn check_effect(&self, network_mode: &str) -> Result<(), &'static str> {
        let has_entries = !(self.read.is_empty() && self.write.is_empty() && self.register.is_empty());
        let is_shared = network_mode == "host" || network_mode.starts_with("container:");
        // In a shared namespace, even `off` would promise what it cannot keep.
        if is_shared && (has_entries || self.is_off) {
            Err("needs the container's own network namespace")
        } else if has_entries && network_mode == "none" {
            Err("needs a network other than none")
        } else if has_entries && self.is_off {
            Err("berth.keys=off excludes the other berth.keys labels")
        } else {
            Ok(())
        }
    }
}

fn parse_list(value: &str, check: fn(&str) -> Result<(), String>) -> Result<Vec<String>, String> {
    let entries = || value.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    if entries().count() > MAX_ENTRIES {
        return Err(format!("more than {MAX_ENTRIES} entries"));
    }
    if entries().any(|entry| entry.len() > MAX_ENTRY_BYTES) {
        return Err(format!("an entry is longer than {MAX_ENTRY_BYTES} bytes"));
    }
    entries().map(|entry| check(entry).map(|()| entry.to_owned())).collect()
}

/// An entry without a first slash is valid, since many v3 clients use such keys.
fn check_key(entry: &str) -> Result<(), String> {
    let mut segments = entry.strip_prefix('/').unwrap_or(entry).split_terminator('/');
    if is_within(entry.as_bytes(), RESERVED_DIRECTORY.as_bytes()) {
        Err(format!("{RESERVED_DIRECTORY} is reserved"))
    } else if entry == "/" {
        Err(format!("{RESERVED_DIRECTORY} is reserved, and / includes it"))
    } else if entry.contains('*') {
        Err(format!("{entry:?} has a wildcard: a final slash makes a prefix"))
    } else if entry.contains(char::is_control) || segments.any(|segment| matches!(segment, "" | "." | "..")) {
        Err(format!("{entry:?} is not a clean path, such as /config/"))
    } else {
        Ok(())
    }
}

fn check_name(name: &str) -> Result<(), String> {
    key_segment_error(name).map_or(Ok(()), |reason| {
        Err(format!("{name:?} is not a service name: {reason}"))
    })
}
