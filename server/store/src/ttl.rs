//! An index of the nodes that have a deadline, earliest first.

use crate::key::Key;
use imbl::OrdSet;

#[derive(Clone, Default)]
pub(crate) struct Deadlines(OrdSet<(u64, Key)>);

impl Deadlines {
    pub(crate) fn add(&mut self, deadline: Option<u64>, key: &Key) {
        if let Some(deadline) = deadline {
            self.0.insert((deadline, key.clone()));
        }
    }

    pub(crate) fn cancel(&mut self, deadline: Option<u64>, key: &Key) {
        if let Some(deadline) = deadline {
            self.0.remove(&(deadline, key.clone()));
        }
    }

    pub(crate) fn earliest(&self) -> Option<u64> {
        self.0.get_min().map(|(deadline, _)| *deadline)
    }

    /// The first key whose deadline is strictly before `now`, with ties in key order. Both the TTL's start
    /// and `now` are truncated to milliseconds, so a key may not have expired yet when `now` equals its
    /// deadline.
    pub(crate) fn first_expired_key(&self, now: u64) -> Option<Key> {
        let (deadline, key) = self.0.get_min()?;
        (*deadline < now).then(|| key.clone())
    }
}
