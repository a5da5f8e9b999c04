//! Stores a document that lists many things with a key for each, so that a write is as large as its change.
//!
//! | key | content |
//! |---|---|
//! | `KIND/ID` | the whole document; while it exists, it is what counts |
//! | `parts/KIND/ID/NAME` | one of the listed things |
//! | `parts/KIND/ID/head` | the other fields, and a checksum of the parts; a condition for each write |
//!
//! A view changes only when the checksum matches, so it never shows half a transaction, in whatever order it gets the
//! keys. A change that exceeds a transaction is written whole, and the parts catch up behind that.

mod kinds;
mod layout;
mod write;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use imbl::OrdMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::schema::{DocumentError, Stored, insert_or_remove};

pub(crate) use layout::Layout;
pub(crate) use write::Form;

/// The name of the key with a document's [`Head`].
const HEAD: &str = "head";

/// A document that can be stored in parts.
pub(crate) trait Divisible: Debug + Clone + Default + PartialEq + Serialize + DeserializeOwned {
    /// The directory of the whole documents.
    const KIND: &'static str;
    /// What a document's key ends with.
    type Id: AsRef<str>;
    type Part: Debug + Clone + PartialEq + Serialize + DeserializeOwned;

    /// Puts a part into its list. Parts come in the order of their names.
    fn add(&mut self, part: Self::Part);
}

/// A document as its writer wants it.
#[derive(Debug)]
pub(crate) struct Divided<T: Divisible> {
    /// The document with empty lists.
    pub(crate) fields: T,
    /// By the name of their key.
    pub(crate) parts: BTreeMap<String, T::Part>,
}

fn join<T: Divisible>(fields: &T, parts: impl Iterator<Item = T::Part>) -> T {
    let mut document = fields.clone();
    parts.for_each(|part| document.add(part));
    document
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Head<T> {
    /// The wrapping sum of each part's [`hash`]; `None` while they are catching up.
    checksum: Option<u64>,
    fields: T,
}

/// FNV-1a with a final mix, so that changes of two parts do not cancel in a sum. It is part of the stored format.
fn hash(name: &str, text: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = name.bytes().chain(text.bytes()).fold(0xcbf2_9ce4_8422_2325, step);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The content of one key.
#[derive(Debug)]
struct Entry<V> {
    hash: u64,
    parsed: Result<Arc<V>, DocumentError>,
}

fn parse_entry<V: DeserializeOwned>(name: &str, text: Option<&str>, index: u64) -> Option<Stored<Entry<V>>> {
    let value = Arc::new(Entry {
        hash: hash(name, text?),
        parsed: berth_wire::json::from_str(text?)
            .map(Arc::new)
            .map_err(DocumentError::from),
    });
    Some(Stored { index, value })
}

/// The keys of one document.
#[derive(Debug, Clone)]
struct Keys<T: Divisible> {
    whole: Option<Stored<Entry<T>>>,
    head: Option<Stored<Entry<Head<T>>>>,
    parts: OrdMap<String, Stored<Entry<T::Part>>>,
    /// The wrapping sum of the parts' hashes.
    checksum: u64,
}

impl<T: Divisible> Default for Keys<T> {
    fn default() -> Self {
        Self {
            whole: None,
            head: None,
            parts: OrdMap::new(),
            checksum: 0,
        }
    }
}

impl<T: Divisible> Keys<T> {
    fn has_directory(&self) -> bool {
        self.head.is_some() || !self.parts.is_empty()
    }

    /// What the checksum gains if a part gets this hash, which is 0 for its removal.
    fn checksum_change(&self, name: &str, hash: u64) -> u64 {
        hash.wrapping_sub(self.parts.get(name).map_or(0, |old| old.hash))
    }

    fn apply_part(&mut self, name: &str, text: Option<&str>, index: u64) {
        let part = parse_entry::<T::Part>(name, text, index);
        let change = self.checksum_change(name, part.as_ref().map_or(0, |new| new.hash));
        self.checksum = self.checksum.wrapping_add(change);
        insert_or_remove(&mut self.parts, name.to_owned(), part);
    }

    fn expected_checksum(&self) -> Option<u64> {
        self.head.as_ref()?.parsed.as_ref().ok()?.checksum
    }

    /// Why the key that a change has set cannot be parsed.
    fn error_in(&self, part: Option<&str>) -> Option<&DocumentError> {
        match part {
            None => self.whole.as_ref()?.parsed.as_ref().err(),
            Some(HEAD) => self.head.as_ref()?.parsed.as_ref().err(),
            Some(name) => self.parts.get(name)?.parsed.as_ref().err(),
        }
    }

    fn document(&self) -> Option<Stored<T>> {
        if let Some(whole) = &self.whole {
            let index = whole.index;
            let value = whole.parsed.clone().ok()?;
            return Some(Stored { index, value });
        }
        let head = self.head.as_ref().filter(|_| self.expected_checksum().is_some())?;
        let parts = self
            .parts
            .values()
            .filter_map(|part| part.parsed.as_deref().ok().cloned());
        let index = head.index;
        let value = Arc::new(join(&head.parsed.as_ref().ok()?.fields, parts));
        Some(Stored { index, value })
    }
}

/// The keys of all documents of one kind, by the text of their ID.
#[derive(Debug, Clone, Default)]
pub(crate) struct Documents<T: Divisible>(OrdMap<String, Keys<T>>);

/// A store event for one document.
#[derive(Debug, Clone, Copy)]
struct KeyChange<'a> {
    id: &'a str,
    /// `None` for the whole document, and empty for the directory of its parts.
    part: Option<&'a str>,
    text: Option<&'a str>,
    index: u64,
}

impl<T: Divisible> Documents<T> {
    /// Returns the document's keys if readers should now see what they hold. An unreadable key is kept too, so that its
    /// writer can replace it.
    fn apply(&mut self, change: KeyChange<'_>) -> Result<Option<Keys<T>>, DocumentError> {
        let KeyChange { id, part, text, index } = change;
        let mut keys = self.0.remove(id).unwrap_or_default();
        match part {
            None => keys.whole = parse_entry("", text, index),
            Some("") => (keys.head, keys.parts, keys.checksum) = (None, OrdMap::new(), 0),
            Some(HEAD) => keys.head = parse_entry(HEAD, text, index),
            Some(name) => keys.apply_part(name, text, index),
        }
        if keys.whole.is_some() || keys.has_directory() {
            self.0.insert(id.to_owned(), keys.clone());
        }
        if let Some(error) = keys.error_in(part) {
            return Err(error.clone());
        }

        let is_visible = match (&keys.whole, keys.expected_checksum()) {
            (Some(_), _) => part.is_none(),
            (None, Some(expected)) => expected == keys.checksum && keys.parts.values().all(|part| part.parsed.is_ok()),
            (None, None) => matches!(part, None | Some("" | HEAD)),
        };
        Ok(is_visible.then_some(keys))
    }
}
