//! The changes of services and stacks that have not arrived.

use berth_wire::deploys::{DeployPhase, StepPhase};
use berth_wire::ids::TaskId;
use berth_wire::message::Message;
use berth_wire::order::Command;
use berth_wire::problems::{ProblemKind, Severity, Subject, SubjectKind};
use berth_wire::reasons::Reason;
use berth_wire::releases::ReleaseOutcome;

use super::findings::{Findings, seconds};
use super::services::{Replicas, explain_by_task, fault_of, subject_of};
use super::slots::{OwnTrouble, Slots};
use crate::causes::problems::{Advice, Fault, WorkloadProblem};
use crate::schema::State;
use crate::services::deploys::order;
use crate::services::releases::{self, has_revision};
use crate::services::summary::failure_message;
use crate::services::{Change, DeployResult, History, Phase, Release, Service, TaskRef};

/// A canary that has waited this long for its promotion has probably been forgotten.
const CANARY_WARNING_SECONDS: i64 = 24 * 3600;

/// A service whose deploy has failed, or was rolled back by itself.
pub(super) struct FailedDeploy<'a> {
    state: &'a State,
    service: &'a Service,
    failure: Message,
    /// False once a rollback has brought back the old version.
    pub(super) is_unsettled: bool,
}

impl<'a> FailedDeploy<'a> {
    pub(super) fn find(state: &'a State, service: &'a Service) -> Option<Self> {
        let status = state.services.status(service);
        let failure = failure_message(service, status)?;

        // A later release that has the old version need not touch the service, which then keeps its failure.
        let is_unsettled = status.is_none_or(|status| status.phase != Phase::Completed);
        let last_release = history_of(state, service).and_then(|history| history.releases.last());
        if !is_unsettled && last_release.is_some_and(|last| last.is_good() && last.time > service.updated) {
            return None;
        }
        Some(Self {
            state,
            service,
            failure,
            is_unsettled,
        })
    }

    /// Whether a slot's trouble is with the version that has not come up.
    pub(super) fn has_caused(&self, trouble: &OwnTrouble) -> bool {
        let task = self.state.services.task(&trouble.task);
        self.is_unsettled && task.is_some_and(|stored| stored.task.revision == self.service.current.revision)
    }

    /// `trouble` is the worst of those that the deploy has caused.
    pub(super) fn report(
        &self,
        slots: &Slots,
        replicas: Replicas,
        trouble: Option<&OwnTrouble>,
        findings: &mut Findings,
    ) {
        let Self { state, service, .. } = *self;
        let named_task = failed_task(state, &self.failure);
        let task = trouble
            .and_then(|trouble| state.services.task(&trouble.task))
            .or(named_task);
        let fault = match task {
            Some(task) => fault_of(task, trouble.map_or(1, |trouble| trouble.failures)),
            None => fault_without_task(&self.failure),
        };

        let is_rolled_back = !service.rollback_cause.is_empty();
        let outcome = self.outcome(slots, replicas).map(Message::from);
        let cause = WorkloadProblem::DeployFailed {
            is_rolled_back,
            fault,
            outcome,
        };
        let problem = findings.add(ProblemKind::DeployFailed, subject_of(service), Severity::Warning, cause);
        let problem = match task {
            Some(task) => explain_by_task(problem, state, service, task),
            None => problem
                .quote(self.failure.text())
                .advise([Advice::Explain(&service.name)]),
        };

        let failed = named_task.and_then(|task| Some(task.report?.time));
        let since = failed.or(is_rolled_back.then_some(service.updated));
        // Scaling makes a generation too, so that identifies only a failure without a task.
        let incident = match failed_task_id(&self.failure) {
            Some(task) => format!("task {task}"),
            None => format!("generation {}", service.generation),
        };
        problem
            .since(since.map(seconds))
            .incident(incident)
            .advise(self.way_back());
    }

    /// What serves in spite of the failure.
    fn outcome(&self, slots: &Slots, Replicas { serving, wanted }: Replicas) -> Option<WorkloadProblem> {
        let service = self.service;
        let is_rolled_back = !service.rollback_cause.is_empty();
        let is_old = |revision: &String| (*revision == service.current.revision) == is_rolled_back;
        let old = slots.serving.iter().filter(|(revision, _)| is_old(revision));
        let Some((revision, &count)) = old.max_by_key(|(_, count)| **count) else {
            return (serving > 0).then_some(WorkloadProblem::Serving { serving, wanted });
        };

        let releases = history_of(self.state, service)
            .into_iter()
            .flat_map(|history| &history.releases);
        let mut good = releases.filter(|release| release.is_good());
        let release = good.rfind(|release| has_revision(self.state, release, &service.name, revision));
        Some(WorkloadProblem::OldVersionServes {
            release: release.map(|release| release.number),
            serving: count,
            wanted,
        })
    }

    fn way_back(&self) -> Option<Advice<'a>> {
        let service = self.service;
        let (Some(project), Some(history)) = (service.compose_project(), history_of(self.state, service)) else {
            return (service.change == Change::Update).then_some(Advice::RollBackService(&service.name));
        };
        let release = history.last_good()?.number;
        Some(Advice::RollBackStack { project, release })
    }
}

fn history_of<'a>(state: &'a State, service: &Service) -> Option<&'a History> {
    Some(&state.services.histories.get(service.compose_project()?)?.value)
}

/// The start of the ID of the first task that a deploy's failure names.
fn failed_task_id(failure: &Message) -> Option<&str> {
    let Reason::TaskFailed { task } = failure.reason()? else {
        return None;
    };
    Some(task)
}

