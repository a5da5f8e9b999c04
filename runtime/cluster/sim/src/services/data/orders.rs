//! The operator's orders and ordinary work.

use std::rc::Rc;

use berth_cluster_model::services::binds::abandon_path;
use berth_cluster_model::volumes::mover::Mark;
use berth_cluster_model::volumes::orders::abandon_volume;
use berth_cluster_model::volumes::original_name;
use berth_cluster_model::volumes::promotion::{Listings, PromoteOptions, plan_promotion};
use berth_cluster_model::volumes::restores::plan::plan_restores;
use berth_cluster_model::volumes::restores::start_restore;
use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::data::is_bind;
use berth_wire::ids::HostId;
use berth_wire::restores::RestoreOrder;

use super::users::{GLOBAL, PLAIN, REPLICA, STACK, USERS, User, plain_containers};
use crate::services::world::World;
use crate::world::{host_id, host_index};

const VOLUME_USERS: [&User; 3] = [&REPLICA, &GLOBAL, &PLAIN];

impl World {
    pub(super) fn give_order(&mut self) {
        let Some(host) = self.pick_up_host() else { return };
        let (user, state) = (self.pick(&VOLUME_USERS), Rc::clone(&self.keyspace.head));
        let lost = Vec::from_iter(state.hosts.keys().filter(|id| state.is_host_lost(id)));
        match self.rng.u32(..100) {
            ..16 => self.drain_or_activate(host),
            16..30 => {
                if let Some(id) = self.rng.choice(lost) {
                    self.remove_host(host_index(id));
                }
            }
            30..44 => {
                if let Some(old) = self.vacancies().pop() {
                    let keeps_disks = self.percent_chance(30) && !self.hosts[old].machine.is_destroyed;
                    self.replace_host(old, keeps_disks);
                }
            }
            44..52 => self.restore(&RestoreOrder::default()),
            52..62 => self.restore_volume(user.source, host),
            62..76 => self.promote(),
            76..83 => {
                let source = self.pick(&[user.source, user.source, STACK.source]);
                let on = self
                    .rng
                    .choice(Vec::from_iter(state.slot_volumes.keys()))
                    .filter(|_| self.rng.bool());
                self.abandon(source, on);
            }
            83..91 => self.bring_down_project(),
            91..94 => self.wipe(),
            _ => self.copy_by_hand(host),
        }
    }

    /// Follows the advice for the users that wait: first a restore, and then giving up the data.
    pub(super) fn repair(&mut self, round: usize) {
        for id in self.keyspace.head.hosts.clone().keys() {
            if self.hosts[host_index(id)].is_gone() {
                self.remove_host(host_index(id));
            }
        }
        for old in self.vacancies() {
            self.replace_host(old, false);
        }
        if round == 1 {
            self.restore(&RestoreOrder::default());
        }
        for user in USERS.into_iter().filter(|_| round > 1) {
            if !self.runs(user) {
                self.abandon(user.source, None);
                (0..self.hosts.len()).for_each(|host| self.abandon(user.source, Some(&host_id(host))));
                self.clear_way(user);
            }
        }
    }

    /// Last resorts that the messages name: `volume rm` of old copies and namesakes, and deploying a project again.
    fn clear_way(&mut self, user: &User) {
        if *user == PLAIN {
            self.bring_down_project();
        }
        let (state, source) = (Rc::clone(&self.keyspace.head), user.source);
        let is_recorded = state
            .hosts
            .keys()
            .any(|host| state.recorded_copy(host, source).is_some());
        let has_any = |id: &HostId| self.hosts[host_index(id)].engine.disk.volumes.contains_key(source);
        let is_ambiguous = !is_recorded && *user == REPLICA && state.hosts.keys().filter(|id| has_any(id)).count() > 1;
        for id in state.hosts.keys() {
            let (machine, now) = (&mut self.hosts[host_index(id)], self.now);
            machine.daemon.is_notified = true;
            let disk = &mut machine.engine.disk;
            disk.volumes.retain(|name, _| original_name(name) != Some(source));
            if is_ambiguous {
                disk.remove(source);
                self.owed(source).give_up(now);
            }
        }
    }

