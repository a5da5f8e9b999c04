//! Restarts of tasks in place, on a host that cannot reach a quorum.

use berth_cluster_model::services::offline::tasks_to_restart;
use berth_wire::ids::TaskId;

use super::engine::{Behavior, is_running};
use super::world::World;
use crate::invariants::{CheckResult, check_invariant};

/// How long a host is without quorum before it restarts tasks.
const OFFLINE_TIMEOUT_MS: u64 = 5_000;
/// The least restart delay, which exceeds that of every simulated service.
const RESTART_INTERVAL_MS: u64 = 1_000;

impl World {
    pub(super) fn restart_offline_tasks(&mut self, host: usize) {
        let is_online = self.reaches_store(host);
        let machine = &mut self.hosts[host];
        let daemon = &mut machine.daemon;
        match daemon.offline_restart_due {
            _ if is_online => daemon.offline_restart_due = None,
            None => {
                daemon.offline_restart_due = Some(self.now + OFFLINE_TIMEOUT_MS);
                if !daemon.has_started() {
                    machine.engine.reload();
                }
            }
            Some(due) if self.now < due => {}
            Some(_) => {
                daemon.offline_restart_due = Some(self.now + RESTART_INTERVAL_MS);
                let mut ids = tasks_to_restart(&daemon.view, &machine.engine.tasks, &machine.saved);
                ids.retain(|id| !daemon.steps.contains_key(id));
                ids.into_iter().for_each(|id| self.restart_in_place(host, id));
            }
        }
    }

    fn restart_in_place(&mut self, host: usize, id: TaskId) {
        if self.acquire_volumes(host, id.container()).is_err() {
            return;
        }
        self.record(self.check_restart(host, &id));
        let machine = &mut self.hosts[host];
        let task = machine.engine.task_mut(&id);
        task.was_interrupted = false;
        let behavior = self
            .history
            .revisions
            .get(&task.record.revision)
            .map_or(Behavior::Works, |one| Behavior::of(one));
        machine.engine.start(&id, behavior, self.now);
        machine.daemon.is_notified = true;
        self.log("restarts without quorum", &id);
        self.history.restarted.insert(id);
    }

    fn check_restart(&self, host: usize, id: &TaskId) -> CheckResult {
        let local = &self.hosts[host].engine.tasks;
        let task = &local[id].record;
        check_invariant(task.iteration.is_none(), 6, || {
            format!("a job restarts in place: {task:?}")
        })?;
        check_invariant(!task.is_retired(), 4, || format!("a released task restarts: {task:?}"))?;
        let rival = local
            .values()
            .find(|other| is_running(other) && other.record.service == task.service && other.record.slot == task.slot);
        check_invariant(rival.is_none(), 1, || format!("task {id} restarts beside {rival:?}"))
    }
}
