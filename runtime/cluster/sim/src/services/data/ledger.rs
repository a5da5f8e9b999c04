//! What each user is owed, and the checks of starts, writes and restores against that.

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::State;
use berth_cluster_model::volumes::backups::BackupRecord;
use berth_cluster_model::volumes::restores::{RestorePhase, VolumeRestore};
use berth_wire::data::{Standing, is_bind};
use berth_wire::ids::{ContainerId, CopyId, HostId, TaskId};

use super::users::{GLOBAL, PLAIN, USERS, User, plain_containers};
use crate::invariants::check_invariant;
use crate::services::volumes::disk::copy_field;
use crate::services::world::{Host, World};

/// A host may begin a start this long after an order that it has yet to see.
const VIEW_LAG_MS: u64 = 500;
/// No peer stops a container that a revert has brought back. `u64::MAX` stands for a removed host that runs on.
const EXCUSED_AFTER_REVIVAL: u64 = u64::MAX - 1;

/// What the users of one source are owed.
#[derive(Debug, Default)]
pub(in crate::services) struct Owed {
    /// The copy whose writes count; `None` if nothing is owed.
    pub(super) copy: Option<CopyId>,
    pub(super) writes: Vec<u64>,
    /// Whether a limit has left Berth without evidence. The next start settles what is owed.
    pub(super) is_unclear: bool,
    /// Whether its disk has gone back behind a snapshot since the last start. Berth cannot know that nothing is missing.
    pub(super) is_reverted: bool,
    /// The copies that an order has replaced, with its time. The key `None` stands for the time when nothing was owed.
    pub(super) replaced: BTreeMap<Option<CopyId>, u64>,
    /// The copies that an operator has put in place, and which may therefore be used.
    pub(super) offered: BTreeSet<CopyId>,
    /// The last time at which `copy` changed without a trace in the repository; `u64::MAX` during a restore.
    pub(super) untraced_at: u64,
    /// The host to which an operator has copied it, until the cluster has recorded both of its users there.
    pub(super) unheard_on: Option<HostId>,
    /// The last copy on which the cluster has recorded a placed container.
    pub(super) recorded: Option<CopyId>,
    /// The former ID of a reverted copy that an operator has kept.
    pub(super) kept: Option<CopyId>,
    /// The last time at which the cluster took the host of `copy` for ready.
    reachable_at: u64,
    /// The tasks that had a host by then. One that is cut off starts its task much later.
    assigned_in_reach: BTreeSet<TaskId>,
    /// The last time at which no member had it.
    lost_at: u64,
    /// The value of `untraced_at` once that restore has reported success.
    untraced_before: u64,
}

impl Owed {
    /// The store's record of the copy whose writes count.
    pub(super) fn backup_record<'a>(&self, state: &'a State) -> Option<&'a BackupRecord> {
        Some(&state.backups.records.get(self.copy.as_ref()?)?.value)
    }

    pub(super) fn replace(&mut self, copy: Option<CopyId>, writes: &[u64], now: u64) {
        let old = std::mem::replace(&mut self.copy, copy);
        self.replaced.insert(old, now);
        (self.writes, self.is_unclear, self.is_reverted) = (writes.to_vec(), false, false);
    }

    pub(super) fn give_up(&mut self, now: u64) {
        *self = Self {
            untraced_at: now,
            kept: std::mem::take(&mut self.kept),
            ..Self::default()
        };
    }

    pub(super) fn lose_track(&mut self, now: u64) {
        self.give_up(now);
        self.is_unclear = true;
    }
}

/// By source.
pub(in crate::services) type Ledger = BTreeMap<String, Owed>;

impl World {
    pub(super) fn owed(&mut self, source: &str) -> &mut Owed {
        self.ledger.entry(source.to_owned()).or_default()
    }

    /// The member that is switched on, and has all that is owed of a source.
    pub(super) fn intact_host(&self, source: &str) -> Option<usize> {
        let owed = self.ledger.get(source)?;
        self.hosts.iter().position(|host| {
            let volume = host.engine.disk.volumes.get(source);
            self.now >= host.down_until
                && host.machine.standing == Standing::Member
                && volume.is_some_and(|one| one.copy == owed.copy && one.writes.starts_with(&owed.writes))
        })
    }

