//! Log entry encoding: a command, plus an origin that lets the proposing member match the entry to its request.

use crate::error::CodecError;
use berth_store::Command;
use prost::bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

pub(crate) const PROPOSAL_ID_BYTES: usize = 16;

/// Unused capacity that is not worth returning to the allocator.
const MAX_SPARE_BYTES: usize = 64;

/// Identifies the request behind a log entry: an ID unique to each start of the proposing member
/// (`incarnation`), and a sequence number within that run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProposalId {
    pub(crate) incarnation: u64,
    pub(crate) sequence: u64,
}

impl ProposalId {
    pub(crate) fn encode(self) -> Vec<u8> {
        self.to_bytes().to_vec()
    }

    fn to_bytes(self) -> [u8; PROPOSAL_ID_BYTES] {
        (u128::from(self.incarnation) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<ProposalId, CodecError> {
        let whole: [u8; PROPOSAL_ID_BYTES] = bytes
            .try_into()
            .map_err(|_| CodecError::Origin { bytes: bytes.len() })?;
        let [incarnation, sequence] = [&whole[..8], &whole[8..]].map(read_big_endian_u64);
        Ok(ProposalId { incarnation, sequence })
    }
}

fn read_big_endian_u64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Encodes an entry to propose. Raft assigns its term and index.
pub(crate) fn encode(origin: ProposalId, command: &Command) -> Entry {
    // The command and its request ID (`origin`) share one allocation, to save memory while the log retains the entry.
    let mut data = command.encode();
    data.reserve_exact(PROPOSAL_ID_BYTES);
    data.extend_from_slice(&origin.to_bytes());
    if data.capacity() - data.len() > MAX_SPARE_BYTES {
        data.shrink_to_fit();
    }
    let mut data = Bytes::from(data);
    Entry {
        context: data.split_off(data.len() - PROPOSAL_ID_BYTES),
        data,
        ..Entry::default()
    }
}

/// Decodes an entry created by [`encode`].
pub(crate) fn decode(entry: &Entry) -> Result<(ProposalId, Command), CodecError> {
    let origin = ProposalId::decode(&entry.context)?;
    let command = Command::decode_shared(&entry.data).map_err(CodecError::Command)?;
    Ok((origin, command))
}

/// Whether this is the empty entry that a leader appends at the start of its term.
pub(crate) fn is_term_start(entry: &Entry) -> bool {
    is_normal(entry) && entry.data.is_empty()
}

/// Whether this is a normal entry, not a membership change.
pub(crate) fn is_normal(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryNormal as i32
}
