//! Extracts the log position and membership from a snapshot message.

use crate::effect::SnapshotMeta;
use crate::members::Membership;
use raft::eraftpb::{Message, Snapshot};

/// The index that a snapshot message carries; 0 if it carries none.
pub fn snapshot_index(message: &Message) -> u64 {
    let snapshot = message.snapshot.as_ref();
    let meta = snapshot.and_then(|snapshot| snapshot.metadata.as_ref());
    meta.map_or(0, |meta| meta.index)
}

/// A snapshot's metadata, or `None` if its membership is invalid. Older versions send only Raft's `ConfState`.
pub(crate) fn parse_snapshot_meta(snapshot: &Snapshot) -> Option<SnapshotMeta> {
    let meta = snapshot.metadata.as_ref()?;
    let from_conf = Membership::from_conf_state(meta.conf_state.as_ref()?);
    let membership = if snapshot.data.is_empty() {
        from_conf.clone()
    } else {
        Membership::decode(&snapshot.data).ok()?
    };
    let valid = membership.is_valid() && membership.conf_state() == from_conf.conf_state();
    valid.then(|| SnapshotMeta {
        index: meta.index,
        term: meta.term,
        voters: membership.voters.iter().copied().collect(),
        membership,
        level: u16::try_from(meta.level).unwrap_or_default(),
    })
}
