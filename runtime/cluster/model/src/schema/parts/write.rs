//! Finds the writes that turn a stored document into the wanted one.

use berth_wire::transaction::Write;
use serde::Serialize;

use super::{Divided, Divisible, Documents, Entry, HEAD, Head, Keys, hash, join};
use crate::schema::{Stored, TransactionBuilder, keys, to_json};

/// Of the store's 100 conditions and writes, this leaves some to a host's removal. Further parts wait.
const MAX_OPERATIONS: usize = 90;
/// A condition and a write, for each of the head and the whole document.
const FIXED_OPERATIONS: usize = 4;
/// Limits the parts in one transaction, except the first. Further ones wait.
const MAX_PARTS_BYTES: usize = 200_000;
/// With [`MAX_PARTS_BYTES`], this fits the store's limit for a request. A larger document takes a large change in
/// visible steps, with the removals last.
const MAX_WHOLE_BYTES: usize = 1_200_000;

/// How a document is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// As a directory of parts, which may take several transactions.
    Parts,
    /// As one key, which leaves the rest of the transaction to other documents.
    Whole,
}

/// The size of a JSON text as a string within a transaction.
fn escaped_len(text: &str) -> usize {
    text.len() + text.bytes().filter(|byte| matches!(byte, b'"' | b'\\')).count()
}

/// The text of `wanted`, unless the key has it. The hash covers values that parse to something slightly different.
fn changed_text<V: PartialEq + Serialize>(name: &str, stored: Option<&Stored<Entry<V>>>, wanted: &V) -> Option<String> {
    if stored.is_some_and(|stored| stored.parsed.as_deref() == Ok(wanted)) {
        return None;
    }
    Some(to_json(wanted)).filter(|text| stored.is_none_or(|stored| stored.hash != hash(name, text)))
}

impl<T: Divisible> Documents<T> {
    /// Adds the next step towards `wanted` to `writes`, or nothing once the store has it in parts. A `wanted` of `None`
    /// deletes the document. Up to [`MAX_WHOLE_BYTES`], readers see `wanted` after the first step.
    pub(crate) fn write(&self, id: &T::Id, wanted: Option<&Divided<T>>, writes: &mut TransactionBuilder) {
        self.write_as(Form::Parts, id, wanted, writes);
    }

    /// Like [`Self::write`], with a choice of the form.
    pub(crate) fn write_as(
        &self,
        form: Form,
        id: &T::Id,
        wanted: Option<&Divided<T>>,
        writes: &mut TransactionBuilder,
    ) {
        let stored = self.0.get(id.as_ref()).cloned().unwrap_or_default();
        let key = keys::document_key(T::KIND, id);
        let writes_before = writes.0.writes.len();
        match wanted {
            None => self.delete(id, writes),
            Some(wanted) if form == Form::Parts => stored.write_parts(id, wanted, writes),
            Some(wanted) => {
                let whole = join(&wanted.fields, wanted.parts.values().cloned());
                let text = changed_text("", stored.whole.as_ref(), &whole);
                writes.0.writes.extend(text.map(|text| Write::set(&key, text)));
                if stored.has_directory() {
                    writes.delete_directory(keys::parts(T::KIND, id.as_ref()));
                }
            }
        }

        // The step applies only if the document has changed in neither layout.
        let has_added_writes = writes.0.writes.len() > writes_before;
        if has_added_writes {
            writes.if_key_unchanged(key, stored.whole.as_ref());
            writes.if_key_unchanged(
                format!("{}/{HEAD}", keys::parts(T::KIND, id.as_ref())),
                stored.head.as_ref(),
            );
        }
    }

    /// Whether the document is stored in one key.
    pub(crate) fn is_whole(&self, id: &T::Id) -> bool {
        self.0.get(id.as_ref()).is_some_and(|stored| stored.whole.is_some())
    }

    /// The parts go first, since the whole document may hide outdated ones.
    pub(super) fn delete(&self, id: &T::Id, writes: &mut TransactionBuilder) {
        let Some(stored) = self.0.get(id.as_ref()) else { return };
        if stored.has_directory() {
            writes.delete_directory(keys::parts(T::KIND, id.as_ref()));
        }
        if stored.whole.is_some() {
            writes.delete(keys::document_key(T::KIND, id));
        }
    }
}

impl<T: Divisible> Keys<T> {
    fn write_parts(&self, id: &T::Id, wanted: &Divided<T>, writes: &mut TransactionBuilder) {
        let key = keys::document_key(T::KIND, id);
        let directory = keys::parts(T::KIND, id.as_ref());
        let capacity = MAX_OPERATIONS.saturating_sub(writes.operations() + FIXED_OPERATIONS);
        let (batch, checksum, is_last) = self.next_batch(&directory, wanted, capacity);
        let mut is_usable = is_last;
        if !is_last {
            let whole = join(&wanted.fields, wanted.parts.values().cloned());
            match changed_text("", self.whole.as_ref(), &whole) {
                Some(text) if escaped_len(&text) <= MAX_WHOLE_BYTES => writes.0.writes.push(Write::set(&key, text)),
                _ => is_usable = self.whole.is_none() && self.expected_checksum().is_some(),
            }
        }
        let head = Head {
            checksum: is_usable.then_some(checksum),
            fields: wanted.fields.clone(),
        };
        if !batch.is_empty() || changed_text(HEAD, self.head.as_ref(), &head).is_some() {
            writes.0.writes.extend(batch);
            writes.set(format!("{directory}/{HEAD}"), &head);
        }
        if is_last && self.whole.is_some() {
            writes.delete(key);
        }
    }

    /// The writes of up to `capacity` parts, the checksum after them, and whether no other part differs.
    fn next_batch(&self, directory: &str, wanted: &Divided<T>, capacity: usize) -> (Vec<Write>, u64, bool) {
        let changed = wanted.parts.iter().filter_map(|(name, part)| {
            let text = changed_text(name, self.parts.get(name), part)?;
            Some((name, Some(text)))
        });
        let removed = self.parts.keys().filter(|name| !wanted.parts.contains_key(*name));
        let mut batch = Vec::new();
        let mut checksum = self.checksum;
        let mut bytes = 0;
        for (name, text) in changed.chain(removed.map(|name| (name, None))) {
            bytes += text.as_deref().map_or(0, escaped_len);
            if batch.len() == capacity || !batch.is_empty() && bytes > MAX_PARTS_BYTES {
                return (batch, checksum, false);
            }
            let new_hash = text.as_deref().map_or(0, |text| hash(name, text));
            checksum = checksum.wrapping_add(self.checksum_change(name, new_hash));
            let key = format!("{directory}/{name}");
            batch.push(match text {
                Some(text) => Write::set(key, text),
                None => Write::delete(key),
            });
        }
        (batch, checksum, true)
    }
}