    fn restore_volume(&mut self, name: &str, host: usize) {
        let ids = self.snapshots().into_iter().filter(|one| one.volume(name).is_some());
        let order = RestoreOrder {
            volume: Some(name.to_owned()),
            snapshot: self
                .rng
                .choice(Vec::from_iter(ids.map(|one| one.id)))
                .filter(|_| self.percent_chance(25)),
            to: self.percent_chance(25).then(|| self.hosts[host].id.to_string()),
            ..RestoreOrder::default()
        };
        self.restore(&order);
    }

    fn restore(&mut self, order: &RestoreOrder) {
        let (state, seed) = (Rc::clone(&self.keyspace.head), format!("{:08x}", self.next_serial()));
        let plan = match plan_restores(&state, &self.snapshots(), order, &seed) {
            Ok(plan) => plan,
            Err(error) => return self.log("restores refused", error.to_string()),
        };
        self.log(
            "restores planned",
            format_args!("{order:?} {:?} {:?}", plan.notes, plan.errors),
        );
        for restore in &plan.restores {
            // Whoever sends a lost copy to a host has chosen it over what is there.
            if order.snapshot.is_none() && !(restore.is_source_lost && order.to.is_some()) {
                self.check_default(restore);
            }
            if let Ok(transaction) = start_restore(&self.keyspace.head, restore) {
                self.commit(&transaction);
            }
        }
    }

    fn list_volumes(&self) -> Listings {
        let hosts = self.hosts.iter().enumerate().filter(|(index, _)| self.is_up(*index));
        let listings = hosts.map(|(_, host)| {
            let disk = &host.engine.disk;
            let time = |name: &String| {
                disk.volumes[name]
                    .writes
                    .last()
                    .map_or(0, |serial| serial.cast_signed())
            };
            let volumes = disk
                .inventory()
                .into_iter()
                .map(|name| (time(&name) * NANOS_PER_SECOND, name));
            (host.id.clone(), volumes.map(|(time, name)| (name, time)).collect())
        });
        listings.collect()
    }

    fn promote(&mut self) {
        let (state, listings) = (Rc::clone(&self.keyspace.head), self.list_volumes());
        let names = listings.values().flat_map(|volumes| volumes.keys());
        let Some(old) = self
            .rng
            .choice(Vec::from_iter(names.filter(|name| original_name(name).is_some())))
        else {
            return;
        };
        let options = PromoteOptions {
            force: self.rng.bool(),
            replace: self.rng.bool(),
        };
        let plan = match plan_promotion(&state, &listings, old, options) {
            Ok(plan) => plan,
            Err(error) => return self.log("promotions refused", error.to_string()),
        };
        let (name, host, now) = (plan.volume.as_str(), host_index(&plan.host), self.now);
        // The operator follows the advice, and does not set a second copy beside one that may return.
        let is_silent = |id: &HostId| !listings.contains_key(id);
        let is_current = self
            .intact_host(name)
            .is_some_and(|holder| plan.replaced_on != Some(host_id(holder)));
        let is_late = self
            .hosts
            .iter()
            .any(|one| one.engine.disk.unmounted.contains_key(name));
        let mut users = plain_containers(&state).into_iter().filter(|_| name == PLAIN.source);
        let has_users = |id: &HostId| Some(id) != plan.replaced_on.as_ref() && state.recorded_copy(id, name).is_some();
        let is_used = users.any(|(_, one)| one.host().is_none_or(|id| state.hosts.contains_key(id)))
            || state
                .hosts
                .keys()
                .any(|id| has_users(id) && listings.get(id).is_some_and(|all| all.contains_key(name)));
        if state.hosts.keys().any(is_silent) || is_current || is_late || is_used || self.owed(name).is_unclear {
            return;
        }
        let move_id = format!("{:012x}", self.next_serial());
        if let Some(holder) = plan.replaced_on.as_ref().map(host_index) {
            let engine = &mut self.hosts[holder].engine;
            if engine.uses(name) {
                return;
            }
            let is_incoming = false;
            engine.disk.set_mark(name, Some(Mark { move_id, is_incoming }));
            engine.disk.set_aside(name);
            self.write_status(holder);
        }
        let mut volume = self.hosts[host].engine.disk.volumes.remove(old).expect("an old copy");
        let copy = self.new_copy_id();
        (volume.copy, volume.restored_from) = (Some(copy.clone()), None);
        let is_saved = self.owed(name).backup_record(&state).is_some();
        let owed = self.owed(name);
        owed.replace(volume.copy.clone(), &volume.writes, now);
        owed.untraced_at = if is_saved { owed.untraced_at } else { now };
        self.log("promotions", format_args!("{old} on h{host} as {copy}"));
        self.hosts[host].engine.disk.volumes.insert(name.to_owned(), volume);
        self.write_status(host);
        let (transaction, record) = plan.record(&self.keyspace.head, &copy, self.unix_time());
        self.commit(&transaction);
        if let Some(record) = record {
            self.save_succession(&record);
        }
    }

