//! What an engine does with volumes and binds when it creates and starts a container.

use std::rc::Rc;

use berth_scheduler::volumes::orders::{check_creation, check_replacement};
use berth_scheduler::volumes::original_name;
use berth_wire::data::is_bind;

use super::users::USERS;
use crate::services::engine::Engine;
use crate::services::volumes::disk::{Mounts, Volume};
use crate::services::world::World;

/// Percentage of the sources that are on a disk of their own.
const SEPARATE_DISK_PERCENT: u32 = 50;

impl Engine {
    /// Whether a running container mounts the source.
    pub(super) fn uses(&self, source: &str) -> bool {
        let mut all = self.disk.mounts.iter();
        all.any(|(id, mounts)| mounts.values().any(|one| one == source) && self.has_process(id))
    }
}

impl World {
    pub(super) fn new_copy_id(&mut self) -> String {
        format!("c{:015x}", self.next_serial())
    }

    /// Creates a volume or directory unless it exists, or the cluster has a veto.
    pub(super) fn create_source(&mut self, host: usize, source: &str, is_explicit: bool) -> Result<(), String> {
        let (machine, view) = (&self.hosts[host], Rc::clone(&self.hosts[host].daemon.view));
        let disk = &machine.engine.disk;
        if disk.volumes.contains_key(source) {
            return Ok(());
        }
        if !is_explicit && disk.volumes.keys().any(|other| original_name(other) == Some(source)) {
            return Err(format!("volume {source} has moved to another host"));
        }
        if disk.expected.contains(source) && !machine.daemon.has_started() {
            return Err(format!("volume {source} has vanished"));
        }
        if !is_bind(source) {
            let vanished = check_replacement(&view, &machine.id, source).err();
            let veto = vanished.filter(|_| disk.expected.contains(source));
            let veto = veto.or_else(|| check_creation(&view, &machine.id, source, is_explicit).err());
            veto.map_or(Ok(()), |veto| Err(veto.message))?;
        }
        let volume = Volume {
            dataset: Some(0),
            copy: self.new_copy_id(),
            ..Volume::default()
        };
        self.log("sources created", format_args!("h{host} {source} {}", volume.copy));
        self.hosts[host].engine.disk.volumes.insert(source.to_owned(), volume);
        self.hosts[host].daemon.is_notified = true;
        Ok(())
    }

    /// Gives a new container its mounts.
    pub(in crate::services) fn attach_sources(&mut self, host: usize, id: &str, mounts: Mounts) -> Result<(), String> {
        for source in mounts.values().filter(|source| !is_bind(source)) {
            if !self.hosts[host].engine.disk.unmounted.contains_key(source) {
                self.create_source(host, source, false)?;
            }
        }
        self.hosts[host].engine.disk.mounts.insert(id.to_owned(), mounts);
        Ok(())
    }

    /// The engine's `prepare_mounts`.
    pub(in crate::services) fn prepare_mounts(&mut self, host: usize, id: &str) -> Result<(), String> {
        let sources = Vec::from_iter(self.hosts[host].engine.disk.mounts[id].values().cloned());
        for source in &sources {
            let engine = &self.hosts[host].engine;
            if !is_bind(source) && !engine.disk.volumes.contains_key(source) && engine.tasks.contains_key(id) {
                return Err(format!("volume {source} has vanished from this host"));
            }
            self.create_source(host, source, false)?;
            if self.hosts[host].engine.disk.volumes[source].mark.is_some() {
                return Err(format!("volume {source} is moving"));
            }
        }
        for source in &sources {
            let is_owed = USERS.iter().any(|user| user.source == source && user.is_owed);
            if is_owed && self.percent_chance(SEPARATE_DISK_PERCENT) {
                self.hosts[host].engine.disk.separate.insert(source.clone());
            }
            self.log("starts on data", format_args!("h{host} {id:.8} {source}"));
            self.check_data_start(host, id, source);
        }
        Ok(())
    }

    /// Whether the containers with data may start after a boot.
    pub(in crate::services) fn has_waited_for_peer(&self, host: usize) -> bool {
        self.now >= self.hosts[host].machine.booted_at
    }

    /// The host boots without the disks of some sources. A volume keeps its metadata, and shows the empty mount point.
    pub(super) fn detach_disks(&mut self, host: usize, until: u64) {
        let disk = &mut self.hosts[host].engine.disk;
        disk.late_until = until;
        for source in disk.separate.clone() {
            let is_there = disk.volumes.get(&source).is_some_and(|one| one.mark.is_none());
            if !is_there || disk.unmounted.contains_key(&source) {
                continue;
            }
            let real = disk.volumes.remove(&source).expect("a volume");
            if !is_bind(&source) {
                let empty = Volume {
                    writes: Vec::new(),
                    ..real.clone()
                };
                disk.volumes.insert(source.clone(), empty);
            }
            disk.unmounted.insert(source, real);
        }
    }

    pub(super) fn mount_late_disks(&mut self) {
        for host in &mut self.hosts {
            let disk = &mut host.engine.disk;
            if self.now >= disk.late_until && !disk.unmounted.is_empty() {
                disk.volumes.append(&mut disk.unmounted);
                host.daemon.is_notified = true;
            }
        }
    }
}
