//! The loss of most or all hosts: `berth cluster restore-quorum` and `berth recover`.

use berth_cluster_model::recovery::Recovery;
use berth_cluster_model::volumes::backups::Contents;
use berth_cluster_model::volumes::successions::Lineage;
use berth_wire::data::{Standing, is_bind};
use berth_wire::transaction::{DeleteWrite, Write};

use super::users::USERS;
use crate::keyspace::Keyspace;
use crate::services::engine::Engine;
use crate::services::volumes::backups::setting;
use crate::services::world::World;

/// The store records within this time what a host has done.
const RECORD_LAG_MS: u64 = 2_000;

impl World {
    pub(super) fn suffer_disaster(&mut self) {
        let is_off =
            |host: &usize| self.now < self.hosts[*host].down_until && self.hosts[*host].machine.store.is_some();
        match (0..self.hosts.len()).find(is_off) {
            _ if self.keyspace.epoch > 0 => {}
            Some(survivor) => self.restore_quorum(survivor),
            None => self.recover(),
        }
    }

    /// Destroys all machines but one, and returns to the store of an earlier time.
    fn lose_cluster(&mut self, survivor: Option<usize>, time: u64, store: Keyspace) {
        for host in (0..self.hosts.len()).filter(|host| Some(*host) != survivor) {
            self.cut_power(host, u64::MAX);
            let machine = &mut self.hosts[host];
            (machine.engine, machine.machine.is_destroyed) = (Engine::default(), true);
            if machine.machine.standing != Standing::Clone {
                let is_member = survivor.is_some() && store.head.hosts.contains_key(&machine.id);
                machine.machine.standing = if is_member { Standing::Member } else { Standing::Removed };
            }
        }
        self.in_flight.clear();
        let is_settled = store.head.volume_moves.is_empty();
        self.keyspace.restore(store);
        for source in USERS.map(|user| user.source) {
            let (now, state) = (self.now, &self.keyspace.head);
            let mut copies = state.slot_volumes.values().filter_map(|one| one.volumes.get(source));
            let is_recorded = copies.any(|copy| !copy.containers.is_empty());

            // What the cluster has heard of a project's start goes back with its store.
            let owed = self.owed(source);
            if !is_recorded {
                owed.recorded = None;
            }
            if owed.untraced_at.saturating_add(RECORD_LAG_MS) >= time || !is_settled && !is_bind(source) {
                owed.lose_track(now);
            }
        }
    }

    /// The survivor has been off since its store last changed.
    fn restore_quorum(&mut self, survivor: usize) {
        let (time, store) = self.hosts[survivor].machine.store.take().expect("a store");
        self.lose_cluster(Some(survivor), time, store);
        for id in self.keyspace.head.leases.clone().keys() {
            self.write_now(Write::delete(berth_cluster_model::keys::document_key("leases", id)));
        }
        let (setting, snapshots) = (setting(), self.snapshots());
        let lineage = Lineage::new(&self.keyspace.head, &setting, &snapshots, &self.successions());
        while let Some((transaction, note)) = lineage.next_correction(&self.keyspace.head) {
            assert!(self.commit(&transaction));
            self.log("corrections", note.unwrap_or_default().text());
        }
        let machine = &mut self.hosts[survivor];
        (machine.down_until, machine.partitioned_until, machine.machine.booted_at) = (self.now, 0, self.now);
        self.log("restored quorums", format_args!("h{survivor} as of {time}"));
    }

    fn recover(&mut self) {
        let snapshots = self.snapshots();
        let Some(snapshot) = snapshots
            .iter()
            .find(|one| matches!(one.contents, Contents::Cluster { .. }))
        else {
            return;
        };
        let (time, store) = self.repository.stores[&snapshot.id].clone();
        let documents = store.read_values();
        self.lose_cluster(None, time, store);
        let host = self.add_machine("h0");
        let recovery = Recovery {
            snapshot,
            snapshots: &snapshots,
            successions: &self.successions(),
            host: &self.host_document(host, None),
            setting: &setting(),
            is_stopped: false,
        };
        for write in recovery.plan(&documents).0 {
            self.write_now(match write {
                Write::Delete(delete) => Write::Delete(DeleteWrite {
                    recursive: true,
                    ..delete
                }),
                set @ Write::Set(_) => set,
            });
        }
        self.log("recoveries", format_args!("h{host} as of {time}"));
    }
}
