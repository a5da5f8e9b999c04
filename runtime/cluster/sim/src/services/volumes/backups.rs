//! The repository, the I/O loop of a host's saver, and the operator who restores volumes.

use std::collections::BTreeMap;
use std::rc::Rc;

use berth_cluster_model::volumes::backups::saver::{LocalCopy, SaveJob, Saver};
use berth_cluster_model::volumes::backups::{
    BackupFailure, BackupSuccess, CLUSTER, Contents, Keep, RepositoryEntry, SavedVolume, Setting, Snapshot, Succession,
    complete_snapshots, expired_snapshots, key, succession_tags, successions,
};
use berth_cluster_model::volumes::restores::plan::plan_restores;
use berth_cluster_model::volumes::restores::{VolumeRestore, cancel_restore, start_restore};
use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::docker::VolumeKind;
use berth_wire::ids::CopyId;
use berth_wire::restores::RestoreOrder;
use berth_wire::transaction::Write;
use serde_json::json;

use super::disk::Disk;
use super::load::VOLUMES;
use crate::keyspace::Keyspace;
use crate::services::bugs::ServiceBug;
use crate::services::nemesis::Scenario;
use crate::services::requests::Origin;
use crate::services::world::{FAULTS_END_MS, Host, World};
use crate::services::{RECOVERY_END_MS, Workload};
use crate::world::{host_id, host_index};

const REPOSITORY_ID: &str = "repository";
const CLUSTER_ID: &str = "own";
/// Until this time the operator restores lost volumes.
const RESTORES_END_MS: u64 = FAULTS_END_MS + 20_000;

/// The writes in each volume of a snapshot.
pub(in crate::services) type Files = BTreeMap<String, Vec<u64>>;

#[derive(Debug, Default)]
pub(in crate::services) struct Repository {
    entries: Vec<RepositoryEntry>,
    /// By snapshot ID.
    pub(in crate::services) files: BTreeMap<String, Files>,
    /// The IDs of the copies in each snapshot.
    pub(in crate::services) copies: BTreeMap<String, Vec<CopyId>>,
    /// The store in each snapshot of the cluster, with its time.
    pub(in crate::services) stores: BTreeMap<String, (u64, Keyspace)>,
}

#[derive(Debug, Default)]
pub(in crate::services) struct SaverLoop {
    saver: Saver,
    /// Each with the time of its end.
    uploads: Vec<(u64, SaveJob, Snapshot, Files)>,
}

/// Keeps only the newest snapshot of each copy.
pub(in crate::services) fn setting() -> Setting {
    Setting {
        repository: REPOSITORY_ID.to_owned(),
        cluster: CLUSTER_ID.to_owned(),
        is_saving: true,
        keep: Keep {
            hours: 0,
            days: 0,
            weeks: 0,
        },
        ..Setting::default()
    }
}

fn local_copies(disk: &Disk) -> Vec<LocalCopy> {
    let copies = disk.current_copies().map(|name| {
        let volume = &disk.volumes[&name];
        let users = disk.users(&[name.clone()].into()).map(|(id, _)| id.clone()).collect();
        LocalCopy {
            kind: VolumeKind::Managed,
            is_marked: volume.mark.is_some(),
            users,
            saves: disk.saves(&name, volume.copy.as_ref()),
            volume: SavedVolume {
                name,
                copy: volume.copy.clone().expect("the ID of a volume with data"),
                restored_from: volume.restored_from.clone(),
            },
        }
    });
    copies.collect()
}

impl World {
    pub(in crate::services) fn unix_time(&self) -> i64 {
        self.wall_clock() / NANOS_PER_SECOND
    }

    pub(in crate::services) fn set_up_backups(&mut self) {
        self.set_up_volumes();
        self.switch_backups_on(&VOLUMES);
    }

    pub(in crate::services) fn switch_backups_on(&mut self, volumes: &[&str]) {
        self.write_now(Write::set(key("setting"), json!(setting()).to_string()));
        for name in volumes {
            self.write_now(Write::set(
                key(&format!("policies/{name}")),
                json!({ "every_secs": 10 }).to_string(),
            ));
        }
    }

