//! Buffers forwarded proposals until they can go to the next leader: those received during or after a
//! leadership change, and those that could not be sent to a lost leader.
//!
//! Without this buffer, Raft would drop these proposals and their clients would time out. No leader has seen
//! them and the transport never duplicates messages, so none is applied twice.
//!
//! A leader whose disk is full also holds back the proposals that its log has no space for, and then refuses them.

use crate::peers::Peers;
use berth_replica::{Entry, Input, Message, MessageType, Millis, Role, Status};
use std::collections::VecDeque;

/// Maximum buffered proposals. Further ones are dropped, and their clients time out.
const MAX_BUFFERED_PROPOSALS: usize = 1_024;
/// Maximum bytes of buffered proposals. A single proposal may exceed it.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// A leadership transfer is abandoned after this long.
const TRANSFER_TIMEOUT_MS: Millis = 2_000;
/// A held proposal is refused this long before its client would time out without knowing the outcome.
const REFUSAL_MARGIN_MS: Millis = 1_000;

/// The type of the message that refuses proposals. Raft never sends it, so a member that knows no refusals drops it.
const REFUSAL_TYPE: MessageType = MessageType::MsgUnreachable;

pub(crate) struct ForwardedWrites {
    buffered: VecDeque<(Millis, Message)>,
    /// The proposals that wait for disk space, oldest first. They are apart, so that they cannot crowd out renewals.
    held: VecDeque<(Millis, Message)>,
    /// How long a forwarded proposal stays buffered. After that, its client has timed out anyway.
    timeout: Millis,
    /// Deadline of the leadership transfer in progress, if any.
    transfer_deadline: Option<Millis>,
}

impl ForwardedWrites {
    /// Creates an empty buffer whose proposals expire after `timeout`, the request timeout for writes.
    pub(crate) fn new(timeout: Millis) -> ForwardedWrites {
        ForwardedWrites {
            buffered: VecDeque::new(),
            held: VecDeque::new(),
            timeout,
            transfer_deadline: None,
        }
    }

    /// Buffers a forwarded proposal.
    pub(crate) fn add(&mut self, forward: Message, now: Millis) {
        let bytes: usize = self.buffered.iter().map(|(_, buffered)| payload_bytes(buffered)).sum();
        let fits = self.buffered.is_empty() || bytes + payload_bytes(&forward) <= MAX_BUFFERED_BYTES;
        if self.buffered.len() < MAX_BUFFERED_PROPOSALS && fits {
            self.buffered.push_back((now + self.timeout, forward));
        } else {
            tracing::debug!(from = forward.from, "a forwarded write was dropped");
        }
    }

    /// Holds back the buffered entries that are not admitted, until [`Self::release_held`] or [`Self::take_refused`].
    pub(crate) fn hold_unless(&mut self, is_admitted: impl Fn(&Entry) -> bool) {
        for (deadline, mut forward) in std::mem::take(&mut self.buffered) {
            let (admitted, others): (Vec<Entry>, Vec<Entry>) =
                std::mem::take(&mut forward.entries).into_iter().partition(&is_admitted);

            for (queue, entries) in [(&mut self.buffered, admitted), (&mut self.held, others)] {
                if !entries.is_empty() {
                    queue.push_back((
                        deadline,
                        Message {
                            entries,
                            ..forward.clone()
                        },
                    ));
                }
            }
        }
    }

    /// Lets the held proposals go to the leader, ahead of those that came later.
    pub(crate) fn release_held(&mut self) {
        while let Some(held) = self.held.pop_back() {
            self.buffered.push_front(held);
        }
    }

    /// Takes the held proposals that must be refused: all if waiting `is_hopeless`, or else those that have waited for
    /// too long, and the oldest beyond the buffer's limits.
    pub(crate) fn take_refused(&mut self, is_hopeless: bool, now: Millis) -> Vec<Message> {
        let mut bytes: usize = self.held.iter().map(|(_, held)| payload_bytes(held)).sum();
        let mut refused = Vec::new();
        while let Some((deadline, oldest)) = self.held.front() {
            let is_over_limit = self.held.len() > MAX_BUFFERED_PROPOSALS || bytes > MAX_BUFFERED_BYTES;
            if !(is_hopeless || is_over_limit || now + REFUSAL_MARGIN_MS >= *deadline) {
                break;
            }
            bytes -= payload_bytes(oldest);
            refused.extend(self.held.pop_front().map(|(_, forward)| forward));
        }
        refused
    }

    /// Records the start of a leadership transfer.
    pub(crate) fn start_transfer(&mut self, now: Millis) {
        self.transfer_deadline = Some(now + TRANSFER_TIMEOUT_MS);
    }

    /// Whether this member is still leader but accepts no writes because of a leadership transfer.
    pub(crate) fn is_transferring(&self, status: &Status, now: Millis) -> bool {
        status.role == Role::Leader && self.transfer_deadline.is_some_and(|deadline| now < deadline)
    }