fn failed_task<'a>(state: &'a State, failure: &Message) -> Option<TaskRef<'a>> {
    task_by_prefix(state, failed_task_id(failure)?)
}

pub(super) fn task_by_prefix<'a>(state: &'a State, prefix: &str) -> Option<TaskRef<'a>> {
    let (id, _) = state.services.tasks.range(TaskId::new(prefix)..).next()?;
    state
        .services
        .task(id)
        .filter(|_| !prefix.is_empty() && id.as_str().starts_with(prefix))
}

/// What can be said of a deploy's failure once no task shows it.
pub(super) fn fault_without_task(failure: &Message) -> Fault {
    match failed_task_id(failure) {
        Some(_) => Fault::Forgotten,
        None => Fault::Stalled,
    }
}

/// The rollback to the release before the one that runs, if the service has another version there.
pub(super) fn rollback_advice<'a>(state: &'a State, service: &'a Service) -> Option<Advice<'a>> {
    let history = history_of(state, service)?;
    let is_deployed = |release: &Release| has_revision(state, release, &service.name, &service.current.revision);
    let last_good = history.last_good()?;
    let target = if is_deployed(last_good) {
        history.good_before(last_good)?
    } else {
        last_good
    };

    let has_other_version = target.services.contains_key(&service.name) && !is_deployed(target);
    has_other_version.then_some(Advice::RollBackStack {
        project: service.compose_project()?,
        release: target.number,
    })
}

/// The list omits a failure of the stack while that of one of its services says the same more exactly.
pub(super) fn examine_stack(state: &State, project: &str, findings: &mut Findings) {
    let subject = Subject {
        stack: Some(project.to_owned()),
        ..Subject::new(SubjectKind::Stack, project)
    };
    let history = state.services.histories.get(project);
    let rollback = || {
        let release = history?.last_good()?.number;
        Some(Advice::RollBackStack { project, release })
    };

    let deploys = state.services.deploys_of(project);
    let holding = deploys.filter_map(|deploy| deploy.documents.status.as_ref());
    for status in holding.filter(|status| status.phase == DeployPhase::Canary) {
        let Some(since) = status
            .held_since
            .map(|since| seconds(status.clock.wall_clock_at(since)))
        else {
            continue;
        };
        if findings.clock.has_reached(since + CANARY_WARNING_SECONDS) {
            let cause = WorkloadProblem::CanaryWaits;
            findings
                .add(ProblemKind::CanaryWaiting, subject.clone(), Severity::Warning, cause)
                .since(Some(since))
                .advise([Advice::Promote { project }])
                .advise(rollback());
        }
    }

    if let Some(release) = failed_release(state, project) {
        let cause = WorkloadProblem::ReleaseFailed { number: release.number };
        findings
            .add(ProblemKind::DeployFailed, subject, Severity::Warning, cause)
            .since(Some(seconds(release.time)))
            .incident(format!("release {}", release.number))
            .advise([Advice::Redeploy])
            .advise(rollback());
    } else if let Some((result, command)) = failed_command(state, project) {
        let progress = &result.progress;
        let of_steps = progress.steps.iter().filter_map(|step| step.failure.as_ref());
        let failure = of_steps.chain(&progress.conclusion).next();
        findings
            .add(
                ProblemKind::DeployFailed,
                subject,
                Severity::Warning,
                WorkloadProblem::CommandFailed { command },
            )
            .since(Some(seconds(result.ended)))
            .incident(format!("deploy ended at {}", seconds(result.ended)))
            .quote(failure.map_or("", Message::text))
            .advise([Advice::FollowDeploy { project }])
            .advise((command == Command::Up).then_some(Advice::Redeploy));
    }
}

fn members<'a>(state: &'a State, project: &'a str) -> impl Iterator<Item = &'a Service> {
    let services = state.services.live().map(|service| &*service.value);
    services.filter(move |service| service.compose_project() == Some(project))
}

/// The last release, if it has failed and is deployed.
fn failed_release<'a>(state: &'a State, project: &str) -> Option<&'a Release> {
    let last = state.services.histories.get(project)?.releases.last()?;
    if last.outcome != ReleaseOutcome::Failed || members(state, project).all(|service| service.is_stopped) {
        return None;
    }
    releases::list(state, project)
        .releases
        .last()?
        .is_current
        .then_some(last)
}

/// The latest `up`, `rollback` or `down`, if it has failed and no person has seen to the project since. Its client may
/// be gone, and it may have run a migration although the services have their last good release.
fn failed_command<'a>(state: &'a State, project: &'a str) -> Option<(&'a DeployResult, Command)> {
    let results = state.services.results_of(project).map(|result| &*result.value);
    let numbered = results.filter_map(|result| Some((result, result.progress.ticket.as_ref()?)));
    let (result, ticket) = numbered.max_by_key(|(_, ticket)| ticket.number)?;
    if result.progress.phase != DeployPhase::Failed {
        return None;
    }

    let is_superseded = order::overtaker(state, ticket, order::Subject::Shared).is_some()
        || state.services.deploys_of(project).next().is_some()
        || members(state, project).any(|service| service.updated > result.ended);
    // A first deploy that has failed before its steps leaves no service that a person could have stopped or removed.
    let has_begun = result
        .progress
        .steps
        .iter()
        .any(|step| step.phase != StepPhase::Skipped);
    let has_had_services = has_begun || members(state, project).next().is_some();
    let is_stopped = has_had_services && members(state, project).all(|service| service.is_stopped);
    (!is_superseded && !is_stopped).then_some((result, ticket.command))
}
