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

    /// The key with the earliest deadline (ties in key order), if that is strictly before `now`. Equality is
    /// not enough: times are truncated to milliseconds, so the full TTL may not have elapsed.
    pub(crate) fn first_expired_key(&self, now: u64) -> Option<Key> {
        let (deadline, key) = self.0.get_min()?;
        (*deadline < now).then(|| key.clone())
    }
}
