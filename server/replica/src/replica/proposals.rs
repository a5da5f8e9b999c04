//! Writes on their way into the log: this member's own, and those that others forward.

use super::{INTERNAL_SEQUENCE, Replica};
use crate::codec::MAX_ENTRY_BYTES;
use crate::entry::{self, Origin};
use crate::error::ReplyError;
use crate::input::RequestId;
use berth_store::Command;
use raft::eraftpb::Entry;

/// Entries proposed in one message: with [`MAX_BATCH_BYTES`] the unit that Raft takes or refuses as a whole.
const MAX_BATCH_ENTRIES: usize = 256;
/// Bytes proposed in one message, unless a single entry is larger. A forwarded message must pass the peer port's limit.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// What an entry's own fields add to its command, generously.
const ENTRY_OVERHEAD: usize = 64;

impl Replica {
    pub(super) fn propose(&mut self, id: RequestId, command: Command) {
        if self.is_removed() {
            return self.reply(id, Err(ReplyError::NoLeader));
        }
        if self.pending.len() >= self.config.limits.max_pending {
            return self.reply(id, Err(ReplyError::Overloaded));
        }
        let command = self.with_cluster_time(command);
        let deadline = self.now + self.config.limits.request_timeout_ms;
        let sequence = self.pending.add(id, deadline);
        let entry = entry::encode(
            Origin {
                incarnation: self.config.incarnation,
                sequence,
            },
            &command,
        );
        if entry.data.len() > MAX_ENTRY_BYTES - ENTRY_OVERHEAD {
            self.pending.remove(sequence);
            return self.reply(id, Err(ReplyError::TooLarge));
        }
        self.batch.push(entry);
    }

    /// Takes the writes another member forwards; the time they count from is the leader's.
    pub(super) fn handle_forwarded(&mut self, entries: Vec<Entry>) {
        self.sync_leadership();
        for entry in entries {
            let Ok((origin, command)) = entry::decode(&entry) else {
                continue;
            };
            if origin.incarnation != self.config.incarnation && self.forwards.accept(origin) {
                let command = self.with_cluster_time(command);
                self.batch.push(entry::encode(origin, &command));
            }
        }
    }

    pub(super) fn repropose(&mut self, entries: Vec<Entry>) {
        self.sync_leadership();
        for entry in entries {
            let Ok((origin, command)) = entry::decode(&entry) else {
                continue;
            };
            let is_wanted = match self.own_sequence(&entry) {
                Some(sequence) => self.pending.contains(sequence),
                None => self.leader_term.is_none() || self.forwards.accept(origin),
            };
            if is_wanted {
                let command = self.with_cluster_time(command);
                self.batch.push(entry::encode(origin, &command));
            }
        }
    }

    /// The command with the cluster time it counts from: the leader's now, or 0 until a leader takes it.
    pub(super) fn with_cluster_time(&mut self, mut command: Command) -> Command {
        self.sync_leadership();
        command.cluster_ms = match self.leader_term {
            Some(_) => self.clock.now(self.store.cluster_ms(), self.now),
            None => 0,
        };
        command
    }

    pub(super) fn propose_batch(&mut self) {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        for entry in std::mem::take(&mut self.batch) {
            let full = chunk.len() >= MAX_BATCH_ENTRIES || bytes + entry.data.len() > MAX_BATCH_BYTES;
            if full && !chunk.is_empty() {
                self.propose_chunk(std::mem::take(&mut chunk));
                bytes = 0;
            }
            bytes += entry.data.len();
            chunk.push(entry);
        }
        if !chunk.is_empty() {
            self.propose_chunk(chunk);
        }
    }

    fn propose_chunk(&mut self, chunk: Vec<Entry>) {
        let own: Vec<Option<u64>> = chunk.iter().map(|entry| self.own_sequence(entry)).collect();
        match self.consensus.propose(chunk) {
            Ok(Some(first)) => {
                for (sequence, index) in own.into_iter().zip(first..) {
                    if let Some(sequence) = sequence {
                        self.pending.set_index(sequence, index);
                    }
                }
            }
            Ok(None) => {}
            Err(refused) => {
                let leader = self.status().leader;
                tracing::debug!(%refused, leader, "proposals refused");
                let error = if leader == 0 {
                    ReplyError::NoLeader
                } else {
                    ReplyError::Dropped
                };
                for id in own
                    .into_iter()
                    .flatten()
                    .filter_map(|sequence| self.pending.remove(sequence))
                    .collect::<Vec<_>>()
                {
                    self.reply(id, Err(error.clone()));
                }
            }
        }
    }

    /// The sequence of a request that this life of this member took.
    pub(super) fn own_sequence(&self, entry: &Entry) -> Option<u64> {
        let origin = Origin::decode(&entry.context).ok()?;
        let own = origin.incarnation == self.config.incarnation && origin.sequence != INTERNAL_SEQUENCE;
        own.then_some(origin.sequence)
    }
}
