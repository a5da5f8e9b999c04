//! The last result and the next run of a scheduled job. Every host derives the same from the state, without a clock.

use berth_wire::jobs::{JobRun, ScheduleStatus};

use crate::causes::jobs::describe_run;
use crate::schema::{State, Stored};
use crate::services::Service;
use crate::services::cron::Schedule;
use crate::services::jobs::cron_of;
use crate::services::jobs::runs::{handled_until, last_runs, minute_in_seconds};

/// `None` unless the service has a valid schedule.
pub(crate) fn schedule_status(state: &State, service: &Stored<Service>) -> Option<ScheduleStatus> {
    let schedule = Schedule::parse(cron_of(service)?).ok()?;
    let zone = schedule.zone();

    let status = state.services.statuses.get(&service.id).map(|status| &*status.value);
    let next_run = schedule
        .next_after(handled_until(service, status))
        .filter(|_| !service.is_stopped);
    let last_runs = last_runs(state, service);

    let describe = |run: &JobRun| describe_run(run, &zone.render(u64::try_from(run.began / 60).unwrap_or(0)));
    let mut clauses = vec![last_runs.first().map_or_else(|| "no run yet".to_owned(), describe)];
    clauses.extend(next_run.map(|minute| format!("next run {}", zone.render(minute))));

    Some(ScheduleStatus {
        last_runs,
        next_run: next_run.map(minute_in_seconds),
        summary: clauses.join("; "),
        zone: zone.name().to_owned(),
    })
}
