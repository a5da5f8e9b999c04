//! Keys of an import that travel in one transaction. A store takes a snapshot after a number of log entries, so with an entry for
//! each key a large import spends most of its time on snapshots.

use berth_wire::transaction::{SetWrite, Transaction, Write};

use super::{ExportLine, LineResult, write_key};
use crate::keys::kv::Session;

/// The most writes that a store takes in one transaction; the next line begins another batch.
const MAX_BATCH_KEYS: usize = 100;

/// With so many bytes of keys and values a batch is sent too: other clients wait while it is applied.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// Lines of keys, each with its number.
#[derive(Debug, Default)]
pub(super) struct Batch {
    lines: Vec<(u64, ExportLine)>,
    bytes: usize,
}

impl Batch {
    pub(super) fn push(&mut self, number: u64, line: ExportLine) {
        self.bytes += line.key.len() + line.value.as_ref().map_or(0, String::len);
        self.lines.push((number, line));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.lines.len() >= MAX_BATCH_KEYS || self.bytes >= MAX_BATCH_BYTES
    }

    /// Writes the keys, and tells what became of each line up to the first whose fate is unknown.
    pub(super) async fn write(self, session: Session, skip_existing: bool) -> Vec<(u64, String, LineResult)> {
        if let [(number, first), _, ..] = &self.lines[..] {
            match session
                .client()
                .transaction(&self.transaction(skip_existing))
                .await
            {
                Ok(_) => {
                    let lines = self.lines.into_iter();
                    return lines
                        .map(|(number, line)| (number, line.key, LineResult::Written))
                        .collect();
                }
                Err(error) if error.may_pass() && !error.knows_no_transactions() => {
                    return vec![(
                        *number,
                        first.key.clone(),
                        LineResult::Indeterminate(error.into()),
                    )];
                }
                // The store knows no transactions, or refuses one of the keys: single writes tell which.
                Err(_) => {}
            }
        }
        let mut results = Vec::new();
        for (number, line) in self.lines {
            let written = write_key(&session, &line, skip_existing).await;
            let is_indeterminate = matches!(written, LineResult::Indeterminate(_));
            results.push((number, line.key, written));
            if is_indeterminate {
                break;
            }
        }
        results
    }

    fn transaction(&self, skip_existing: bool) -> Transaction {
        let writes = self.lines.iter().map(|(_, line)| {
            Write::Set(SetWrite {
                key: line.key.clone(),
                value: line.value.clone().unwrap_or_default(),
                ttl: line.ttl,
                prev_exist: skip_existing.then_some(false),
                ..SetWrite::default()
            })
        });
        Transaction {
            conditions: Vec::new(),
            writes: writes.collect(),
        }
    }
}
