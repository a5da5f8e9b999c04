//! Batches imported keys into transactions. The store snapshots every N log entries, so with one entry per
//! key a large import would spend most of its time on snapshots.

use berth_wire::transaction::{SetWrite, Transaction, Write};

use super::writes::write_key;
use super::{ExportLine, LineImportResult};
use crate::commands::keys::kv::StoreSession;

/// Maximum keys per batch, equal to the store's limit on writes per transaction.
const MAX_BATCH_KEYS: usize = 100;

/// Total size of keys and values at which an import batch is sent. Kept small, because applying a transaction
/// blocks other clients.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// Keys to write, each with its input line number.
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

    /// Writes the batch to the store and returns each input line's number, key and result. Stops at the first write
    /// whose outcome is unknown, as after a timeout.
    pub(super) async fn write(
        self,
        session: StoreSession,
        skip_existing: bool,
    ) -> Vec<(u64, String, LineImportResult)> {
        // A single key needs no transaction.
        if let [(number, first), _, ..] = &self.lines[..] {
            match session.client().transaction(&self.transaction(skip_existing)).await {
                Ok(_) => {
                    let lines = self.lines.into_iter();
                    return lines
                        .map(|(number, line)| (number, line.key, LineImportResult::Written))
                        .collect();
                }
                Err(error) if error.may_pass() && !error.knows_no_transactions() => {
                    return vec![(
                        *number,
                        first.key.clone(),
                        LineImportResult::Indeterminate(error.into(), self.lines.len()),
                    )];
                }
                // The store either does not support transactions or rejected one of the keys. Fall back to
                // writing the keys one by one.
                Err(_) => {}
            }
        }

        let mut results = Vec::new();
        for (number, line) in self.lines {
            let written = write_key(&session, &line, skip_existing).await;
            let is_indeterminate = matches!(written, LineImportResult::Indeterminate(..));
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
