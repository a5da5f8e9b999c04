//! Invariants 16 to 19, which compare restores and retention with what the disks really had.

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::State;
use berth_cluster_model::report::backups::backup_report;
use berth_cluster_model::services::constraints::task_volumes;
use berth_cluster_model::volumes::VolumeMove;
use berth_cluster_model::volumes::backups::{CLUSTER, Snapshot};
use berth_cluster_model::volumes::restores::{RestorePhase, VolumeRestore};
use berth_wire::backups::report::RowState;
use berth_wire::ids::{ContainerId, CopyId, HostId};

use super::disk::{Volume, copy_field};
use crate::invariants::{CheckResult, check_invariant};
use crate::services::RECOVERY_END_MS;
use crate::services::world::World;
use crate::world::host_index;

#[derive(Debug, Default)]
pub(in crate::services) struct RestoreHistory {
    /// The restores for which the operator has chosen no snapshot.
    pub(super) by_default: BTreeSet<String>,
    /// The copies that the disks of a restore's hosts had at its commit, each with that restore. `None` stands for the
    /// volumes without an ID.
    superseded: BTreeMap<Option<CopyId>, String>,
    /// The restores that have failed after their commit, and so supersede nothing.
    revoked: BTreeSet<String>,
    /// The copies that a restore has turned into old copies.
    pub(super) set_aside: BTreeSet<Option<CopyId>>,
    /// The names of the volumes of which the store has recorded a snapshot.
    saved: BTreeSet<String>,
}

impl RestoreHistory {
    fn is_superseded(&self, copy: Option<CopyId>) -> bool {
        self.superseded.get(&copy).is_some_and(|id| !self.revoked.contains(id))
    }

    pub(super) fn check_start(&self, id: &ContainerId, name: &str, volume: &Volume) -> CheckResult {
        check_invariant(volume.dataset.is_some() || !self.saved.contains(name), 17, || {
            format!("{id} starts on an empty volume {name}, which has a snapshot")
        })
    }
}

/// Both lists are sorted, newest first.
pub(super) fn check_retention(before: &[Snapshot], after: &[Snapshot], cluster: &str) -> CheckResult {
    let mut seen = BTreeSet::new();
    before.iter().try_for_each(|one| {
        let must_stay = one.cluster != cluster
            || one
                .volumes()
                .iter()
                .filter(|volume| seen.insert(volume.copy.clone()))
                .count()
                > 0;
        check_invariant(!must_stay || after.contains(one), 18, || {
            format!("retention has removed {one:?}")
        })
    })
}

impl World {
    /// Checks and counts what a write has done to the restores.
    pub(in crate::services) fn check_restores(&mut self, before: &State, after: &State) {
        let saved = after
            .backups
            .records
            .values()
            .filter(|one| one.index > before.index && one.last.is_some());
        self.history.restores.saved.extend(saved.map(|one| one.volume.clone()));
        for (id, old) in &before.restores.unfinished {
            let new = &after.restores.all[id];
            self.record(check_invariant(old.phase <= new.phase, 4, || {
                format!("{old:?} became {new:?}")
            }));
            match new.phase {
                _ if old.phase == new.phase => {}
                RestorePhase::Downloading | RestorePhase::Downloaded | RestorePhase::Followed => {}
                RestorePhase::Committed => self.note_commit(new),
                RestorePhase::Arrived => {
                    if let Some(moving) = VolumeMove::of_restore(new) {
                        self.note_new_home(after, &moving);
                    }
                }
                RestorePhase::Done if new.is_source_lost => self.log("lost volumes restored", id),
                RestorePhase::Done if new.changes_host() => self.log("restores on another host", id),
                RestorePhase::Done => self.log("restores in place", id),
                RestorePhase::Failed if old.is_committed() => {
                    self.history.restores.revoked.insert(id.clone());
                    self.record(check_invariant(
                        !after.hosts.keys().any(|host| new.is_to(host)),
                        16,
                        || format!("a committed restore has failed: {new:?}"),
                    ));
                }
                RestorePhase::Failed => self.log("restores failed", &new.error),
            }
        }
    }

    fn note_commit(&mut self, restore: &VolumeRestore) {
        for (name, volume) in &restore.volumes {
            let history = &mut self.history.restores;
            let is_stale = history.by_default.contains(&restore.id) && history.is_superseded(volume.saved_copy.clone());
            for host in &restore.unreleased {
                if let Some(old) = self.hosts[host_index(host)].engine.disk.volumes.get(name) {
                    history.superseded.insert(old.copy.clone(), restore.id.clone());
                }
            }
            self.record(check_invariant(!is_stale, 18, || {
                format!("a superseded copy is the default: {restore:?}")
            }));
        }
    }

    pub(super) fn check_set_aside(&mut self, id: &str, copy: Option<CopyId>) {
        self.record(check_invariant(
            self.history.restores.superseded.contains_key(&copy),
            16,
            || {
                format!(
                    "restore {id} sets copy {} aside, which no commit has replaced",
                    copy_field(copy.as_ref())
                )
            },
        ));
        if !self.keyspace.head.restores.unfinished.contains_key(id) {
            self.log("copies set aside by returning hosts", id);
        }
        self.history.restores.set_aside.insert(copy);
    }

    fn has_superseded_copy(&self, host: &HostId, name: &str) -> bool {
        let volume = self.hosts[host_index(host)].engine.disk.volumes.get(name);
        volume.is_some_and(|one| self.history.restores.is_superseded(one.copy.clone()))
    }

    pub(in crate::services) fn check_restores_at_rest(&self) -> CheckResult {
        let state = &self.keyspace.head;
        let stuck = &state.restores.unfinished;
        check_invariant(stuck.is_empty(), 19, || format!("restores are stuck: {stuck:?}"))?;
        for task in state.services.tasks.values().filter(|one| !one.is_retired()) {
            let Some(host) = task.data_host() else { continue };
            let stays = task_volumes(state, task)
                .iter()
                .any(|name| self.has_superseded_copy(host, name));
            check_invariant(!stays, 19, || format!("{task:?} stays with a superseded copy"))?;
        }
        // No backup has begun since then.
        let time =
            self.unix_time() - i64::try_from(self.now.saturating_sub(RECOVERY_END_MS) / 1_000).expect("a short run");
        let mut rows = backup_report(state, time, true).rows;
        rows.retain(|row| row.name != CLUSTER);
        for host in self.hosts.iter().filter(|host| !host.is_gone()) {
            let (id, disk) = (&host.id, &host.engine.disk);
            let is_clean = disk.staged.is_empty() && state.releases_due(id).is_empty();
            check_invariant(is_clean, 19, || format!("{id} has not finished its part in a restore"))?;
            for name in disk.current_copies() {
                let row = rows.iter().find(|row| row.host == *id && row.name == name);
                let is_saved = row.is_some_and(|row| row.state == RowState::Ok);
                check_invariant(is_saved && !self.has_superseded_copy(id, &name), 19, || {
                    format!("{name} on {id} is superseded or not saved: {row:?}")
                })?;
            }
        }
        // With every host back, nothing is left for the operator to do.
        let problem = rows.iter().find(|row| row.state != RowState::Ok);
        let holds = problem.is_none() || state.leases.len() < self.hosts.len();
        check_invariant(holds, 19, || format!("a false alarm: {problem:?}"))
    }
}
