//! Positions in the v2 history. A restored store may reach an index again with other data, but not with the same hash.

use crate::apply::Store;

/// A store index, with the hash of all events up to it. It is the same on every member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The store index.
    pub index: u64,
    /// The running hash of the events.
    pub hash: u64,
}

impl Store {
    /// The position of the most recent change.
    pub fn position(&self) -> Position {
        Position {
            index: self.index,
            hash: self.history.hash(),
        }
    }

    /// The hash of the position at `index`; `None` unless the history has every event since.
    pub fn hash_at(&self, index: u64) -> Option<u64> {
        self.history.hash_at(index)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Command, Key, Kind, MAX_HISTORY_EVENTS, Put, Store};

    fn set(store: &mut Store, key: &str) {
        let put = Put::file(Key::parse(key).unwrap(), "v".as_bytes());
        store.apply(&Command::from(Kind::Set(put))).unwrap();
    }

    #[test]
    fn position_is_known_for_as_long_as_the_history_and_only_to_its_own_store() {
        let mut store = Store::new();
        set(&mut store, "/a");
        let mut restored = store.clone();
        set(&mut store, "/b");
        let position = store.position();
        assert_eq!(restored.hash_at(position.index), None);
        set(&mut restored, "/c");
        assert_ne!(restored.hash_at(position.index), Some(position.hash));
        for _ in 0..=MAX_HISTORY_EVENTS {
            assert_eq!(store.hash_at(position.index), Some(position.hash));
            set(&mut store, "/d");
        }
        assert_eq!(store.hash_at(position.index), None);
    }
}
