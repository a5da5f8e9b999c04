//! Finds the largest packet that reaches one peer, without relying on ICMP errors.
//!
//! Each round tries several sizes, and always the target and the smallest unconfirmed size. So a lost packet delays the
//! search but does not mislead it.

use std::collections::BTreeSet;

/// The datagram size that every IPv4 host accepts. The MTU never falls below it.
pub(super) const MIN_MTU: u32 = 576;
/// The parts into which a round divides the open interval. Three rounds cover all sizes.
const PARTS: u32 = 10;
/// The search ends after this many rounds in a row in which only the small ping returns.
const MAX_IDLE_ROUNDS: u32 = 3;
/// A search is abandoned after this many rounds in which the small ping does not return either.
const MAX_SILENT_ROUNDS: u32 = 4;

#[derive(Debug)]
pub(super) struct MtuSearch {
    target: u32,
    /// The largest size known to pass.
    passed: u32,
    /// The sizes of the current round.
    sent: BTreeSet<u32>,
    has_progress: bool,
    idle_rounds: u32,
    silent_rounds: u32,
}

impl MtuSearch {
    pub(super) fn new(passed: u32, target: u32) -> Self {
        Self {
            target,
            passed,
            sent: BTreeSet::new(),
            has_progress: false,
            idle_rounds: 0,
            silent_rounds: 0,
        }
    }

    /// Returns the sizes to try, up to `limit`. The first round tries only the target, which usually passes.
    pub(super) fn start_round(&mut self, limit: u32) -> impl Iterator<Item = u32> {
        self.target = self.target.min(limit);
        let low = self.passed + 1;
        let target = self.target;
        let failed = self.sent.range(low..).next().copied();
        let between = failed
            .into_iter()
            .flat_map(|high| (0..PARTS).map(move |part| low + (high - low) * part / PARTS));
        self.sent = between
            .chain(failed)
            .filter(|size| *size < target)
            .chain([target])
            .collect();
        self.sent.iter().copied()
    }

    pub(super) fn on_reply(&mut self, size: u32) {
        if size > self.passed && self.sent.contains(&size) {
            self.passed = size;
            self.has_progress = true;
        }
    }

    /// Ends the current round, if any. `has_reply` says whether its small ping, which was sent last, has returned.
    pub(super) fn end_round(&mut self, has_reply: bool) {
        if std::mem::take(&mut self.has_progress) || self.sent.is_empty() {
            self.idle_rounds = 0;
        } else if has_reply {
            self.idle_rounds += 1;
        } else {
            self.silent_rounds += 1;
            // Silence says nothing about the target, and more sizes would add to the load of a slow peer.
            if self.sent.len() == 1 {
                self.sent.clear();
            }
        }
    }

    /// The path's MTU, up to the target, once it is known.
    pub(super) fn result(&self) -> Option<u32> {
        (self.passed >= self.target || self.idle_rounds >= MAX_IDLE_ROUNDS).then_some(self.passed)
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.silent_rounds >= MAX_SILENT_ROUNDS
    }
}