    fn abandon(&mut self, source: &str, on: Option<&HostId>) {
        let (state, now) = (Rc::clone(&self.keyspace.head), self.now);
        let order = if is_bind(source) {
            abandon_path(&state, source, None)
        } else {
            abandon_volume(&state, source, on.map(HostId::as_str)).ok()
        };
        let mut has_effect = order.is_some_and(|transaction| self.commit(&transaction));
        for host in 0..self.hosts.len() {
            has_effect |= self.is_up(host) && self.accept_source(host, source);
        }
        if !has_effect {
            return;
        }
        self.log("abandonments", format_args!("{source} on {on:?}"));
        if self.intact_host(source).is_none()
            || !self.runs(USERS.iter().find(|one| one.source == source).expect("a user"))
        {
            self.owed(source).lose_track(now);
        }
    }

    /// Deletes the files of a volume or bind, as for a fresh start.
    fn wipe(&mut self) {
        let (source, now) = (self.pick(&USERS).source, self.now);
        if let Some(host) = self.intact_host(source).filter(|host| self.is_up(*host)) {
            let disk = &mut self.hosts[host].engine.disk;
            // Under a bare mount point, an empty bind is what a missing disk looks like.
            let looks_lost = is_bind(source) && disk.moved_back.contains_key(source);
            let volume = disk.volumes.get_mut(source).expect("a volume");
            if volume.mark.is_none() && !looks_lost {
                volume.writes.clear();
                let owed = self.owed(source);
                (owed.untraced_at, owed.writes) = (now, Vec::new());
                self.log("wipes", source);
            }
        }
    }

    /// Copies a project's data to another host, and deploys it there. The original stays.
    fn copy_by_hand(&mut self, to: usize) {
        let (source, now) = (self.pick(&[STACK.source, PLAIN.source]), self.now);
        let state = Rc::clone(&self.keyspace.head);
        let is_busy = state.move_of_volume(source).is_some()
            || state.restore_of_volume(source).is_some()
            || state.is_replaced(&self.hosts[to].id, source);
        let from = self.intact_host(source).filter(|from| *from != to && self.is_up(*from));
        let target = &self.hosts[to];
        let is_free = !target.engine.disk.volumes.contains_key(source) && target.engine.disk.unmounted.is_empty();
        let is_active = state.availability(&target.id) == berth_wire::cluster::Availability::Active;
        let Some(from) = from.filter(|_| !is_busy && is_free && is_active) else {
            return;
        };
        if self.create_source(to, source, true).is_err() {
            return;
        }
        let writes = self.hosts[from].engine.disk.volumes[source].writes.clone();
        let copy = self.hosts[to].engine.disk.volumes.get_mut(source).expect("a volume");
        copy.writes.clone_from(&writes);
        let copy = copy.copy.clone();
        let owed = self.owed(source);
        owed.replace(copy, &writes, now);
        owed.untraced_at = now;
        self.log("copies by hand", format_args!("{source} from h{from} to h{to}"));
        if is_bind(source) {
            return self.deploy_service(&STACK, to);
        }
        self.owed(source).unheard_on = Some(self.hosts[to].id.clone());
        self.write_status(to);
        self.bring_down_project();
        self.bring_up_project(Some(to));
    }
}
