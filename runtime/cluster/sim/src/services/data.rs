//! The oracle of data (ADR 40): a ledger of the writes that each user is owed, which no fault switches off.
//!
//! | invariant | rule |
//! |---|---|
//! | 21 | A user starts only on data with every write that it is owed. |
//! | 22 | No two hosts write copies of the same data. |
//! | 23 | No snapshot that lacks owed writes becomes the default for a restore. |
//! | 24 | If the owed data is intact and reachable, or nothing is owed, the user runs without a further order. |
//!
//! Only an order changes what is owed. Each exception is one of the manual's limits, and is counted.

mod disasters;
mod disks;
mod engine;
mod faults;
pub(super) mod ledger;
mod orders;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::services::restore::SavedServices;
use berth_cluster_model::volumes::backups::CLUSTER;
use berth_wire::cluster::Availability;
use berth_wire::data::Standing;
use berth_wire::ids::ContainerId;

use super::engine::Engine;
use super::world::{FAULTS_END_MS, World};
use crate::invariants::check_invariant;
use crate::keyspace::Keyspace;
use users::{GLOBAL, PLAIN, REPLICA, USERS};

/// The users have started by then.
const EVENTS_START_MS: u64 = 2_000;
/// Longer than a lease, the scheduler's wait after a restore, and a move.
const SETTLE_MS: u64 = 40_000;
const REDEPLOY_MS: u64 = 15_000;
/// How often the operator follows the advice of a user that waits. One order may uncover the next cause.
const MAX_REPAIRS: usize = 8;

/// What only this workload knows about a host.
#[derive(Debug, Default)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) standing: Standing,
    booted_at: u64,
    is_destroyed: bool,
    /// Until this time it may run what it has started without a peer.
    excused_until: u64,
    /// The placed containers that a revert has brought back after their removal or move.
    revived: BTreeSet<ContainerId>,
    /// When each volume last left it.
    moved_at: BTreeMap<String, u64>,
    /// The volumes that had left it since the image to which it was last reverted.
    moved_since_image: BTreeSet<String>,
    /// An earlier state of its disks, with the time.
    image: Option<(u64, Engine, SavedServices)>,
    /// Its member's store at its last power cut, with the time.
    store: Option<(u64, Keyspace)>,
}

impl World {
    /// One run in five has no backups.
    pub(super) fn set_up_data(&mut self) {
        if self.percent_chance(80) {
            self.switch_backups_on(&[REPLICA.source, GLOBAL.source, PLAIN.source, CLUSTER]);
        }
    }

    /// Runs once per tick.
    pub(super) fn use_data(&mut self) {
        self.mount_late_disks();
        self.note_moves();
        self.note_reachable_copies();
        if self.happens_every(200) {
            self.write_to_sources();
        }
        if self.happens_every(1_000) {
            self.see_writes();
        }
        self.start_created_containers();
        if self.happens_every(700) {
            self.deploy_users();
        }
        if !(EVENTS_START_MS..FAULTS_END_MS).contains(&self.now) {
            return;
        }
        if self.happens_every(2_500) {
            self.inject_data_fault();
        }
        if self.happens_every(900) {
            self.give_order();
        }
        if self.happens_every(40_000) {
            self.suffer_disaster();
        }
    }

    /// Runs a whole seed.
    pub(super) fn run_data(&mut self) {
        self.run_until(FAULTS_END_MS);
        for host in 0..self.hosts.len() {
            if self.hosts[host].machine.standing != Standing::Member {
                self.cut_power(host, u64::MAX);
            } else if self.keyspace.head.hosts.contains_key(&self.hosts[host].id) {
                self.set_availability(host, Availability::Active);
            }
        }
        self.run_until(self.now + 3_000);
        let idle = |world: &Self| USERS.into_iter().find(|user| world.must_run(user) && !world.runs(user));
        let deadline = self.now + SETTLE_MS;
        while idle(self).is_some() && self.now < deadline && self.violation.is_none() {
            self.end_stalled_transfers();
            // A placed container stays where it was created, so only a deploy takes it to its data.
            if idle(self) == Some(&PLAIN) && (deadline - self.now) % REDEPLOY_MS < 1_000 {
                self.bring_down_project();
            }
            self.run_until(self.now + 1_000);
        }
        let waiting = idle(self).map(|user| self.describe_wait(user));
        self.record(check_invariant(waiting.is_none(), 24, || {
            waiting.clone().unwrap_or_default()
        }));
        self.repair_all();
    }

    /// The ways out that the messages name must get every user to run.
    fn repair_all(&mut self) {
        let idle = |world: &Self| USERS.into_iter().find(|user| !world.runs(user));
        for round in 0..MAX_REPAIRS {
            if idle(self).is_none() || self.violation.is_some() {
                break;
            }
            self.repair(round);
            self.run_until(self.now + 4_000);
        }
        let waiting = idle(self).map(|user| self.describe_wait(user));
        self.record(check_invariant(waiting.is_none(), 24, || {
            format!("no order helps: {}", waiting.clone().unwrap_or_default())
        }));
    }
}