    pub(in crate::services) fn run_saver(&mut self, host: usize) {
        if self.hosts[host].daemon.awaits(&Origin::Saver) || !self.happens_every(400) {
            return;
        }
        let (mut own, time) = (std::mem::take(&mut self.hosts[host].daemon.saver), self.unix_time());
        let (view, now) = (Rc::clone(&self.hosts[host].daemon.view), self.now);
        for (_, job, snapshot, files) in own.uploads.extract_if(.., |(end, ..)| *end <= now) {
            own.saver.finish(&job, &self.finish_upload(snapshot, files));
        }
        for (SavedVolume { name, copy, .. }, count) in own.saver.counts_to_note() {
            let disk = &mut self.hosts[host].engine.disk;
            disk.beside_metadata.raise_saves(name, copy.as_str(), count);
            disk.notes.raise_saves(name, copy.as_str(), count);
        }
        let machine = &self.hosts[host];
        own.saver.expected.clone_from(&machine.engine.disk.expected);
        let transactions = own
            .saver
            .observe(&view, machine.agent(), local_copies(&machine.engine.disk), time);
        if self.workload == Workload::Data {
            let expected = own.saver.volumes_to_expect(&view, machine.agent());
            self.hosts[host].engine.disk.expected = expected;
        }
        for name in &own.saver.twins {
            self.renew_copy_id(host, name);
        }
        for transaction in transactions {
            self.send(host, Origin::Saver, transaction);
        }
        if now < RECOVERY_END_MS
            && let Some(job) = own.saver.start_next(&view, time)
        {
            if let Some(message) = job.obstacle.clone() {
                self.log("snapshots refused", message.text());
                let failure = BackupFailure {
                    time,
                    remedies: message.remedies().to_vec(),
                    message: message.into_text(),
                    ..BackupFailure::default()
                };
                own.saver.finish(&job, &Err(failure));
                self.hosts[host].daemon.saver = own;
                return;
            }
            let Host { id, engine, .. } = &self.hosts[host];
            let read = |one: &SavedVolume| Some((one.name.clone(), engine.disk.volumes.get(&one.name)?.writes.clone()));
            let files = job.volumes.iter().filter_map(read).collect();
            let contents = if job.has(CLUSTER) {
                Contents::Cluster { images: [].into() }
            } else {
                Contents::Volumes(job.volumes.clone())
            };
            let snapshot = Snapshot {
                time,
                host_name: self.keyspace.head.host_name(id).to_owned(),
                contents,
                ..Snapshot::new(id.clone())
            };
            own.uploads.push((now + self.rng.u64(..800), job, snapshot, files));
        }
        self.hosts[host].daemon.saver = own;
    }

    /// A failure leaves a snapshot without a receipt. Some get a twin of another cluster, which must stay untouched.
    fn finish_upload(&mut self, mut snapshot: Snapshot, files: Files) -> Result<BackupSuccess, BackupFailure> {
        let (time, has_failed) = (snapshot.time, self.has_fault(10));
        for cluster in self
            .percent_chance(5)
            .then_some("other")
            .into_iter()
            .chain([CLUSTER_ID])
        {
            (snapshot.id, snapshot.cluster) = (format!("{:08x}", self.next_serial()), cluster.to_owned());
            let receipt = (!has_failed).then(|| (format!("receipt-{}", snapshot.id), snapshot.receipt_tags()));
            for (id, tags) in [(snapshot.id.clone(), snapshot.tags())].into_iter().chain(receipt) {
                self.repository.entries.push(RepositoryEntry {
                    original: id.clone(),
                    id,
                    time,
                    started: self.now.into(),
                    host_name: snapshot.host_name.clone(),
                    tags,
                    ..RepositoryEntry::default()
                });
            }
        }
        if has_failed {
            self.log("uploads failed", &snapshot.id);
            return Err(BackupFailure {
                time,
                ..BackupFailure::default()
            });
        }
        self.log(
            "snapshots",
            format_args!("{} {} {:?}", snapshot.id, snapshot.host, snapshot.contents),
        );
        self.repository.files.insert(snapshot.id.clone(), files);
        if let Contents::Volumes(volumes) = &snapshot.contents {
            let copies = volumes.iter().map(|volume| volume.copy.clone()).collect();
            self.repository.copies.insert(snapshot.id.clone(), copies);
        }
        if self.workload == Workload::Data && matches!(snapshot.contents, Contents::Cluster { .. }) {
            let store = (self.now, self.keyspace.clone());
            self.repository.stores.insert(snapshot.id.clone(), store);
        }
        Ok(BackupSuccess {
            snapshot: snapshot.id,
            repository: REPOSITORY_ID.to_owned(),
            time,
            ..BackupSuccess::default()
        })
    }

    pub(in crate::services) fn snapshots(&self) -> Vec<Snapshot> {
        let mut snapshots = self.all_snapshots();
        snapshots.retain(|one| one.cluster == CLUSTER_ID);
        snapshots
    }

    pub(in crate::services) fn successions(&self) -> Vec<Succession> {
        successions(&self.repository.entries)
    }

