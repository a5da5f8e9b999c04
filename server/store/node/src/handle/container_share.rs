//! How much of the store containers may fill: half with current keys, and 13/16 with history. Before that the
//! history is compacted, so steady writes to the same keys never fail.

use super::{AdmissionError, Handle};
use berth_etcd3::kv::{Operation, prefix_end};
use berth_mvcc::Span;
use berth_store::{Key, Kind, V3Command, V3Write, View};
use std::sync::atomic::Ordering;

/// Up to 7/8, a project with few keys may still make writes of this size. So its locks and elections survive
/// another project that fills the store.
const MAX_SMALL_WRITE_BYTES: usize = 8 << 10;
const MAX_FEW_V2_KEYS: usize = 256;
/// A longer lease is not a small write, since an app that leaks them would fill the reserve.
const MAX_SHORT_TTL_SECONDS: i64 = 600;

impl Handle {
    pub(super) fn check_container_share(&self, view: &View, kind: &Kind) -> Result<(), AdmissionError> {
        let v3 = &self.shared.v3;
        let memory = (
            view.memory_bytes() + kind.memory_bytes() as u64,
            self.shared.budget.shares.keys,
        );
        let quota = matches!(kind, Kind::V3(_)).then(|| (view.v3().bytes(), v3.quota()));
        for (used, limit) in [memory].into_iter().chain(quota) {
            let is_over = used.saturating_sub(view.v3().history_bytes()) > limit / 2 && !is_small(view, kind);
            if !is_over && used > limit / 4 * 3 {
                v3.containers_need_space.store(true, Ordering::Relaxed);
            }
            let is_reserved = used > limit / 16 * 13 && !is_small(view, kind);
            if is_over || is_reserved || used > limit / 8 * 7 {
                let minute = self.clock.now() / 60_000 + 1;
                if v3.half_full_warning_minute.swap(minute, Ordering::Relaxed) != minute {
                    tracing::warn!(
                        used,
                        limit,
                        "writes of containers fail: they may fill only half of the store"
                    );
                }
                return Err(AdmissionError::HalfFull);
            }
        }
        Ok(())
    }
}

fn is_small(view: &View, kind: &Kind) -> bool {
    let has_few_v2_keys = |key: &Key| {
        Key::parse(project_of(key.as_bytes()))
            .is_ok_and(|key| !matches!(view.get_limited(&key, true, MAX_FEW_V2_KEYS), Ok(None)))
    };
    if let Kind::V3(V3Command {
        write: write @ (V3Write::Txn(txn) | V3Write::LimitedTxn { txn, .. }),
        ..
    }) = kind
    {
        let has_few_keys = |prefix: &[u8]| view.v3().has_few_keys(Span::new(prefix, &prefix_end(prefix)));
        return write.encoded_txn_bytes() <= MAX_SMALL_WRITE_BYTES
            && !txn.any_operation(
                &mut |operation| matches!(operation, Operation::Put(put) if !has_few_keys(project_of(&put.key))),
            );
    }
    if let Kind::V3(V3Command {
        write: V3Write::Grant { ttl, .. },
        ..
    }) = kind
    {
        return *ttl <= MAX_SHORT_TTL_SECONDS;
    }
    kind.memory_bytes() <= MAX_SMALL_WRITE_BYTES && kind.key().map_or(matches!(kind, Kind::V3(_)), has_few_v2_keys)
}

/// A key's project, such as `/projects/shop/`. For a key that a label allows, its first directory.
fn project_of(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    let is_default = key.starts_with(b"/projects/") || key.starts_with(b"/containers/");
    slashes
        .take(if is_default { 3 } else { 2 })
        .last()
        .map_or(key, |(at, _)| &key[..=at])
}
