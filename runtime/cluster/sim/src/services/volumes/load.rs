//! The users of volumes, the operator who moves them, and faults that aim at a move in progress.

use std::rc::Rc;

use berth_cluster_model::volumes::commands::drain_with_volumes;
use berth_cluster_model::volumes::mover::Transfer;
use berth_cluster_model::volumes::{MovePhase, VolumeMove};
use berth_cluster_model::{LocalResource, Request, ResourceLocation, force_remove_container, submit_create_request};
use berth_wire::cluster::Availability;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::reasons::Pin;
use serde_json::{Value, json};

use super::checks::Expectation;
use super::containers::ANONYMOUS_PATH;
use super::disk::long_id;
use crate::services::nemesis::Scenario;
use crate::services::requests::Origin;
use crate::services::world::{FAULTS_END_MS, World};
use crate::services::{RECOVERY_END_MS, Workload};
use crate::world::{host_id, host_index};

/// All exist from the start, so that an empty one is always wrong. `db-N` belongs to a slot of `db`, `logs` to
/// containers, and `files` to both containers and all replicas of `worker`.
pub(super) const VOLUMES: [&str; 7] = ["db-1", "db-2", "db-3", "db-4", "db-5", "logs", "files"];
pub(in crate::services) const IMAGE_ID: &str = "sha256:app";
/// Clients create no further containers while the cluster has this many.
const MAX_CONTAINERS: usize = 5;
/// When the drains begin. Until then, clients create containers faster.
const DRAINS_START_MS: u64 = 3_000;

/// Gives the service `name` its share of [`VOLUMES`].
pub(in crate::services) fn mount_volumes(spec: &mut Value, name: &str) {
    let source = match name {
        "db" => "db-{{.Task.Slot}}",
        "worker" => {
            spec["Labels"]["berth.volumes"] = json!("files");
            "files"
        }
        _ => {
            spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([]);
            return;
        }
    };
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": source, "Target": "/data" }]);
    spec["Labels"]["berth.stateless"] = json!("false");
    if spec["Mode"]["Replicated"].is_null() {
        spec["Mode"] = json!({ "Replicated": { "Replicas": 1 } });
    }
}

impl World {
    pub(in crate::services) fn set_up_volumes(&mut self) {
        for name in VOLUMES {
            let host = self.rng.usize(..self.hosts.len());
            self.create_volume(host, name);
        }
        for host in 0..self.hosts.len() {
            self.write_status(host);
        }
    }

    /// Runs once per tick, also after the faults.
    pub(in crate::services) fn use_volumes(&mut self) {
        if self.now < RECOVERY_END_MS && self.happens_every(150) {
            self.write_to_volumes();
        }
        let state = Rc::clone(&self.keyspace.head);
        for moving in state.volume_moves.values() {
            if self.now < FAULTS_END_MS {
                self.disturb_move(moving);
            } else if moving.phase >= MovePhase::Committed {
                // Such a move waits for a lost host until the operator gives that up.
                self.remove_if_gone(host_index(&moving.source));
                self.remove_if_gone(host_index(&moving.target));
            }
        }
        if self.now >= FAULTS_END_MS {
            return;
        }
        self.start_created_containers();
        let (host, is_setting_up) = (self.rng.usize(..self.hosts.len()), self.now < DRAINS_START_MS);
        if !self.hosts[host].daemon.has_started() {
            return;
        }
        if state.containers.len() < MAX_CONTAINERS && self.happens_every(if is_setting_up { 700 } else { 4_000 }) {
            self.request_container(host);
        }
        // A volume that moves cannot be restored.
        let drain_interval = if self.workload == Workload::Backups {
            4_000
        } else {
            1_200
        };
        if !is_setting_up && self.happens_every(drain_interval) {
            self.drain_or_activate(host);
        }
        if self.happens_every(15_000)
            && let Some(id) = self.rng.choice(Vec::from_iter(state.containers.keys()))
        {
            self.stop_or_remove_container(id);
        }
    }

    /// Mostly activates the hosts that nothing is leaving, so that there are targets and volumes move back.
    pub(in crate::services) fn drain_or_activate(&mut self, host: usize) {
        let view = Rc::clone(&self.hosts[host].daemon.view);
        let is_idle =
            |id: &&HostId| view.availability(id) != Availability::Active && !view.volume_moves.contains_key(*id);
        if let Some(id) = view.hosts.keys().find(is_idle).filter(|_| self.percent_chance(85)) {
            return self.set_availability(host_index(id), Availability::Active);
        }
        let id = host_id(self.rng.usize(..self.hosts.len()));
        match drain_with_volumes(&view, &id) {
            Ok(transaction) => {
                self.log("drains with volumes", id);
                self.send(host, Origin::DetachedClient, transaction);
            }
            Err(error) => self.log("commands refused", error.to_string()),
        }
    }

