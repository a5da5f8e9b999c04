//! Builds the state of a leader's snapshot (`docs/adr/0026-one-memory-budget.md`).
//!
//! This runs on the event loop's thread, which allocated the old state: glibc reuses freed memory only within the
//! arena that it came from.

use super::{Effects, exit_with_error};
use crate::peers::ReceivedSnapshot;
use berth_replica::{Effect, Millis, Replica};
use std::sync::Arc;

/// A state up to this part of the keys' share fits beside any other, so it serves reads until the new one is built.
const SMALL_STATE_PART: u64 = 5;

impl Effects {
    /// Replaces the state if the flush that returned `effects` has accepted a snapshot, and returns whether it has.
    pub(crate) fn load_accepted_snapshot(
        &mut self,
        replica: &mut Replica,
        effects: &mut Vec<Effect>,
        now: Millis,
    ) -> bool {
        let offered = std::mem::take(&mut self.received_snapshots);
        let accepted = replica.accepted_snapshot();
        let Some(snapshot) = offered.into_iter().find(|snapshot| Some(snapshot.index) == accepted) else {
            return false;
        };

        let shared = Arc::clone(&self.shared);
        if replica.view().memory_bytes() <= shared.budget.shares.keys / SMALL_STATE_PART {
            self.replace_state(snapshot, replica, effects, now);
            return true;
        }

        tracing::info!("reads wait until the leader's snapshot is loaded, since two states may not fit in memory");
        self.release_saved_state();
        shared.budget.close_pinning_readers();
        // The watches come first: a reader may hold their lock while it asks for the published state.
        shared.v3.replace_watched_keyspace(|| {
            self.watched_keyspace = Arc::default();
            shared.published.withdraw();
            self.replace_state(snapshot, replica, effects, now);
            Arc::clone(replica.store().v3())
        });
        self.watched_keyspace = Arc::clone(replica.store().v3());
        true
    }

    fn replace_state(
        &mut self,
        snapshot: ReceivedSnapshot,
        replica: &mut Replica,
        effects: &mut Vec<Effect>,
        now: Millis,
    ) {
        // The disk still has the old state, so a restart resumes from there.
        if let Err(error) = replica.load_accepted_snapshot(effects, || snapshot.restore()) {
            exit_with_error("cannot load the leader's snapshot", &error);
        }
        self.published = None;
        self.publish(replica, now);
    }

    /// Waits for this member's own snapshot, which holds the old state.
    fn release_saved_state(&mut self) {
        let Some(released) = self.saved_state_released.take() else {
            return;
        };
        self.disk.snapshots().set_throttle_disabled(true);
        // Nothing is ever sent, so this ends with the sender.
        let _disconnected = released.recv();
    }
}
