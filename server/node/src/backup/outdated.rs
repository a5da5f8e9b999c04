//! What a backup says about hosts and their containers is out of date when it is restored.

use berth_store::{Command, Key, Kind, Put, Store, Value};
use berth_wire::cluster::DIRECTORY;

/// The keys on which the registrations of containers hang.
const ENGINE_LEASES: &str = "/_berth/leases";

/// Ends the leases of engines and hosts, and marks each host as restored.
///
/// An engine then registers its containers again; it would otherwise renew the keys of those that were removed after the backup.
/// The scheduler leaves the containers of a marked host alone until that host has a new lease, corrects their records and deletes its mark.
pub(super) fn invalidate(store: &mut Store) {
    for leases in [ENGINE_LEASES, &format!("{DIRECTORY}/leases")] {
        if let Ok(key) = Key::parse(leases) {
            let (dir, recursive) = (true, true);
            apply(store, Kind::Delete { key, dir, recursive });
        }
    }
    let hosts = Key::parse(format!("{DIRECTORY}/hosts")).ok();
    let hosts = hosts.and_then(|hosts| store.view().get(&hosts, false).ok());
    for host in hosts.into_iter().flat_map(|hosts| hosts.nodes) {
        if let Ok(key) = Key::parse([DIRECTORY.as_bytes(), b"/restored/", host.key.name()].concat()) {
            let mark = Put {
                key,
                value: Value::default(),
                dir: false,
                ttl: None,
                refresh: false,
                lease: None,
            };
            apply(store, Kind::Set(mark));
        }
    }
}

/// Deleting a key that the backup lacks fails, and changes nothing.
fn apply(store: &mut Store, kind: Kind) {
    let cluster_ms = store.cluster_ms();
    drop(store.apply(&Command { cluster_ms, kind }));
}
