//! Stops and starts a service. Neither is a deploy: its generation, specs and status stay, so no job runs again and no
//! paused update continues.

use berth_wire::transaction::Transaction;

use super::constraints::restart::{has_given_up, has_succeeded};
use super::jobs::{cron_of, job_progress};
use super::{Service, guard, keys};
use crate::CommandError;
use crate::schema::{State, Stored, TransactionBuilder};

/// Stops or starts the service with this name or ID. `now` is in Unix nanoseconds.
///
/// # Errors
/// If there is no such service, or a host's version would keep a stopped one running.
pub fn set_stopped(state: &State, reference: &str, is_stopped: bool, now: i64) -> Result<Transaction, CommandError> {
    let old = state.services.find(reference)?;
    let has_effect = if is_stopped {
        !old.is_stopped && !has_run_ended(state, old)
    } else {
        old.is_stopped || has_failed_replica(state, old)
    };
    if !has_effect {
        return Ok(guard::finish(state, &mut TransactionBuilder::default()));
    }

    // Without tasks, only the record says where its data is.
    let mut writes = super::binds::before_removal(state, old);

    let service = Service {
        is_stopped,
        // The time always grows, so that it orders the copies of one generation after a restore, whatever the hosts'
        // clocks say.
        switched: Some(now.max(last_change(old) + 1)),
        ..Service::clone(old)
    };
    writes.set(keys::service(&service.id), &service);
    Ok(guard::finish(state, &mut writes))
}

/// When the service's document was last changed.
pub(crate) fn last_change(service: &Service) -> i64 {
    service.updated.max(service.switched.unwrap_or(0))
}

/// Whether it is a job without a schedule that has nothing left to run.
pub(crate) fn has_run_ended(state: &State, service: &Stored<Service>) -> bool {
    if service.current.settings.job.is_none() || cron_of(service).is_some() {
        return false;
    }

    let tasks: Vec<_> = state.services.tasks_of(&service.id).collect();
    let progress = job_progress(state, service, &tasks);
    let active = tasks.iter().filter(|stored| !stored.task.is_retired());
    let of_run = active.filter(|stored| stored.task.iteration == progress.iteration);
    of_run.filter(|task| has_given_up(service, **task)).count() >= progress.total
}

/// Whether the restart policy has left a replica down, which a start gives another chance.
fn has_failed_replica(state: &State, service: &Stored<Service>) -> bool {
    if service.current.settings.job.is_some() {
        return false;
    }
    let tasks = state.services.tasks_of(&service.id);
    let mut active = tasks.filter(|stored| !stored.task.is_retired());
    active.any(|task| has_given_up(service, task) && !has_succeeded(service, task))
}
