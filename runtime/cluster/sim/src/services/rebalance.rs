//! The operator who adds hosts and rebalances services, some of which have a placement preference.

use std::rc::Rc;

use berth_cluster_model::State;
use berth_cluster_model::services::rebalance::{order_move, propose_moves};
use berth_wire::cluster::Availability;
use berth_wire::ids::{HostId, TaskId};
use serde_json::{Value, json};

use super::requests::Origin;
use super::world::{FAULTS_END_MS, World};

/// Until this time only one host is active, so that the services begin out of balance.
const EXPANSION_TIME_MS: u64 = 3_000;

impl World {
    /// Gives a service enough replicas for several moves, and sometimes a preference.
    pub(super) fn make_spreadable(&mut self, spec: &mut Value) {
        if spec["Mode"]["Replicated"].is_object() {
            spec["Mode"]["Replicated"]["Replicas"] = json!(self.rng.u64(3..=6));
            if self.percent_chance(40) {
                spec["TaskTemplate"]["Placement"]["Preferences"] =
                    json!([{ "Spread": { "SpreadDescriptor": "node.labels.disk" } }]);
            }
        }
    }

    pub(super) fn set_spare_hosts(&mut self, availability: Availability) {
        (1..self.hosts.len()).for_each(|host| self.set_availability(host, availability));
    }

    /// Orders all proposed moves at once, which leaves their pace to the scheduler.
    pub(super) fn rebalance(&mut self) {
        if self.now == EXPANSION_TIME_MS {
            self.set_spare_hosts(Availability::Active);
        }
        if self.now >= FAULTS_END_MS || !self.happens_every(2_000) {
            return;
        }
        let host = self.rng.usize(..self.hosts.len());
        let view = Rc::clone(&self.hosts[host].daemon.view);
        for row in propose_moves(&view) {
            match order_move(&view, &row.id, &HostId::new(&row.to)) {
                Ok(transaction) => self.send(host, Origin::DetachedClient, transaction),
                Err(error) => self.log("commands refused", error.to_string()),
            }
        }
    }

    /// Counts the tasks that a write of the scheduler has placed by an order or a preference.
    pub(super) fn count_placements(&mut self, before: &State, after: &State) {
        let (old, new) = (&before.services, &after.services);
        for task in new
            .tasks
            .values()
            .filter(|task| task.index > before.index && task.host.is_some())
        {
            if old.tasks.get(&task.id).is_some_and(|task| task.host.is_some()) {
                continue;
            }
            let is_in_slot = |id: &TaskId| {
                old.tasks
                    .get(id)
                    .is_some_and(|one| one.service == task.service && one.slot == task.slot)
            };
            if old
                .orders
                .iter()
                .any(|(id, order)| task.is_on(&order.to) && is_in_slot(id))
            {
                self.log("tasks rebalanced", &task.id);
            }
            if new
                .all
                .get(&task.service)
                .is_some_and(|one| !one.current.settings.spread_labels.is_empty())
            {
                self.log("tasks with a preference", &task.id);
            }
        }
    }
}
