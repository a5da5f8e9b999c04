//! Writes that other members forwarded to this one, which does not lead any more, or is about to hand the leadership on, and
//! writes that could not leave for a leader that is gone: sent on to the next leader, or held back until there is one.
//!
//! Raft would drop them, and their clients would wait in vain. A forward that no leader's replica saw was taken by nobody, and
//! connections do not double what they carry, so that none is carried out twice.

use crate::peers::Peers;
use berth_replica::{Input, Message, Millis, Role, Status};
use std::collections::VecDeque;

/// Forwards held back; further ones are dropped, and their clients wait until their time is up.
const MAX_HELD: usize = 1_024;
/// Bytes of their entries; further ones are dropped likewise, unless one is alone.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Without success in this time the leadership stays where it is.
const HAND_OVER_MS: Millis = 2_000;

pub(crate) struct ForwardedWrites {
    held: VecDeque<(Millis, Message)>,
    /// How long they are held: nobody waits for them any more then.
    time: Millis,
    /// Until then, the leadership is being handed on.
    handing_over: Option<Millis>,
}

impl ForwardedWrites {
    /// `time` is how long a write waits for its answer.
    pub(crate) fn new(time: Millis) -> ForwardedWrites {
        ForwardedWrites {
            held: VecDeque::new(),
            time,
            handing_over: None,
        }
    }

    /// Takes a forward.
    pub(crate) fn add(&mut self, forward: Message, now: Millis) {
        let bytes: usize = self.held.iter().map(|(_, held)| size(held)).sum();
        let fits = self.held.is_empty() || bytes + size(&forward) <= MAX_HELD_BYTES;
        if self.held.len() < MAX_HELD && fits {
            self.held.push_back((now + self.time, forward));
        } else {
            tracing::debug!(from = forward.from, "a forwarded write was dropped");
        }
    }

    /// The leadership is being handed on from now on.
    pub(crate) fn hand_over(&mut self, now: Millis) {
        self.handing_over = Some(now + HAND_OVER_MS);
    }

    /// Whether this member, still leading, takes no writes.
    pub(crate) fn is_handing_over(&self, status: &Status, now: Millis) -> bool {
        status.role == Role::Leader && self.handing_over.is_some_and(|until| now < until)
    }

    /// Sends on what can be; gives what is for this member's replica.
    pub(crate) fn route(&mut self, status: &Status, peers: &Peers, now: Millis) -> Vec<Input> {
        if status.role != Role::Leader || self.handing_over.is_some_and(|until| now >= until) {
            self.handing_over = None;
        }
        if self.held.is_empty() || self.handing_over.is_some() {
            return Vec::new();
        }
        let mut own = Vec::new();
        let leads = status.role == Role::Leader;
        for (until, mut forward) in std::mem::take(&mut self.held) {
            let came_back = forward.from == status.id;
            if came_back && (leads || peers.reaches(status.leader)) {
                let entries = forward.entries;
                own.push(Input::Reclaim { entries });
            } else if leads {
                forward.term = status.term;
                own.push(Input::Message(forward));
            } else if peers.reaches(status.leader) && status.leader != forward.from {
                forward.from = status.id;
                forward.to = status.leader;
                forward.term = status.term;
                peers.send(forward);
            } else if now < until {
                self.held.push_back((until, forward));
            }
        }
        own
    }
}

/// The part of a message that can be large.
fn size(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::{ForwardedWrites, MAX_HELD, MAX_HELD_BYTES};
    use berth_replica::{Entry, Message};

    fn forward(bytes: usize) -> Message {
        let data = vec![0; bytes].into();
        let entries = vec![Entry {
            data,
            ..Entry::default()
        }];
        Message {
            entries,
            ..Message::default()
        }
    }

    #[test]
    fn few_are_held_and_few_bytes() {
        let mut forwarded_writes = ForwardedWrites::new(1);
        (0..2 * MAX_HELD).for_each(|_| forwarded_writes.add(forward(1), 0));
        assert_eq!(forwarded_writes.held.len(), MAX_HELD);
        let mut forwarded_writes = ForwardedWrites::new(1);
        (0..20).for_each(|_| forwarded_writes.add(forward(MAX_HELD_BYTES / 8), 0));
        assert_eq!(forwarded_writes.held.len(), 8);
        let mut forwarded_writes = ForwardedWrites::new(1);
        forwarded_writes.add(forward(2 * MAX_HELD_BYTES), 0);
        assert_eq!(forwarded_writes.held.len(), 1, "the only one always fits");
    }
}
