//! A host's volumes, and the rules by which its engine guards those that move. All of it survives a reboot.

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::volumes::mover::Mark;
use berth_cluster_model::volumes::{old_copy_name, original_name};
use berth_wire::data::{Found, Notes, SaveCount, is_bind};
use berth_wire::ids::{ContainerId, CopyId};

/// The names of a container's volumes, by mount point.
pub(in crate::services) type Mounts = BTreeMap<String, String>;

/// The default is the empty volume that an engine creates for an unknown name.
#[derive(Debug, Clone, Default)]
pub(in crate::services) struct Volume {
    /// Identifies the data of which this is a copy. Volumes with the same name can be unrelated.
    pub(in crate::services) dataset: Option<usize>,
    /// The engine's ID of the copy; `None` for an empty volume, and for an incoming one until it has its contents.
    pub(in crate::services) copy: Option<CopyId>,
    pub(in crate::services) restored_from: Option<CopyId>,
    /// The time of each write.
    pub(in crate::services) writes: Vec<u64>,
    pub(in crate::services) mark: Option<Mark>,
}

impl Volume {
    pub(in crate::services) fn is_incoming(&self) -> bool {
        self.mark.as_ref().is_some_and(|mark| mark.is_incoming)
    }
}

/// What a source had when its disk was mounted over it.
#[derive(Debug, Clone)]
pub(in crate::services) struct Underneath {
    pub(in crate::services) changed: i64,
    pub(in crate::services) writes: Vec<u64>,
}

#[derive(Debug, Clone, Default)]
pub(in crate::services) struct Disk {
    /// By name. The directories of binds are here too, by path.
    pub(in crate::services) volumes: BTreeMap<String, Volume>,
    /// The downloaded volumes of each restore.
    pub(in crate::services) staged: BTreeMap<String, BTreeMap<String, Volume>>,
    /// The mounts of tasks and placed containers, by container ID.
    pub(in crate::services) mounts: BTreeMap<ContainerId, Mounts>,
    /// Before this time, the disk has no space for a copy.
    pub(in crate::services) full_until: u64,
    /// The sources that are on a disk of their own.
    pub(in crate::services) separate: BTreeSet<String>,
    /// Those whose disk is mounted only at `late_until`.
    pub(in crate::services) unmounted: BTreeMap<String, Volume>,
    pub(in crate::services) late_until: u64,
    /// What each of those has meanwhile.
    pub(in crate::services) instead: BTreeMap<String, Found>,
    pub(in crate::services) underneath: BTreeMap<String, Underneath>,
    /// When each source was last written.
    pub(in crate::services) written_at: BTreeMap<String, i64>,
    /// When each source was copied back from its disk, until its next start.
    pub(in crate::services) moved_back: BTreeMap<String, i64>,
    /// The saver's list of the volumes that have a snapshot.
    pub(in crate::services) expected: BTreeSet<String>,
    pub(in crate::services) notes: Notes,
    /// The counts of snapshots that lie with the volumes.
    pub(in crate::services) beside_metadata: Notes,
}

/// An ID for a container, or the name of an anonymous volume.
pub(in crate::services) fn long_id(serial: u64) -> String {
    format!("{serial:08x}").repeat(8)
}

/// A copy's ID as documents and traces have it, where `""` stands for none.
pub(in crate::services) fn copy_field(copy: Option<&CopyId>) -> &str {
    copy.map_or("", CopyId::as_str)
}

fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit())
}

impl Disk {
    /// The volumes that the host's status lists.
    pub(in crate::services) fn inventory(&self) -> BTreeSet<String> {
        let listed = self
            .volumes
            .iter()
            .filter(|(name, volume)| !volume.is_incoming() && !is_anonymous(name) && !is_bind(name));
        listed.map(|(name, _)| name.clone()).collect()
    }

    /// The engine's `noted_saves`. A volume's metadata is always on the disk of its data here.
    pub(in crate::services) fn saves(&self, name: &str, copy: Option<&CopyId>) -> Option<SaveCount> {
        let copy = copy?.as_str();
        let in_notes = self.notes.saves(name, copy)?;
        Some(SaveCount {
            count: in_notes.max(self.beside_metadata.saves(name, copy).unwrap_or(0)),
            is_with_data: true,
            lowest: in_notes,
        })
    }

    /// The listed volumes that have data and are no old copies.
    pub(in crate::services) fn current_copies(&self) -> impl Iterator<Item = String> {
        let names = self.inventory().into_iter();
        names.filter(move |name| original_name(name).is_none() && self.volumes[name].dataset.is_some())
    }

    pub(in crate::services) fn marks(&self) -> impl Iterator<Item = (&String, &Mark)> {
        self.volumes
            .iter()
            .filter_map(|(name, volume)| Some((name, volume.mark.as_ref()?)))
    }

    /// The containers, running or not, that mount one of these volumes.
    pub(in crate::services) fn users(&self, names: &BTreeSet<String>) -> impl Iterator<Item = (&ContainerId, &Mounts)> {
        self.mounts
            .iter()
            .filter(move |(_, mounts)| mounts.values().any(|name| names.contains(name)))
    }

    fn get_or_create(&mut self, name: &str) -> Result<&Volume, String> {
        if !self.volumes.contains_key(name) && self.volumes.keys().any(|other| original_name(other) == Some(name)) {
            return Err(format!("volume {name} has moved to another host"));
        }
        Ok(self.volumes.entry(name.to_owned()).or_default())
    }

    /// Gives a new container its volumes, which may be marked.
    pub(in crate::services) fn attach(&mut self, id: &ContainerId, mounts: Mounts) -> Result<(), String> {
        for name in mounts.values() {
            self.get_or_create(name)?;
        }
        self.mounts.insert(id.clone(), mounts);
        Ok(())
    }

    /// Fails unless the container may start on its volumes.
    pub(in crate::services) fn acquire(&mut self, id: &ContainerId) -> Result<(), String> {
        for name in self.mounts[id].clone().into_values() {
            if self.get_or_create(&name)?.mark.is_some() {
                return Err(format!("volume {name} is moving"));
            }
        }
        Ok(())
    }

    pub(in crate::services) fn set_mark(&mut self, name: &str, mark: Option<Mark>) {
        self.volumes.get_mut(name).expect("an observed volume").mark = mark;
    }

    /// Removes a volume on purpose.
    pub(in crate::services) fn remove(&mut self, name: &str) -> Option<Volume> {
        self.separate.remove(name);
        self.unmounted.remove(name);
        self.expected.remove(name);
        self.notes.0.remove(name);
        self.beside_metadata.0.remove(name);
        self.underneath.remove(name);
        self.written_at.remove(name);
        self.moved_back.remove(name);
        self.volumes.remove(name)
    }

    pub(in crate::services) fn set_aside(&mut self, name: &str) {
        let mut volume = self.remove(name).expect("an observed volume");
        let mark = volume.mark.take().expect("a marked volume");
        self.volumes.insert(old_copy_name(name, &mark.move_id), volume);
    }
}
