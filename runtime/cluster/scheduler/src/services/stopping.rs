//! Stops and starts a service. Neither is a deploy: its generation, specs and status stay, so no job runs again and no
//! paused update continues.

use berth_wire::transaction::Transaction;

use super::constraints::restart::{has_given_up, has_succeeded};
use super::jobs::{cron_of, job_progress};
use super::{Service, ServiceError, guard, keys};
use crate::model::{Feature, State, Stored, TransactionBuilder};

/// Stops or starts the service with this name or ID. `now` is in Unix nanoseconds.
///
/// # Errors
/// If there is no such service, or a host's version would keep a stopped one running.
pub fn set_stopped(state: &State, reference: &str, is_stopped: bool, now: i64) -> Result<Transaction, ServiceError> {
    let (old, mut writes) = (state.services.find(reference)?, TransactionBuilder::default());
    let has_effect = if is_stopped {
        !old.is_stopped && !has_run_ended(state, old)
    } else {
        old.is_stopped || has_failed_replica(state, old)
    };
    if has_effect {
        // Without tasks, only the record says where its data is.
        writes = super::binds::before_removal(state, old);
        Feature::Projects.require(state, "stopping or starting a service", &mut writes.0)?;
        let service = Service {
            is_stopped,
            // It orders the copies of one generation after a restore, whatever the hosts' clocks say.
            switched: Some(now.max(last_change(old) + 1)),
            ..Service::clone(old)
        };
        writes.set(keys::service(&service.id), &service);
    }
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
    let of_run = tasks
        .iter()
        .filter(|one| !one.task.is_retired() && one.task.iteration == progress.iteration);
    of_run.filter(|one| has_given_up(service, **one)).count() >= progress.total
}

/// Whether the restart policy has left a replica down, which a start gives another chance.
fn has_failed_replica(state: &State, service: &Stored<Service>) -> bool {
    let mut active = state
        .services
        .tasks_of(&service.id)
        .filter(|one| !one.task.is_retired());
    service.current.settings.job.is_none()
        && active.any(|one| has_given_up(service, one) && !has_succeeded(service, one))
}