    /// Strikes most often while the source's write of the next phase is on its way.
    fn disturb_move(&mut self, moving: &VolumeMove) {
        let (source, target) = (host_index(&moving.source), host_index(&moving.target));
        let is_critical = matches!(
            (moving.phase, self.hosts[source].daemon.mover.transfer()),
            (MovePhase::Copying, Some(Transfer::Copied)) | (MovePhase::Stopping, Some(Transfer::Verified))
        );
        if !self.happens_every(if is_critical { 400 } else { 5_000 }) {
            return;
        }
        let host = self.pick(&[source, target]);
        match self.rng.u32(..100) {
            ..25 => self.set_availability(source, Availability::Active),
            25..35 => self.set_availability(target, Availability::Pause),
            35..45 => {
                self.hosts[target].engine.disk.full_until = self.fault_end(1..4_000);
                self.log("full targets", &moving.target);
            }
            45..55 => self.create_namesake(moving),
            55..65 => {
                if let Some(id) = self.rng.choice(moving.containers.keys()) {
                    self.stop_or_remove_container(id);
                }
            }
            _ if self.scenario == Scenario::Timely || !self.hosts[host].daemon.has_started() => {}
            _ => {
                if moving.phase >= MovePhase::Committed {
                    self.log("faults after the commit", &moving.id);
                }
                self.inject_host_fault(host);
            }
        }
    }

    /// Creates an unrelated volume with the name of a moving one, at the own socket of the target or a later one.
    fn create_namesake(&mut self, moving: &VolumeMove) {
        let other = self.rng.usize(..self.hosts.len());
        let host = self.pick(&[host_index(&moving.target), other]);
        if let Some(name) = VOLUMES.into_iter().find(|name| moving.volumes.contains(*name))
            && !self.hosts[host].engine.disk.volumes.contains_key(name)
            && self.hosts[host].id != moving.source
            && !self.keyspace.head.is_replaced(&self.hosts[host].id, name)
        {
            self.create_volume(host, name);
            self.log("namesakes", format_args!("{name} on h{host}"));
        }
    }

    /// Requests a container with a shared volume, an anonymous one or both.
    fn request_container(&mut self, host: usize) {
        let id = ContainerId::new(&long_id(self.next_serial()));
        let view = Rc::clone(&self.hosts[host].daemon.view);
        let mut request = Request {
            name: id.short().to_owned(),
            asked: Some(self.hosts[host].id.clone()),
            ..Request::default()
        };
        request.image.id = IMAGE_ID.to_owned();
        if let Some(name) = self.pick(&[Some("logs"), Some("logs"), Some("files"), None]) {
            let Some((holder, _)) = view
                .status
                .iter()
                .find(|(host, status)| status.inventory.volumes.contains(name) && !view.is_replaced(host, name))
                .filter(|_| view.restore_of_volume(name).is_none())
            else {
                return;
            };
            request.requirements.bound = Some(Pin::volume(name));
            request.pins.push(ResourceLocation {
                tie: LocalResource::Volume(name.to_owned()),
                subject: Pin::volume(name),
                hosts: vec![holder.clone()],
                is_soft: false,
            });
        }
        if request.pins.is_empty() || self.rng.bool() {
            request.create = json!({ "Volumes": { ANONYMOUS_PATH: {} } });
        }
        self.send(host, Origin::DetachedClient, submit_create_request(&id, &request));
        self.history.volumes.containers.insert(id, Expectation::Requested);
    }

    /// The second half of `docker run`.
    pub(in crate::services) fn start_created_containers(&mut self) {
        let state = Rc::clone(&self.keyspace.head);
        for (id, container) in &state.containers {
            if self.history.volumes.containers.get(id) == Some(&Expectation::Requested)
                && container.is_created_on_assigned_host()
                && let Some(host) = container.host().map(host_index)
                && self.hosts[host].daemon.has_started()
                && self.start_container(host, id).is_ok()
            {
                self.hosts[host].daemon.is_notified = true;
                self.history.volumes.containers.insert(id.clone(), Expectation::Started);
            }
        }
    }

    /// Stops or removes a container at its host, or removes it through the store as for an unresponsive host.
    fn stop_or_remove_container(&mut self, id: &ContainerId) {
        let state = Rc::clone(&self.keyspace.head);
        let host = state
            .containers
            .get(id)
            .and_then(|one| one.instance_host())
            .map(host_index);
        let Some(host) = host.filter(|host| self.hosts[*host].daemon.has_started()) else {
            return;
        };
        self.history.volumes.containers.remove(id);
        self.hosts[host].daemon.is_notified = true;
        self.log("containers stopped or removed", id);
        match self.rng.u32(..3) {
            0 => self.hosts[host].engine.placed.stop(id),
            1 => self.remove_container(host, id),
            _ => {
                let removal = force_remove_container(&state, id, false).expect("a container");
                self.send(host, Origin::DetachedClient, removal);
            }
        }
    }
}
