//! Wraps the real key-value store and keeps a snapshot of the cluster state after each event. Simulated hosts
//! share these snapshots as their cached state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use berth_cluster_model::State;
use berth_store::{Command, Condition, Key, Kind, MAX_HISTORY_EVENTS, NodeView, Precondition, Put, Store};
use berth_wire::cluster::DIRECTORY;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::transaction::{Transaction, Write};

/// Key prefix of simulated service registrations. `/services/ID/HOST` holds the generation number of the
/// container's assignment to that host.
pub(crate) const SERVICES_PREFIX: &str = "/services/";

#[derive(Debug, Clone, Default)]
pub(crate) struct Keyspace {
    store: Store,
    /// The store's clock for TTL expiry, in milliseconds. It advances only while there is a quorum.
    pub(crate) time: u64,
    pub(crate) head: Rc<State>,
    /// Recent snapshots of the cluster state, oldest first; the last one is the current state.
    versions: VecDeque<Rc<State>>,
    /// Total number of cluster state snapshots so far, which is also the position of the newest.
    pub(crate) position: usize,
    /// How many backups were restored.
    pub(crate) epoch: u64,
    /// The current service registrations. Maps container ID, then host, to the placement generation under
    /// which that host registered the container.
    pub(crate) registered: BTreeMap<ContainerId, BTreeMap<HostId, u64>>,
    /// The IDs of the containers that each host has registered for service discovery.
    pub(crate) registered_by: BTreeMap<HostId, BTreeSet<ContainerId>>,
}

fn parse_key(text: &str) -> Key {
    Key::parse(text).expect("a key")
}

fn as_utf8(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

fn build_compare_condition(value: Option<&String>, index: Option<u64>) -> Condition {
    Condition {
        prev_value: value.map(|value| value.as_bytes().into()),
        prev_index: index.unwrap_or(0),
    }
}

/// Converts a transaction to a store command, as the HTTP API does.
pub(crate) fn transaction_command(transaction: &Transaction) -> Kind {
    let conditions = transaction.conditions.iter().map(|entry| Precondition {
        key: parse_key(&entry.key),
        exists: entry.prev_exist,
        condition: build_compare_condition(entry.prev_value.as_ref(), entry.prev_index),
    });
    let writes = transaction.writes.iter().map(|write| match write {
        Write::Set(set) => Kind::Set(Put {
            ttl: set.ttl,
            refresh: set.refresh,
            lease: set.lease.as_deref().map(parse_key),
            ..Put::file(parse_key(&set.key), set.value.as_bytes())
        }),
        Write::Delete(delete) => Kind::Delete {
            key: parse_key(&delete.key),
            dir: delete.dir,
            recursive: delete.recursive,
        },
    });
    Kind::Transaction(berth_store::Transaction {
        conditions: conditions.collect(),
        writes: writes.collect(),
    })
}

/// Builds the store command that resets the TTL of the key `lease`, provided that it still holds `value`.
pub(crate) fn lease_renewal_command(lease: &str, value: &String, seconds: u64) -> Kind {
    let put = Put {
        ttl: Some(seconds),
        refresh: true,
        ..Put::file(parse_key(lease), &[][..])
    };
    Kind::CompareAndSwap(put, build_compare_condition(Some(value), None))
}

fn apply_listing(node: &NodeView, state: &mut State) {
    if let Some(value) = &node.value {
        state.apply(as_utf8(node.key.as_bytes()), Some(as_utf8(value)), node.modified);
    }
    for child in &node.nodes {
        apply_listing(child, state);
    }
}

impl Keyspace {
    pub(crate) fn index(&self) -> u64 {
        self.store.index()
    }

    pub(crate) fn has_expired_keys(&self) -> bool {
        self.store.next_deadline().is_some_and(|due| due < self.time)
    }

    /// Applies a command to the store. Returns the changed keys, or `None` if the store rejects it.
    pub(crate) fn apply(&mut self, kind: Kind) -> Option<Vec<String>> {
        let cluster_ms = self.time;
        let applied = self.store.apply(&Command { cluster_ms, kind }).ok()?;
        let mut changed = Vec::new();
        for event in applied.events.iter().filter(|event| !event.refresh) {
            let (key, value) = (
                as_utf8(event.node.key.as_bytes()),
                event.node.value.as_deref().map(as_utf8),
            );
            if let Some((id, host)) = key.strip_prefix(SERVICES_PREFIX).and_then(|rest| rest.split_once('/')) {
                self.update_registration(&ContainerId::new(id), &HostId::new(host), value);
            } else if key.starts_with(DIRECTORY) {
                let mut state = State::clone(&self.head);
                state.apply(key, value, event.index);
                self.push_snapshot(state);
            }
            changed.push(key.to_owned());
        }
        Some(changed)
    }

    fn update_registration(&mut self, id: &ContainerId, host: &HostId, generation: Option<&str>) {
        let instances = self.registered.entry(id.clone()).or_default();
        let ids = self.registered_by.entry(host.clone()).or_default();
        if let Some(generation) = generation {
            instances.insert(host.clone(), generation.parse().expect("a generation"));
            ids.insert(id.clone());
        } else {
            instances.remove(host);
            ids.remove(id);
        }
    }

    fn push_snapshot(&mut self, state: State) {
        self.head = Rc::new(state);
        self.versions.push_back(Rc::clone(&self.head));
        self.position += 1;
        if self.versions.len() > MAX_HISTORY_EVENTS {
            self.versions.pop_front();
        }
    }

    /// The cluster state at `position` in the store's history; `None` if that snapshot has been discarded.
    pub(crate) fn state_at(&self, position: usize) -> Option<&Rc<State>> {
        let back = self.position.checked_sub(position)?;
        self.versions.get(self.versions.len().checked_sub(back + 1)?)
    }

    /// Builds the cluster state from a recursive read of the cluster's store directory.
    pub(crate) fn read_full_state(&self) -> State {
        let mut state = State::default();
        if let Ok(directory) = self.store.view().get(&parse_key(DIRECTORY), true) {
            apply_listing(&directory, &mut state);
        }
        state
    }

    /// The values of all keys in the cluster's store directory.
    pub(crate) fn read_values(&self) -> BTreeMap<String, String> {
        let mut nodes = Vec::from_iter(self.store.view().get(&parse_key(DIRECTORY), true).ok());
        let mut values = BTreeMap::new();
        while let Some(mut node) = nodes.pop() {
            if let Some(value) = &node.value {
                values.insert(as_utf8(node.key.as_bytes()).to_owned(), as_utf8(value).to_owned());
            }
            nodes.append(&mut node.nodes);
        }
        values
    }

    /// Restores the store from a backup, rolling back its indexes too. Only the cluster state's `version`
    /// keeps increasing, as it does when a real host reloads the state.
    pub(crate) fn restore(&mut self, backup: Self) {
        let mut state = State::clone(&backup.head);
        state.version = self.head.version + 1;
        *self = Self {
            versions: VecDeque::new(),
            position: self.position + 1,
            epoch: self.epoch + 1,
            ..backup
        };
        self.push_snapshot(state);
    }
}
