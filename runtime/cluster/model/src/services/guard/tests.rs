//! Tests of the guard, and a store for the tests of other conditional writes.

use std::collections::BTreeMap;

use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::ids::ServiceId;
use berth_wire::transaction::{Condition, Transaction, Write};
use serde::Serialize;

use super::finish;
use crate::schema::{State, TransactionBuilder, to_json};
use crate::services::{FileMount, Revision, Service};

/// A store without a scheduler or agents.
#[derive(Default)]
pub(crate) struct Store {
    pub(crate) state: State,
    indexes: BTreeMap<String, u64>,
}

impl Store {
    fn apply(&mut self, key: &str, value: Option<&str>) {
        let index = self.state.index + 1;
        if value.is_some() {
            self.indexes.insert(key.to_owned(), index);
        } else {
            let count = self.indexes.len();
            let below = format!("{key}/");
            self.indexes
                .retain(|other, _| other != key && !other.starts_with(&below));
            assert!(self.indexes.len() < count, "only existing keys can be deleted");
        }
        self.state.apply(key, value, index);
    }

    pub(crate) fn put(&mut self, name: &str, document: &impl Serialize) {
        self.apply(&format!("{DIRECTORY}/{name}"), Some(&to_json(document)));
    }

    pub(crate) fn delete(&mut self, name: &str) {
        self.apply(&format!("{DIRECTORY}/{name}"), None);
    }

    /// Adds a host with the lease `1`.
    pub(crate) fn add_host(&mut self, name: &str) {
        let host = HostDocument {
            id: name.to_owned(),
            name: name.to_owned(),
            ..HostDocument::default()
        };
        self.put(&format!("hosts/{name}"), &host);
        self.put(&format!("leases/{name}"), &1);
        self.put("membership", &name);
    }

    /// Adds the service `web` with the ID `s`. Its revision `r` has version `v1` of the secret `x`.
    pub(crate) fn add_service(&mut self) -> Service {
        let mut revision = Revision::default();
        revision.spec.files.push(FileMount {
            secret: "x".to_owned(),
            version: "v1".to_owned(),
            ..FileMount::default()
        });
        let mut service = Service {
            name: "web".to_owned(),
            generation: 2,
            ..Service::new(ServiceId::new("s"))
        };
        service.current.revision = "r".to_owned();
        self.put("service-revisions/r", &revision);
        self.put("services/s", &service);
        service
    }

    /// Applies a transaction, and returns whether its conditions on existence and indexes held.
    pub(crate) fn write(&mut self, transaction: &Transaction) -> bool {
        assert!(transaction.conditions.len() + transaction.writes.len() <= 100);
        let holds = |condition: &Condition| {
            let index = self.indexes.get(&condition.key);
            index.is_some() == condition.prev_exist.unwrap_or(true)
                && condition.prev_index.is_none_or(|expected| index == Some(&expected))
        };
        if !transaction.conditions.iter().all(holds) {
            return false;
        }
        for write in &transaction.writes {
            match write {
                Write::Set(set) => self.apply(&set.key, Some(&set.value)),
                Write::Delete(delete) => self.apply(&delete.key, None),
            }
        }
        true
    }
}

#[test]
fn writes_conflict_only_with_each_other() {
    let mut store = Store::default();
    store.put("service-guard", &true);
    let later = finish(&store.state, &mut TransactionBuilder::default());
    store.add_host("a");
    assert!(store.write(&later));
    assert!(!store.write(&later));
}
