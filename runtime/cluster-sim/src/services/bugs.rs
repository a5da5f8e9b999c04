//! Injected bugs in services. They alter transactions, views or the models, so production code needs no hooks.

use std::rc::Rc;
use std::sync::Arc;

use berth_scheduler::State;
use berth_scheduler::services::{Settings, TaskSpec, TaskState, keys};
use berth_wire::transaction::{Transaction, Write};
use serde_json::json;

use super::requests::Origin;
use super::world::World;

/// A deliberately injected bug in services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceBug {
    /// The scheduler takes a retired task to have stopped.
    EarlyStart,
    /// The scheduler updates all slots at once.
    Parallelism,
    /// The scheduler does not monitor the first batch.
    Monitor,
    /// A task is registered without its fence.
    Fence,
    /// A report is written without comparing the previous one.
    Report,
    /// The scheduler takes every service to be stateless.
    Volume,
    /// The scheduler deletes revisions and data without comparing the guard.
    Guard,
    /// A task gets the newest data of its secrets.
    SecretVersion,
    /// Docker's client is not recognized, so its poll never fails.
    UserAgent,
    /// The stored template differs from that of the same spec, as if an upgrade had changed a default.
    Template,
    /// Hosts write nothing back after a restore.
    WriteBack,
    /// The scheduler never deletes a revision.
    Cleanup,
}

impl ServiceBug {
    /// All bugs, each with the invariant that must detect it. A run with a bug checks no other one.
    pub const ALL: [(Self, u8); 12] = [
        (Self::EarlyStart, 1),
        (Self::Parallelism, 2),
        (Self::Monitor, 3),
        (Self::Fence, 4),
        (Self::Report, 4),
        (Self::Volume, 5),
        (Self::Guard, 7),
        (Self::SecretVersion, 7),
        (Self::UserAgent, 8),
        (Self::Template, 9),
        (Self::WriteBack, 9),
        (Self::Cleanup, 10),
    ];
}

fn distort_settings(view: &State, change: impl Fn(&mut Settings)) -> Rc<State> {
    let mut distorted = view.clone();
    for id in view.services.all.keys() {
        change(&mut Arc::make_mut(&mut distorted.services.all[id].value).current.settings);
    }
    Rc::new(distorted)
}

fn distort_revisions(view: &State, change: impl Fn(&mut TaskSpec)) -> Rc<State> {
    let mut distorted = view.clone();
    for id in view.services.revisions.keys() {
        change(&mut Arc::make_mut(&mut distorted.services.revisions[id].value).spec);
    }
    Rc::new(distorted)
}

fn end_retired_tasks(view: &State) -> Rc<State> {
    let mut distorted = view.clone();
    for task in view.services.tasks.values().filter(|task| task.is_retired()) {
        if let Some(report) = distorted.services.reports.get_mut(&task.id) {
            Arc::make_mut(&mut report.value).state = TaskState::Shutdown;
        }
    }
    Rc::new(distorted)
}

impl World {
    /// Returns `None` if no write is left.
    pub(super) fn distort_transaction(&self, origin: &Origin, mut transaction: Transaction) -> Option<Transaction> {
        let Transaction { conditions, writes } = &mut transaction;
        match (self.bug, origin) {
            (Some(ServiceBug::Fence), Origin::Announcer(id)) => conditions.retain(|one| one.key != keys::task(id)),
            (Some(ServiceBug::Report), Origin::Agent(id)) => conditions.retain(|one| one.key != keys::report(id)),
            (Some(ServiceBug::Guard), Origin::Scheduler) => conditions.retain(|one| one.key != keys::guard()),
            (Some(ServiceBug::Cleanup), Origin::Scheduler) => {
                let prefix = keys::revision("");
                writes.retain(|write| !matches!(write, Write::Delete(delete) if delete.key.starts_with(&prefix)));
                if writes.is_empty() {
                    return None;
                }
            }
            _ => {}
        }
        Some(transaction)
    }

    pub(super) fn scheduler_view(&self, host: usize) -> Rc<State> {
        let view = &self.hosts[host].daemon.view;
        match self.bug {
            Some(ServiceBug::EarlyStart) => end_retired_tasks(view),
            Some(ServiceBug::Parallelism) => distort_settings(view, |settings| settings.update.parallelism = 0),
            Some(ServiceBug::Monitor) => distort_settings(view, |settings| settings.update.monitor_ms = 0),
            Some(ServiceBug::Volume) => distort_settings(view, |settings| settings.is_stateless = true),
            Some(_) | None => Rc::clone(view),
        }
    }

    pub(super) fn agent_view(&self, host: usize) -> Rc<State> {
        let view = &self.hosts[host].daemon.view;
        if self.bug != Some(ServiceBug::SecretVersion) {
            return Rc::clone(view);
        }
        distort_revisions(view, |spec| {
            for file in &mut spec.files {
                if let Some(secret) = view.services.secrets.get(&file.secret) {
                    file.version.clone_from(&secret.version);
                }
            }
        })
    }

    pub(super) fn client_view(&self, host: usize) -> Rc<State> {
        let view = &self.hosts[host].daemon.view;
        if self.bug != Some(ServiceBug::Template) {
            return Rc::clone(view);
        }
        distort_revisions(view, |spec| spec.template["Runtime"] = json!("container"))
    }
}
