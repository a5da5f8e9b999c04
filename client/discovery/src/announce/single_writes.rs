//! Carries writes out one by one, for stores that know no transactions: each key has a time to live of its own, and is renewed by
//! itself.

use berth_sdk::{DeleteOptions, SetOptions};

use super::diff::Batch;
use super::instances::has_multiple_writers;
use super::known_keys::Write;
use super::transactions::is_conflict;
use super::{Announcer, StoreUnavailable};

impl Announcer {
    /// Carries out what can be. Of a container whose key is not as it was known, the rest is left to the next decision.
    pub(super) async fn write_singly(&mut self, batches: Vec<Batch>) -> Result<(), StoreUnavailable> {
        for batch in batches {
            for write in &batch.writes {
                if !self.write_one(write).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Gives all keys their whole time once more. Those that are gone, or somebody else's, are no longer known.
    pub(super) async fn renew_singly(&mut self) -> Result<(), StoreUnavailable> {
        // Others may have left their place.
        self.known.others.clear();
        let keys = self.known.ours.iter();
        let renewals = keys.map(|(key, ours)| Write {
            key: key.clone(),
            from: Some(ours.value.clone()),
            to: Some(ours.value.clone()),
            container: Some(ours.container.clone()),
        });
        for renewal in renewals.collect::<Vec<_>>() {
            self.write_one(&renewal).await?;
        }
        Ok(())
    }

    /// False when the store has something else than is known.
    async fn write_one(&mut self, write: &Write) -> Result<bool, StoreUnavailable> {
        // The value stands in the first line of a request, and a document may be longer than that can be.
        let compared = write.from.clone().filter(|_| has_multiple_writers(&write.key));
        let is_renewal = write.from == write.to;
        let undo = self.known.mark_unconfirmed(write);
        if !is_renewal {
            // Noted before it is written: after a crash in between the note is harmless, a forgotten key is not.
            self.registered.save(&self.known);
        }
        let response = if let Some(value) = &write.to {
            let options = SetOptions {
                ttl: Some(self.ttl),
                prev_exist: compared.is_none().then_some(write.from.is_some()),
                prev_value: compared,
                refresh: is_renewal,
                ..SetOptions::default()
            };
            self.store.set(&write.key, value, &options).await
        } else {
            let options = DeleteOptions {
                prev_value: compared,
                ..DeleteOptions::default()
            };
            self.store.delete(&write.key, &options).await
        };
        match response {
            Ok(response) => {
                self.known.confirm(write, response.event.node.modified_index);
                if !is_renewal {
                    self.record_write(write);
                }
                Ok(true)
            }
            Err(error) if is_conflict(&error) => {
                self.known.undo(undo);
                self.resync_after_conflict(&write.key).await?;
                Ok(false)
            }
            Err(error) => {
                if error.is_store_refusal() {
                    self.known.undo(undo);
                }
                self.handle_write_error(&write.key, error).map(|()| true)
            }
        }
    }
}
