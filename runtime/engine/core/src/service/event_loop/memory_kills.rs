//! Reports the kills for memory in running containers.

use super::EventLoop;
use crate::host::memory_kills::read_counter;
use crate::model::build::BUILD_CONTAINER_LABEL;
use crate::model::clock;
use crate::model::container::Status;

impl EventLoop {
    pub(super) fn watch_memory_kills(&self, id: &str) {
        let entry = &self.containers[id];
        if entry.container.run.status == Status::Running {
            self.actions.watch_memory_kills(&entry.container, entry.run.subscribe());
        }
    }

    /// Reads the counter here, so that a late input cannot bring the count of an earlier run.
    pub(super) fn on_memory_kill(&mut self, id: &str) {
        let Some(entry) = self.containers.get(id) else { return };
        let run = &entry.container.run;
        let Some(counter) = read_counter(&entry.container) else {
            return;
        };
        if run.status != Status::Running || run.kills.counter == Some(counter) {
            return;
        }

        let (now, mut new) = (clock::now(), 0);
        self.update_in_memory(id, |container| new = container.run.count_kills(counter, now));
        self.report_memory_kills(id, new, now);
    }

    /// Lists a container's new kills, if there are any, and sends one event for them.
    pub(super) fn report_memory_kills(&mut self, id: &str, count: u64, time: i64) {
        if count == 0 {
            return;
        }

        let container = &self.containers[id].container;
        let shared = &self.actions.shared;
        let peak = shared.launcher.memory_peak(&self.actions.cgroup_path(container));
        shared.meter.count_memory_kills(container, count, peak);

        // A build tells its own client why it has failed.
        if !container.config.labels.contains_key(BUILD_CONTAINER_LABEL) {
            self.actions.shared.memory_kills.add(container, count, time);
            self.unsaved_kills.insert(id.to_owned());
        }
        self.emit(container, "oom", []);
    }

    /// Saves the list together with the counters that it covers. After a crash, the cgroups tell the rest.
    pub(super) fn save_memory_kills(&mut self) {
        if self.unsaved_kills.is_empty() {
            return;
        }

        self.actions.shared.memory_kills.save();
        for id in std::mem::take(&mut self.unsaved_kills) {
            let entry = self.containers.get(&id);
            if entry.is_some_and(|entry| entry.container.run.status == Status::Running) {
                self.update_without_sync(&id, |_| ());
            }
        }
    }
}
