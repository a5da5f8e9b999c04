//! The loop in which Docker's client waits for a deploy (`ServiceProgress` in docker/cli), and invariant 8.

use std::collections::BTreeMap;
use std::task::Poll;

use berth_cluster_model::State;
use berth_cluster_model::report::docker::{Filters, list_tasks, service_document};
use berth_cluster_model::services::{Service, TaskState};
use berth_wire::ids::HostId;
use serde_json::Value;

use super::bugs::ServiceBug;
use super::clients::{Command, MONITOR_MS};
use super::engine::is_broken;
use super::invariants::tolerates_failures;
use super::nemesis::Scenario;
use super::world::World;
use crate::invariants::{CheckResult, check_invariant};

/// The interval at which Docker's client polls.
const POLL_INTERVAL_MS: u64 = 200;
/// Swarm's task states in the client's order.
const STATES: [&str; 13] = [
    "new",
    "allocated",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
];

#[derive(Debug)]
pub(super) struct Wait {
    command: Command,
    next_poll: u64,
    converged_at: Option<u64>,
    /// Whether the host knew at the previous poll that the deploy had failed.
    had_failed: bool,
}

impl Wait {
    pub(super) fn new(command: Command) -> Self {
        Self {
            command,
            next_poll: 0,
            converged_at: None,
            had_failed: false,
        }
    }

    /// The service, unless a later command has superseded this one.
    fn service<'a>(&self, view: &'a State) -> Option<&'a Service> {
        let service = &*view.services.all.get(&self.command.service)?.value;
        let rollbacks = u64::from(!service.rollback_cause.is_empty());
        (service.generation == self.command.generation + rollbacks).then_some(service)
    }

    /// One iteration of the loop, which reads only Docker's documents and the hosts' liveness.
    fn poll(&mut self, view: &State, service: &Service, now: u64, is_docker_cli: bool) -> Poll<Result<(), String>> {
        let document = service_document(view, service, false);
        let status = &document["UpdateStatus"];
        match (status["State"].as_str(), self.converged_at) {
            (Some("paused" | "rollback_paused"), _) => return Poll::Ready(Err(status["Message"].to_string())),
            (Some("completed"), None) => return Poll::Ready(Ok(())),
            (_, Some(time)) if now >= time + MONITOR_MS => return Poll::Ready(Ok(())),
            _ => {}
        }
        let filters = Filters::from([
            ("service".to_owned(), vec![service.id.to_string()]),
            ("_up-to-date".to_owned(), vec!["true".to_owned()]),
        ]);
        let tasks: Vec<_> = list_tasks(view, &filters, is_docker_cli)
            .map_err(|error| error.to_string())?
            .collect();
        let replicas = document["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
        self.converged_at = has_converged(view, &tasks, replicas).then_some(self.converged_at.unwrap_or(now));
        self.next_poll = now + POLL_INTERVAL_MS;
        Poll::Pending
    }
}

/// Whether the least advanced task of each slot runs. In global mode, the slots are the listed tasks' nodes.
fn has_converged(view: &State, tasks: &[Value], replicas: Option<u64>) -> bool {
    let rank = |state: &Value| STATES.iter().position(|name| state.as_str() == Some(*name));
    let is_down = |task: &Value| {
        let host = task["NodeID"].as_str().and_then(HostId::from_field);
        host.is_some_and(|host| view.is_host_lost(&host))
    };
    let mut counted: Vec<&Value> = tasks
        .iter()
        .filter(|task| replicas.is_none() || !is_down(task))
        .collect();
    counted.sort_by_key(|task| (rank(&task["DesiredState"]), rank(&task["Status"]["State"])));
    let slot_field = if replicas.is_some() { "Slot" } else { "NodeID" };
    let mut slots = BTreeMap::new();
    for task in counted {
        let runs = task["DesiredState"] == "running" && task["Status"]["State"] == "running" && !is_down(task);
        slots.entry(task[slot_field].to_string()).or_insert(runs);
    }
    let running = slots.values().filter(|runs| **runs).count();
    replicas.map_or(running > 0 && running == slots.len(), |replicas| {
        running as u64 == replicas
    })
}

fn has_failed(view: &State, service: &Service) -> bool {
    !service.rollback_cause.is_empty()
        || view
            .services
            .status(service)
            .is_some_and(|status| !status.failure.is_empty())
}

impl World {
    pub(super) fn poll_waits(&mut self, host: usize) {
        let mut waits = std::mem::take(&mut self.hosts[host].daemon.waits);
        waits.retain_mut(|wait| self.now < wait.next_poll || self.poll_wait(host, wait));
        self.hosts[host].daemon.waits = waits;
    }

    /// Returns whether the client keeps waiting.
    fn poll_wait(&mut self, host: usize, wait: &mut Wait) -> bool {
        let view = self.client_view(host);
        // Docker's client follows a job with another loop.
        let Some(service) = wait
            .service(&view)
            .filter(|service| service.current.settings.job.is_none())
        else {
            return false;
        };
        let outcome = wait.poll(&view, service, self.now, self.bug != Some(ServiceBug::UserAgent));
        match &outcome {
            Poll::Pending => wait.had_failed = has_failed(&view, service),
            Poll::Ready(Err(message)) => self.log("deploys failed", format_args!("{}: {message}", service.id)),
            Poll::Ready(Ok(())) => {
                self.log("deploys succeeded", &service.id);
                self.record(self.check_success(&view, service, wait));
            }
        }
        outcome.is_pending()
    }

    /// With timely reports, the image tells whether a deploy has failed. Otherwise only the host's view can.
    fn check_success(&self, view: &State, service: &Service, wait: &Wait) -> CheckResult {
        let revision = &service.current.revision;
        let tasks = view
            .services
            .tasks_where(|task| task.revision == *revision && !task.is_retired());
        // A fault can end a task with exit code 0 before its image crashes.
        let has_broken_task = is_broken(view, revision) && tasks.iter().any(|one| one.state() != TaskState::Complete);
        let must_fail = self.scenario == Scenario::Timely
            && wait.command.new_image.is_some()
            && has_broken_task
            && !tolerates_failures(service);
        check_invariant(!must_fail && !wait.had_failed, 8, || {
            format!("the client succeeds after the failed {:?}", wait.command)
        })
    }

    pub(super) fn check_clients_ended(&self) -> CheckResult {
        let state = &self.keyspace.head;
        self.hosts
            .iter()
            .flat_map(|host| &host.daemon.waits)
            .try_for_each(|wait| {
                check_invariant(wait.service(state).is_none(), 8, || {
                    format!("the client still waits for {:?}", wait.command)
                })
            })
    }
}
