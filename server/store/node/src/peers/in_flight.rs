//! Leaves out the entries that a connection is still delivering.
//!
//! Raft repeats an unacknowledged probe with every heartbeat. On a slow link, those copies would delay the rest of the
//! log without end.

use berth_replica::{Message, MessageType};
use std::ops::Range;

/// A smaller append is repeated whole, which is the fastest repair if the peer has dropped it.
const MIN_TRIMMED_BYTES: usize = 16 << 10;

/// The last consecutive entries that were written to one connection.
#[derive(Debug, Default)]
pub(super) struct EntriesInFlight {
    term: u64,
    /// From the index that precedes them to the last one.
    indexes: Range<u64>,
    sent_at: u64,
}

impl EntriesInFlight {
    /// Turns a repeated append with `bytes` of entries into the one that Raft would send after those in flight.
    /// The peer has read everything that was sent before `confirmed_at`, which is on the same clock as `now`.
    pub(super) fn trim(&mut self, message: &mut Message, bytes: usize, now: u64, confirmed_at: u64) {
        if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return;
        }
        let last = message.index + message.entries.len() as u64;
        let is_pending = self.term == message.term && confirmed_at <= self.sent_at;
        if is_pending && bytes >= MIN_TRIMMED_BYTES && self.indexes.contains(&message.index) {
            let repeated = message.entries.partition_point(|entry| entry.index <= self.indexes.end);
            if let Some(entry) = message.entries.drain(..repeated).next_back() {
                (message.index, message.log_term) = (entry.index, entry.term);
            }
            // `sent_at` stays, so that entries which the peer has dropped are sent again.
            self.indexes.end = self.indexes.end.max(last);
            return;
        }
        if !is_pending || message.index != self.indexes.end {
            self.indexes.start = message.index;
        }
        (self.term, self.indexes.end, self.sent_at) = (message.term, last, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_replica::Entry;

    fn append(term: u64, indexes: Range<u64>) -> Message {
        let entry = |index| Entry {
            index,
            term: index,
            ..Entry::default()
        };
        Message {
            msg_type: MessageType::MsgAppend as i32,
            term,
            index: indexes.start,
            log_term: indexes.start,
            entries: (indexes.start + 1..=indexes.end).map(entry).collect(),
            ..Message::default()
        }
    }

    #[test]
    fn entries_are_repeated_only_once_the_peer_has_read_them_or_lacks_earlier_ones() {
        let mut in_flight = EntriesInFlight::default();
        for (now, confirmed_at, term, queued, sent) in [
            (1, 0, 20, 3..5, 3..5),
            (2, 0, 20, 5..7, 5..7),
            (3, 0, 20, 3..5, 5..5),
            (4, 2, 20, 3..9, 7..9),
            (5, 3, 20, 3..9, 3..9),
            (6, 3, 20, 2..9, 2..9),
            (7, 3, 21, 2..9, 2..9),
        ] {
            let mut message = append(term, queued);
            in_flight.trim(&mut message, MIN_TRIMMED_BYTES, now, confirmed_at);
            assert_eq!(message, append(term, sent), "at {now}");
        }
    }
}