    pub(in crate::services) fn save_succession(&mut self, restore: &VolumeRestore) {
        if let Some(tags) = succession_tags(&setting(), restore, self.unix_time()) {
            let host_name = self.keyspace.head.restore_target_name(restore).to_owned();
            self.repository.entries.push(RepositoryEntry {
                host_name,
                tags,
                ..RepositoryEntry::default()
            });
        }
    }

    fn all_snapshots(&self) -> Vec<Snapshot> {
        complete_snapshots(&self.repository.entries, self.unix_time())
    }

    fn apply_retention(&mut self) {
        let (before, mut listed) = (self.all_snapshots(), self.repository.entries.clone());
        if self.bug == Some(ServiceBug::Retention) {
            let tags = listed.iter_mut().flat_map(|entry| &mut entry.tags);
            tags.filter(|tag| tag.starts_with("copy="))
                .for_each(|tag| "copy=all/0".clone_into(tag));
        }
        for id in expired_snapshots(&listed, &setting(), &self.keyspace.head.backups, self.unix_time()) {
            self.repository.entries.retain(|entry| entry.id != id);
            self.repository.files.remove(&id);
            self.log("snapshots forgotten", id);
        }
        self.record(super::restore_checks::check_retention(
            &before,
            &self.all_snapshots(),
            CLUSTER_ID,
        ));
    }

    /// Runs once per tick, also after the faults.
    pub(in crate::services) fn use_backups(&mut self) {
        self.use_volumes();
        let state = Rc::clone(&self.keyspace.head);
        // A restore of the store switches backups off.
        if state.backups.saving().is_none() {
            self.write_now(Write::set(key("setting"), json!(setting()).to_string()));
        }
        for restore in state.restores.unfinished.values() {
            if self.now >= FAULTS_END_MS {
                self.remove_if_gone(host_index(restore.target.as_ref().expect("a target")));
            } else if self.happens_every(3_000) {
                self.disturb_restore(restore);
            }
        }
        let host = self.rng.usize(..self.hosts.len());
        if self.now >= RESTORES_END_MS || !self.hosts[host].daemon.has_started() {
            return;
        }
        if self.happens_every(15_000) {
            self.apply_retention();
        }
        if state.leases.len() < self.hosts.len() && self.happens_every(3_000) {
            self.order_restore(host, &RestoreOrder::default());
        }
        if self.now < FAULTS_END_MS && self.happens_every(2_500) {
            let (name, to) = (self.pick(&VOLUMES), host_id(self.rng.usize(..self.hosts.len())));
            let ids = self
                .snapshots()
                .into_iter()
                .filter(|one| one.volume(name).is_some())
                .map(|one| one.id);
            let order = RestoreOrder {
                volume: Some(name.to_owned()),
                snapshot: self.rng.choice(Vec::from_iter(ids)).filter(|_| self.percent_chance(25)),
                to: self.percent_chance(35).then(|| to.to_string()),
                new_name: self.percent_chance(5).then(|| format!("trial{}", self.now)),
                is_alone: false,
            };
            self.order_restore(host, &order);
        }
    }

    fn order_restore(&mut self, host: usize, order: &RestoreOrder) {
        let (view, snapshots) = (Rc::clone(&self.hosts[host].daemon.view), self.snapshots());
        let plan = match plan_restores(&view, &snapshots, order, &format!("{:08x}", self.next_serial())) {
            Ok(plan) => plan,
            Err(error) => return self.log("restores refused", error.to_string()),
        };
        self.log(
            "restores planned",
            format_args!("{order:?} {:?} {:?}", plan.notes, plan.errors),
        );
        for restore in &plan.restores {
            if let Ok(transaction) = start_restore(&view, restore) {
                let by_default = order.snapshot.is_none().then(|| restore.id.clone());
                self.history.restores.by_default.extend(by_default);
                self.send(host, Origin::DetachedClient, transaction);
            }
        }
    }

    fn disturb_restore(&mut self, restore: &VolumeRestore) {
        let id = match &restore.source {
            Some(source) if !self.rng.bool() => source,
            Some(_) | None => restore.target.as_ref().expect("a target"),
        };
        let (host, name) = (host_index(id), restore.volumes.keys().next().expect("a volume"));
        if !self.hosts[host].daemon.has_started() {
            return;
        }
        if self.percent_chance(20) {
            if let Ok(transaction) = cancel_restore(&self.hosts[host].daemon.view, name) {
                self.send(host, Origin::DetachedClient, transaction);
            }
        } else if self.scenario != Scenario::Timely {
            if restore.is_committed() {
                self.log("faults after a restore's commit", &restore.id);
            }
            self.inject_host_fault(host);
        }
    }
}
