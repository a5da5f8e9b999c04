//! Splits the appends that raft-rs has merged beyond the size that a follower accepts.

use crate::codec::MAX_MESSAGE_BYTES;
use raft::eraftpb::{Entry, Message};

/// Well within a follower's limit. A larger entry travels alone.
const MAX_PART_BYTES: usize = MAX_MESSAGE_BYTES / 2;

/// The most that an entry's numbers, tags and lengths take.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// Passes a `MsgAppend` to `send`, in consecutive parts if it is too large for one.
pub(crate) fn send_in_parts(mut append: Message, mut send: impl FnMut(Message)) {
    while let Some(count) = first_part_length(&append.entries) {
        let rest = append.entries.split_off(count);
        let entries = std::mem::take(&mut append.entries);
        let (last_index, last_term) = (entries[count - 1].index, entries[count - 1].term);
        send(Message {
            entries,
            ..append.clone()
        });

        append.entries = rest;
        (append.index, append.log_term) = (last_index, last_term);
    }
    send(append);
}

/// At least 1; `None` if all entries fit into one part.
fn first_part_length(entries: &[Entry]) -> Option<usize> {
    let mut bytes = 0;
    entries.iter().enumerate().position(|(earlier, entry)| {
        bytes += ENTRY_OVERHEAD_BYTES + entry.data.len() + entry.context.len();
        earlier > 0 && bytes > MAX_PART_BYTES
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_fits_and_follows_the_previous_one() {
        let entry = |(index, kib): (u64, usize)| Entry {
            index,
            term: index / 2,
            data: vec![0; kib << 10].into(),
            ..Entry::default()
        };
        let append = Message {
            index: 10,
            log_term: 5,
            commit: 9,
            entries: (11..).zip([1_000, 1_000, 1_000, 3_000, 1, 1]).map(entry).collect(),
            ..Message::default()
        };

        let mut parts = Vec::new();
        send_in_parts(append, |part| {
            parts.push((part.index, part.log_term, part.entries.len(), part.commit));
        });
        assert_eq!(parts, [(10, 5, 2, 9), (12, 6, 1, 9), (13, 6, 1, 9), (14, 7, 2, 9)]);
    }
}
