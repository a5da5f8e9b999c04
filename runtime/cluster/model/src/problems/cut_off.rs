//! The crashed tasks of a host without quorum. Its engine says what runs, and the last known state only what should.

use berth_wire::problems::{ProblemKind, Severity};

use super::OwnHost;
use super::containers::explain_by_log;
use super::findings::Findings;
use super::services::subject_of;
use crate::causes::problems::WorkloadProblem;
use crate::schema::State;
use crate::services::Task;
use crate::services::constraints::SlotId;

/// Each is only a warning, since other replicas may serve, and a majority elsewhere may have replaced the task.
pub(super) fn examine_tasks(state: &State, own: &OwnHost, findings: &mut Findings) {
    for id in &own.crashed {
        let Some(task) = state.services.tasks.get(id.as_str()) else {
            continue;
        };
        let Some(service) = state.services.all.get(&task.service) else {
            continue;
        };
        if service.is_leaving() || service.current.settings.job.is_some() || !leaves_slot_empty(state, own, task) {
            continue;
        }

        let cause = WorkloadProblem::CrashedWithoutQuorum {
            host_name: own.name.clone(),
        };
        let problem = findings.add(
            ProblemKind::ServiceDegraded,
            subject_of(service),
            Severity::Warning,
            cause,
        );
        explain_by_log(problem, state, own.id.as_ref(), id.as_str(), &task.name(&service.name));
    }
}

/// Whether the task's slot is still wanted, has not gone to another host, and has run nothing here since.
fn leaves_slot_empty(state: &State, own: &OwnHost, crashed: &Task) -> bool {
    let tasks = state
        .services
        .tasks_of(&crashed.service)
        .map(|stored| &*stored.task.value);
    let slot = Vec::from_iter(tasks.filter(|task| SlotId::of(task) == SlotId::of(crashed)));

    let takes_its_place = |task: &&Task| {
        let row = own.containers.iter().find(|row| row.id == task.id.as_str());
        match row.map(|row| row.state.as_str()) {
            None => !task.is_retired() && task.host.is_some() && task.host != own.id,
            Some("created") => false,
            Some("exited") => task.sequence > crashed.sequence,
            Some(_) => true,
        }
    };
    slot.iter().any(|task| !task.is_retired()) && !slot.iter().any(takes_its_place)
}
