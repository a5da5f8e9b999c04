//! The entries for processes that the kernel has killed for memory on this host.

use std::sync::Weak;

use berth_cluster_model::MemoryKill;
use berth_wire::history::{Entry, EntryKind};
use berth_wire::problems::{Severity, Subject, SubjectKind};

use super::new_entry;
use crate::cluster::Cluster;

/// The kills of one service or container within such a period share an entry.
const PERIOD_SECONDS: i64 = 60;

pub(super) async fn run(cluster: &Weak<Cluster>) {
    let Some(engine) = cluster.upgrade().and_then(|cluster| cluster.engine_slot.get()) else {
        return;
    };
    let mut kills = engine.memory_kills();
    drop(engine);

    // The kills from before a restart get the IDs that they had.
    let mut known: Vec<Entry> = Vec::new();
    while let Some(cluster) = cluster.upgrade() {
        let host = cluster.own_name();
        let entries = Vec::from_iter(kills.borrow_and_update().iter().map(|kill| entry_of(kill, &host)));
        for entry in &entries {
            if known.iter().all(|old| old.id != entry.id) {
                cluster.record_history(entry.clone());
            }
        }
        known = entries;

        drop(cluster);
        if kills.changed().await.is_err() {
            return;
        }
    }
}

fn entry_of(kill: &MemoryKill, host: &str) -> Entry {
    let mut subject = match &kill.service {
        Some(service) => Subject::new(SubjectKind::Service, service),
        None => Subject {
            id: Some(kill.container.clone()),
            ..Subject::new(SubjectKind::Container, &kill.name)
        },
    };
    subject.stack.clone_from(&kill.stack);

    let id = format!("memory/{host}/{}/{}", subject.name, kill.time / PERIOD_SECONDS);
    let limit = kill.limit.map(|bytes| format!("; its limit is {} MiB", bytes >> 20));
    let text = format!(
        "a process was killed for memory on host {host}{}",
        limit.unwrap_or_default()
    );
    Entry {
        severity: Some(Severity::Warning),
        ..new_entry(id, kill.time, EntryKind::OutOfMemory, subject, text)
    }
}