    /// Forwards buffered proposals to the leader if possible, and returns those for the local replica. A leader
    /// takes no more once it has `max_bytes` of them.
    pub(crate) fn route(&mut self, status: &Status, peers: &Peers, max_bytes: usize, now: Millis) -> Vec<Input> {
        if status.role != Role::Leader || self.transfer_deadline.is_some_and(|deadline| now >= deadline) {
            self.transfer_deadline = None;
        }
        if self.buffered.is_empty() || self.transfer_deadline.is_some() {
            return Vec::new();
        }

        let mut local_inputs = Vec::new();
        let mut bytes = 0;
        let leads = status.role == Role::Leader;
        for (deadline, mut forward) in std::mem::take(&mut self.buffered) {
            if leads && bytes >= max_bytes {
                if now < deadline {
                    self.buffered.push_back((deadline, forward));
                }
                continue;
            }
            bytes += payload_bytes(&forward);

            let is_local = forward.from == status.id;
            if is_local && (leads || peers.is_reachable(status.leader)) {
                let entries = forward.entries;
                local_inputs.push(Input::Repropose { entries });
            } else if leads {
                forward.term = status.term;
                local_inputs.push(Input::Message(forward));
            } else if peers.is_reachable(status.leader) && status.leader != forward.from {
                forward.from = status.id;
                forward.to = status.leader;
                forward.term = status.term;
                peers.send(forward);
            } else if now < deadline {
                self.buffered.push_back((deadline, forward));
            }
        }
        local_inputs
    }
}

/// The message with which the leader refuses `forward`. It names the proposals, without their data.
pub(crate) fn refusal_of(forward: &Message, leader: &Status) -> Message {
    let without_data = |entry: &Entry| Entry {
        context: entry.context.clone(),
        ..Entry::default()
    };
    let mut refusal = Message {
        from: leader.id,
        to: forward.from,
        term: leader.term,
        entries: forward.entries.iter().map(without_data).collect(),
        ..Message::default()
    };
    refusal.set_msg_type(REFUSAL_TYPE);
    refusal
}

/// Whether a peer's message comes from [`refusal_of`].
pub(crate) fn is_refusal(message: &Message) -> bool {
    message.get_msg_type() == REFUSAL_TYPE
}

/// The total size of a message's entry payloads.
fn payload_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::{ForwardedWrites, MAX_BUFFERED_BYTES, MAX_BUFFERED_PROPOSALS};
    use berth_replica::{Entry, Message};

    fn forwarded_proposal(bytes: usize) -> Message {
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

    fn sizes<'a>(messages: impl IntoIterator<Item = &'a Message>) -> Vec<usize> {
        let entries = messages.into_iter().flat_map(|message| &message.entries);
        entries.map(|entry| entry.data.len()).collect()
    }

    #[test]
    fn writes_without_space_wait_apart_from_renewals_until_they_are_released_or_refused() {
        const RENEWAL: usize = 1;
        const WRITE: usize = 2;
        for (case, is_hopeless, now, refused, routed) in [
            ("space comes in time", false, 5_999, &[][..], &[WRITE, RENEWAL][..]),
            ("space comes too late", false, 6_000, &[WRITE], &[RENEWAL]),
            ("no space will come", true, 0, &[WRITE], &[RENEWAL]),
        ] {
            let mut both = forwarded_proposal(RENEWAL);
            both.entries.extend(forwarded_proposal(WRITE).entries);
            let mut writes = ForwardedWrites::new(7_000);
            writes.add(both, 0);
            let buffered = |writes: &ForwardedWrites| sizes(writes.buffered.iter().map(|(_, message)| message));

            writes.hold_unless(|entry| entry.data.len() == RENEWAL);
            assert_eq!(buffered(&writes), [RENEWAL], "{case}");
            assert_eq!(sizes(&writes.take_refused(is_hopeless, now)), refused, "{case}");

            writes.release_held();
            assert_eq!(buffered(&writes), routed, "{case}");
        }
    }

    #[test]
    fn held_writes_beyond_the_limit_are_refused() {
        let mut writes = ForwardedWrites::new(7_000);
        let mut refused = 0;
        for _ in 0..MAX_BUFFERED_PROPOSALS + 5 {
            writes.add(forwarded_proposal(1), 0);
            writes.hold_unless(|_| false);
            refused += writes.take_refused(false, 0).len();
        }
        assert_eq!((writes.held.len(), refused), (MAX_BUFFERED_PROPOSALS, 5));
    }

    #[test]
    fn buffer_is_limited_by_count_and_bytes() {
        let mut forwarded_writes = ForwardedWrites::new(1);
        (0..2 * MAX_BUFFERED_PROPOSALS).for_each(|_| forwarded_writes.add(forwarded_proposal(1), 0));
        assert_eq!(forwarded_writes.buffered.len(), MAX_BUFFERED_PROPOSALS);
        let mut forwarded_writes = ForwardedWrites::new(1);
        (0..20).for_each(|_| forwarded_writes.add(forwarded_proposal(MAX_BUFFERED_BYTES / 8), 0));
        assert_eq!(forwarded_writes.buffered.len(), 8);
        let mut forwarded_writes = ForwardedWrites::new(1);
        forwarded_writes.add(forwarded_proposal(2 * MAX_BUFFERED_BYTES), 0);
        assert_eq!(forwarded_writes.buffered.len(), 1, "a single proposal always fits");
    }
}
