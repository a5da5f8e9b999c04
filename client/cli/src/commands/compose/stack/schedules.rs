//! Runs scheduled jobs now, for `berth compose restart JOB`. The tasks are the job's own, and so is their log.

use std::time::{Duration, Instant};

use berth_compose::stack::StackService;
use berth_sdk::EngineClient;
use berth_wire::docker::Empty;
use berth_wire::jobs::{BegunRun, JobRun, RunState};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};

use crate::commands::compose::state::confirmed_stack_status;
use crate::commands::documents;
use crate::plumbing::exit::Failure;
use crate::plumbing::progress::Progress;
use crate::plumbing::terminal::as_single_line;

/// A poll writes nothing and asks no engine, but a run may last for hours.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Outlasts an election. The command fails after this time without quorum, or without a host for a task.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);
/// The default of `berth.deadline`. The command fails once the run has only waited or retried for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs those of `services` that have a schedule, one after the other, and fails with the first run that does.
pub(super) async fn run_now(client: &EngineClient, project: &str, services: &[&StackService]) -> Result<(), Failure> {
    for job in services.iter().filter(|service| !service.cron.is_empty()) {
        let iteration = begin(client, job).await?;

        let mut progress = Progress::new(false);
        let subject = format!("Job {}", job.name);
        progress.show_pending(&subject, "Running");
        let failure = wait(client, project, &job.id, iteration).await?;
        progress.set_state(&subject, if failure.is_none() { "Completed" } else { "Failed" });
        progress.finish();

        if let Some(cause) = failure {
            let name = job.compose_name();
            return Err(Failure::usage(message!(
                "job {name}: {}. See its log: {}",
                as_single_line(cause),
                Remedy::new("compose logs").arg(name)
            )));
        }
    }
    Ok(())
}

/// Returns the iteration of the new run.
async fn begin(client: &EngineClient, job: &StackService) -> Result<u64, Failure> {
    let path = format!("/berth/services/{}/run", job.id);
    let begun: BegunRun = documents::post(client, &path, &Empty).await?;
    Ok(begun.iteration)
}

/// Polls until the run has ended. Returns `None` if it has succeeded, and otherwise what is wrong. A first attempt may
/// take any time. An error means that the status cannot be read.
async fn wait(client: &EngineClient, project: &str, id: &str, iteration: u64) -> Result<Option<Message>, Failure> {
    let mut last_running = Instant::now();
    let mut last_unblocked = last_running;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_blocked = last_unblocked.elapsed() >= BLOCKED_TIMEOUT;
        let status = match confirmed_stack_status(client, project).await {
            Err(_) if !is_blocked => continue,
            status => status?,
        };

        let Some(job) = status.services().find(|service| service.id == id) else {
            return Ok(Some("another client has removed it".into()));
        };
        let mut runs = job.schedule.iter().flat_map(|schedule| &schedule.last_runs);
        let Some(JobRun { state, error, .. }) = runs.find(|run| run.iteration == iteration) else {
            return Ok(Some("another run has replaced this one".into()));
        };

        match state {
            RunState::Succeeded => return Ok(None),
            RunState::Failed => return Ok(Some(status.message(error))),
            RunState::Interrupted => return Ok(Some("its run has ended without a result".into())),
            RunState::Running => last_running = Instant::now(),
            RunState::Pending | RunState::Retrying => {}
        }

        let lacks_host = job.running == 0 && job.tasks.iter().any(|task| task.is_active && task.host.is_empty());
        if (lacks_host && is_blocked) || last_running.elapsed() >= STALL_TIMEOUT {
            return Ok(Some(message!(
                "its run makes no progress, but goes on: {}",
                job.problem()
            )));
        }
        if !lacks_host {
            last_unblocked = Instant::now();
        }
    }
}
