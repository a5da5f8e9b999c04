//! Invalidates a backup's records of hosts and containers, which are stale by the time it is restored.

use std::collections::BTreeMap;

use berth_store::{Command, Key, Kind, NodeView, Put, Store};
use berth_wire::cluster::DIRECTORY;
use berth_wire::transaction::Write;

use super::restore::RestoreOptions;

/// The v2 directory of the leases that keep containers' service discovery registrations alive.
pub(crate) const SERVICE_LEASES_DIR: &str = "/_berth/leases";

/// Deletes the container engines' service discovery leases from the restored store, and applies
/// [`RestoreOptions::cluster_writes`].
///
/// Losing its lease makes each container engine register its current containers again. Otherwise it would
/// keep alive the registrations of containers that were removed after the backup.
pub(super) fn invalidate_stale_records(store: &mut Store, options: &RestoreOptions) {
    let mut writes = (options.cluster_writes)(&cluster_records(store));
    writes.push(Write::delete(SERVICE_LEASES_DIR.to_owned()));
    apply_writes(store, &writes);
}

pub(super) fn cluster_records(store: &Store) -> BTreeMap<String, String> {
    let mut keys = BTreeMap::new();
    if let Ok(directory) = Key::parse(DIRECTORY)
        && let Ok(directory) = store.view().get(&directory, true)
    {
        collect_key_values(&directory, &mut keys);
    }
    keys
}

pub(super) fn apply_writes(store: &mut Store, writes: &[Write]) {
    for kind in writes.iter().filter_map(to_store_command) {
        let cluster_ms = store.cluster_ms();
        // Ignore errors: deleting a key that is not in the backup fails harmlessly.
        drop(store.apply(&Command { cluster_ms, kind }));
    }
}

fn collect_key_values(node: &NodeView, keys: &mut BTreeMap<String, String>) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if let Some(value) = &node.value {
        keys.insert(text(node.key.as_bytes()), text(value));
    }
    node.nodes.iter().for_each(|child| collect_key_values(child, keys));
}

fn to_store_command(write: &Write) -> Option<Kind> {
    Some(match write {
        Write::Set(set) => Kind::Set(Put::file(Key::parse(&set.key).ok()?, set.value.as_bytes())),
        Write::Delete(delete) => Kind::Delete {
            key: Key::parse(&delete.key).ok()?,
            dir: true,
            recursive: true,
        },
    })
}