    /// The premise of invariant 24.
    pub(super) fn must_run(&self, user: &User) -> bool {
        let nothing = Owed::default();
        let owed = self.ledger.get(user.source).unwrap_or(&nothing);
        let fits = |host: usize| self.fits(user, host) && !self.hosts[host].is_gone();
        let state = &self.keyspace.head;
        // An order may still be under way that needs a host which is gone.
        let is_all_there = state.hosts.keys().all(|host| state.is_host_ready(host));
        let has_majority = 2 * state.leases.len() > state.hosts.len();
        has_majority
            && !owed.is_unclear
            && !owed.is_reverted
            && (owed.copy.is_none() && is_all_there && (0..self.hosts.len()).any(fits)
                || self.intact_host(user.source).is_some_and(fits))
    }

    /// The limit of the manual under which a user may start on this host without what it is owed.
    fn limit(&self, host: usize, id: &ContainerId, source: &str) -> Option<&'static str> {
        let (owed, state) = (&self.ledger[source], &self.keyspace.head);
        let (volume, is_lost) = (
            &self.hosts[host].engine.disk.volumes[source],
            self.intact_host(source).is_none(),
        );
        let record = owed.backup_record(state);
        let is_saved_elsewhere = record.is_some_and(|one| one.last.is_some() && one.host != self.hosts[host].id);
        let is_known_as_lost =
            self.now > owed.reachable_at + 2 * VIEW_LAG_MS && !owed.assigned_in_reach.contains(id.as_str());
        let is_new = volume.writes.is_empty() && volume.restored_from.is_none();
        let was_reachable = self.now > owed.lost_at + 2 * VIEW_LAG_MS;
        if owed.is_unclear {
            Some("limits: no evidence")
        } else if is_lost && self.hosts[host].machine.moved_since_image.contains(source) {
            Some("limits: an image from before the last move")
        } else if source == PLAIN.source && is_lost && owed.recorded != owed.copy {
            Some("limits: an unheard start")
        } else if volume.copy == owed.copy && state.recorded_copy(&self.hosts[host].id, source).is_some() {
            None
        } else if source == GLOBAL.source && !(is_lost && is_known_as_lost && is_saved_elsewhere && is_new) {
            Some("limits: a global task has the disk of its host")
        } else if source == PLAIN.source && (is_lost || !was_reachable) && !volume.writes.is_empty() {
            Some("limits: files in place of lost ones")
        } else {
            None
        }
    }

    /// A project that is removed before the cluster has heard of its start on a copy leaves no evidence of that.
    pub(super) fn note_unheard_start(&mut self) {
        let now = self.now;
        if self.owed(PLAIN.source).unheard_on.take().is_some() {
            self.log("limits: an unheard start", PLAIN.source);
            self.owed(PLAIN.source).lose_track(now);
        }
    }

    /// Whether the cluster knows that the plain project has its containers and its volume on another host.
    fn has_successor_elsewhere(&self, host: usize) -> bool {
        let (state, own) = (&self.hosts[host].daemon.view, &self.hosts[host].id);
        let hosts = plain_containers(state).into_iter().filter_map(|(_, one)| one.host());
        let others = hosts.filter(|id| *id != own && state.recorded_copy(id, PLAIN.source).is_some());
        state.recorded_copy(own, PLAIN.source).is_none() && others.count() > 1
    }

    /// Whether a host has yet to learn what it has missed. Once it has, its starts count like any other, although what
    /// it has started before may run a little longer.
    fn is_without_peer(&self, index: usize) -> bool {
        let host = &self.hosts[index];
        if host.machine.excused_until >= EXCUSED_AFTER_REVIVAL {
            return true;
        }

        let has_caught_up = self.reaches_store(index) && host.agent().sees_own_lease(&host.daemon.view);
        self.now < host.machine.excused_until && !has_caught_up
    }

    /// Invariant 21.
    pub(super) fn check_data_start(&mut self, host: usize, id: &ContainerId, source: &str) {
        if USERS.iter().all(|user| user.source != source || !user.is_owed) {
            return;
        }
        if self.hosts[host].machine.revived.contains(id) && !self.has_successor_elsewhere(host) {
            let now = self.now;
            self.hosts[host].machine.excused_until = EXCUSED_AFTER_REVIVAL;
            self.owed(source).lose_track(now);
            return self.log("limits: a removed container on a reverted disk", host);
        }
        let (now, machine) = (self.now, &self.hosts[host]);
        let (volume, disk) = (machine.engine.disk.volumes[source].clone(), &machine.engine.disk);
        let is_excused = self.is_without_peer(host) && !disk.unmounted.contains_key(source);
        let owed = self.owed(source);
        let has_all = volume.writes.starts_with(&owed.writes);
        let is_right = match owed.replaced.get(&volume.copy) {
            Some(time) if now < time + VIEW_LAG_MS || has_all && is_bind(source) => return,
            Some(_) => false,
            None => has_all || volume.copy.as_ref().is_some_and(|copy| owed.offered.contains(copy)),
        };
        let is_same = volume.copy == owed.copy;
        if is_excused && !(is_right && is_same) {
            return self.log("limits: a boot without a peer", format_args!("h{host} {source}"));
        }
        match self.limit(host, id, source).filter(|_| !is_right) {
            Some(limit) => self.log(limit, format_args!("h{host} {source}")),
            None if is_right => {}
            None => {
                let owed = &self.ledger[source];
                let (has, expected) = (volume.writes.len(), owed.writes.len());
                let copies = (copy_field(volume.copy.as_ref()), copy_field(owed.copy.as_ref()));
                let text = format!("{id:.8} starts on h{host} with {has} of {expected} writes of {source}: {copies:?}");
                return self.record(Err((21, text)));
            }
        }
        let owed = self.owed(source);
        if !is_same || !has_all {
            owed.untraced_at = now;
        }
        owed.replaced.remove(&volume.copy);
        owed.is_reverted = false;
        (owed.copy, owed.writes, owed.is_unclear) = (volume.copy, volume.writes, false);
    }

    /// Runs once per tick, since a restored copy may be reachable for only a moment.
    pub(super) fn note_reachable_copies(&mut self) {
        let state = &self.keyspace.head;
        for (source, owed) in &mut self.ledger {
            let record = owed.backup_record(state);
            if record.is_some_and(|one| !state.is_host_ready(&one.host)) {
                continue;
            }

            owed.reachable_at = self.now;
            if *source == GLOBAL.source {
                let assigned = state
                    .services
                    .tasks
                    .iter()
                    .filter(|(_, task)| task.value.host.is_some());
                owed.assigned_in_reach = assigned.map(|(id, _)| id.clone()).collect();
            }
        }
    }

    /// Lets each running container write, and checks invariant 22.
    pub(super) fn write_to_sources(&mut self) {
        for user in USERS {
            let (serial, mut writers) = (self.next_serial(), Vec::new());
            let is_lost = self.intact_host(user.source).is_none();
            if let Some(owed) = self.ledger.get_mut(user.source) {
                owed.lost_at = if is_lost { self.now } else { owed.lost_at };
                let (state, copy) = (&self.keyspace.head, &owed.copy);
                let users = |host: &HostId| state.recorded_copy(host, user.source).map(|one| one.containers.len());
                owed.unheard_on.take_if(|host| users(host) > Some(1));
                let has_it = |host: &Host| {
                    host.engine
                        .disk
                        .volumes
                        .get(user.source)
                        .is_some_and(|one| one.copy == *copy)
                };
                if self.hosts.iter().any(|host| has_it(host) && users(&host.id) > Some(0)) {
                    owed.recorded.clone_from(copy);
                }
            }
            for host in 0..self.hosts.len() {
                let (state, machine) = (&self.keyspace.head, &mut self.hosts[host]);
                let listed = state.status.get(&machine.id).map(|status| &status.inventory.volumes);
                let is_known = is_bind(user.source) || listed.is_some_and(|names| names.contains(user.source));
                let is_used = machine.engine.uses(user.source);
                let Some(volume) = machine.engine.disk.volumes.get_mut(user.source) else {
                    continue;
                };
                // No client relies on a new volume before the cluster has heard of it.
                if !is_used || volume.writes.is_empty() && !is_known {
                    continue;
                }
                let owed = self.ledger.get_mut(user.source);
                if let Some(owed) = owed.filter(|owed| owed.copy == volume.copy && owed.writes == volume.writes) {
                    owed.writes.push(serial);
                }
                volume.writes.push(serial);
                let written_at = &mut machine.engine.disk.written_at;
                written_at.insert(user.source.to_owned(), self.now.cast_signed());
                writers.extend((self.now >= machine.machine.excused_until).then_some(host));
            }
            self.record(check_invariant(writers.len() < 2 || !user.is_owed, 22, || {
                format!("the hosts {writers:?} write {}", user.source)
            }));
        }
    }

    /// Invariant 23, for a restore in which the operator has chosen no snapshot.
    pub(super) fn check_default(&mut self, restore: &VolumeRestore) {
        for (name, volume) in &restore.volumes {
            let Some(owed) = self.ledger.get(name) else { continue };
            let saved_copy = volume.saved_copy.clone();
            // Nothing shows that a namesake was copied from it by hand.
            let counts = |snapshot: &String| {
                let has_copy = |copy: &CopyId| self.repository.copies[snapshot].contains(copy);
                saved_copy != owed.copy || owed.copy.as_ref().is_some_and(has_copy)
            };
            let saved = self.repository.files.iter();
            let saved = saved.filter_map(|(id, files)| files.get(name).filter(|_| counts(id)));
            let best = saved.filter(|one| owed.writes.starts_with(one)).map(Vec::len).max();
            let chosen = &self.repository.files[&volume.snapshot][name];
            // The operator may mean an unused namesake on another host.
            let is_meant = |copy: &Option<CopyId>| {
                let is_known = owed.backup_record(&self.keyspace.head).is_some();
                *copy == owed.copy || owed.replaced.contains_key(copy) && !is_known
            };
            let holder = self.intact_host(name).map(|host| &self.hosts[host].id);
            let is_replaced = holder.map_or(volume.replaced.values().any(is_meant), |id| {
                volume.replaced.contains_key(id)
            });
            if best.unwrap_or(0) == 0 || !is_replaced || saved_copy == owed.kept {
                continue;
            }
            let is_branch = owed
                .replaced
                .get(&saved_copy)
                .is_some_and(|time| *time > owed.untraced_at)
                && !owed.writes.starts_with(chosen)
                && !chosen.starts_with(&owed.writes);
            let result = check_invariant(Some(chosen.len()) >= best && !is_branch, 23, || {
                let has = chosen.len();
                format!("the default for {name} has {has} writes, and {best:?} of those owed are saved: {volume:?}")
            });
            self.record(result);
        }
    }

    /// A restore changes what is owed at its commit.
    pub(in crate::services) fn note_restores(&mut self, before: &State, after: &State) {
        for (id, old) in &before.restores.unfinished {
            let Some(new) = after.restores.all.get(id).filter(|new| new.phase != old.phase) else {
                continue;
            };
            for (name, volume) in &new.volumes {
                let now = self.now;
                match new.phase {
                    RestorePhase::Committed => self.note_restored(new, name),
                    RestorePhase::Done => {
                        let owed = self.owed(name);
                        if owed.copy == volume.copy.clone() && owed.untraced_at == u64::MAX {
                            owed.untraced_at = owed.untraced_before;
                        }
                        self.log("restores", id);
                    }
                    RestorePhase::Failed if old.is_committed() => self.owed(name).lose_track(now),
                    RestorePhase::Downloading
                    | RestorePhase::Downloaded
                    | RestorePhase::Arrived
                    | RestorePhase::Followed
                    | RestorePhase::Failed => {}
                }
            }
        }
    }

    fn note_restored(&mut self, restore: &VolumeRestore, name: &str) {
        let (volume, now) = (&restore.volumes[name], self.now);
        let writes = self.repository.files[&volume.snapshot][name].clone();
        let copy = self.owed(name).copy.clone();
        let is_owed_on = |host: &HostId| {
            let disk = &self.hosts[crate::world::host_index(host)].engine.disk;
            let found = disk.volumes.get(name).or(disk.unmounted.get(name));
            found.is_some_and(|one| one.copy == copy)
        };
        let is_replaced = restore.unreleased.iter().chain(&restore.target).any(is_owed_on)
            || volume.replaced.values().any(|id| *id == copy);
        let is_recorded = volume.replaced.values().any(|id| *id == copy);
        let is_lost = self.intact_host(name).is_none();
        let owed = self.owed(name);
        if is_replaced {
            owed.replace(volume.copy.clone(), &writes, now);
            owed.untraced_before = if is_recorded { owed.untraced_at } else { now };
            owed.untraced_at = u64::MAX;
        } else {
            if is_lost {
                owed.lose_track(now);
            }
            owed.offered.extend(volume.copy.clone());
        }
    }
}
