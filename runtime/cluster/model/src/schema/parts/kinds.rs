//! What the parts of a host's status, a balancer and a record of volumes are.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use berth_wire::docker::ContainerSummary;
use berth_wire::ids::{HostId, ServiceId, ShortContainerId};
use berth_wire::maps::CollectMap as _;
use serde::{Deserialize, Serialize};

use super::{Divided, Divisible, hash};
use crate::schema::network::{Balancer, BalancerTask};
use crate::schema::slot_volumes::{SlotVolumes, VolumeCopy};
use crate::schema::{CompletedMove, StoredStatus};

/// Ports and hashes come by the thousand and are smaller than a key, so their lists have at most this many parts.
const MAX_GROUPS: u64 = 32;

/// A name that is one segment of a key, and neither hidden nor the head's.
fn part_name(list: &str, id: &str) -> String {
    format!("{list}-{}", id.replace('%', "%25").replace('/', "%2f"))
}

fn groups<T: ToString>(items: BTreeSet<T>) -> BTreeMap<u64, Vec<T>> {
    let mut groups: BTreeMap<u64, Vec<T>> = BTreeMap::new();
    for item in items {
        groups
            .entry(hash("", &item.to_string()) % MAX_GROUPS)
            .or_default()
            .push(item);
    }
    groups
}

/// A part has its task's ID as its name.
impl Divisible for Balancer {
    const KIND: &'static str = "balancers";
    type Id = ServiceId;
    type Part = BalancerTask;

    fn add(&mut self, part: BalancerTask) {
        self.tasks.push(part);
    }
}

impl Divisible for SlotVolumes {
    const KIND: &'static str = "slot-volumes";
    type Id = HostId;
    type Part = (String, VolumeCopy);

    fn add(&mut self, (name, copy): Self::Part) {
        self.volumes.insert(name, copy);
    }
}

impl SlotVolumes {
    pub(crate) fn divide(mut self) -> Divided<Self> {
        let volumes = take(&mut self.volumes).into_iter();
        let parts = volumes.map(|part| (part_name("volume", &part.0), part)).collect_map();
        Divided { fields: self, parts }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StatusPart {
    Container(Box<ContainerSummary>),
    // These four have a container's short ID.
    Placed(ShortContainerId),
    Services(ShortContainerId, BTreeSet<String>),
    SelfRegistered(ShortContainerId),
    Unhealthy(ShortContainerId),
    Image(String, Vec<String>),
    Network(String, String),
    Volume(String),
    MoreVolumes(Vec<u32>),
    Ports(Vec<String>),
    Move(CompletedMove),
}

impl Divisible for StoredStatus {
    const KIND: &'static str = "status";
    type Id = HostId;
    type Part = StatusPart;

    fn add(&mut self, part: StatusPart) {
        let inventory = &mut self.host.inventory;
        let monitoring = &mut self.monitoring;
        match part {
            StatusPart::Container(row) => self.host.containers.push(*row),
            StatusPart::Placed(id) => _ = self.placed.insert(id),
            StatusPart::Services(id, names) => _ = monitoring.services.insert(id, names),
            StatusPart::SelfRegistered(id) => _ = monitoring.self_registered.insert(id),
            StatusPart::Unhealthy(id) => _ = monitoring.unhealthy.insert(id),
            StatusPart::Image(id, names) => _ = inventory.images.insert(id, names),
            StatusPart::Network(id, name) => _ = inventory.networks.insert(id, name),
            StatusPart::Volume(name) => _ = inventory.volumes.insert(name),
            StatusPart::MoreVolumes(hashes) => monitoring.more_volumes.get_or_insert_default().extend(hashes),
            StatusPart::Ports(ports) => inventory.reserved.ports.extend(ports),
            StatusPart::Move(completed) => monitoring.moves.push(completed),
        }
    }
}

impl StoredStatus {
    /// Moves each item of the status's lists into a part of its own, so that a change rewrites only that part. A part's
    /// name decides where its item is in the list when that is put together again.
    pub(super) fn divide(mut self) -> Divided<Self> {
        let mut parts = BTreeMap::new();
        let inventory = &mut self.host.inventory;
        let monitoring = &mut self.monitoring;

        for row in take(&mut self.host.containers) {
            // The time is inverted so that the newest container sorts first, as in an engine's list.
            let sort_key = format!("{:016x}-{}", i64::MAX.abs_diff(row.created), row.id);
            parts.insert(part_name("container", &sort_key), StatusPart::Container(Box::new(row)));
        }
        for id in take(&mut self.placed) {
            parts.insert(part_name("placed", id.as_str()), StatusPart::Placed(id));
        }

        for (id, names) in take(&mut monitoring.services) {
            parts.insert(part_name("services", id.as_str()), StatusPart::Services(id, names));
        }
        for id in take(&mut monitoring.self_registered) {
            parts.insert(
                part_name("self-registered", id.as_str()),
                StatusPart::SelfRegistered(id),
            );
        }
        for id in take(&mut monitoring.unhealthy) {
            parts.insert(part_name("unhealthy", id.as_str()), StatusPart::Unhealthy(id));
        }

        for (id, names) in take(&mut inventory.images) {
            parts.insert(part_name("image", &id), StatusPart::Image(id, names));
        }
        for (id, name) in take(&mut inventory.networks) {
            parts.insert(part_name("network", &id), StatusPart::Network(id, name));
        }
        for name in take(&mut inventory.volumes) {
            parts.insert(part_name("volume", &name), StatusPart::Volume(name));
        }

        for (group, hashes) in groups(monitoring.more_volumes.as_mut().map(take).unwrap_or_default()) {
            parts.insert(format!("more-volumes-{group}"), StatusPart::MoreVolumes(hashes));
        }
        for (group, ports) in groups(take(&mut inventory.reserved.ports)) {
            parts.insert(format!("ports-{group}"), StatusPart::Ports(ports));
        }

        for completed in take(&mut monitoring.moves) {
            let sort_key = format!(
                "{:012}-{}-{}",
                completed.time, completed.container, completed.generation
            );
            parts.insert(part_name("move", &sort_key), StatusPart::Move(completed));
        }

        Divided { fields: self, parts }
    }
}
