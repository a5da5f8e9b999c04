//! Recognizes the tasks whose end needs no notice. No I/O.

use std::collections::BTreeSet;

use berth_wire::cluster::ServiceState;
use berth_wire::stacks::{StackService, StackTask};

use super::departures::LostInstance;

/// A task that is still not replaced after this time is reported, whatever its service does.
const REPLACEMENT_TIMEOUT_SECS: i64 = 600;
/// Twice the replicas of a large service. Further lost tasks are reported at once.
const MAX_AWAITED: usize = 10_000;

/// What the cluster is doing on request.
#[derive(Debug, Default)]
pub(super) struct Plans {
    pub(super) services: Vec<StackService>,
    /// The IDs of the hosts that are drained.
    pub(super) drained_hosts: Vec<String>,
    /// Whether a deploy or job that fails gets a notice of its own.
    pub(super) has_problem_list: bool,
}

/// Each registered name, with the name of an instance that it has.
pub(super) type Registrations = BTreeSet<(String, String)>;

/// What becomes of a lost instance.
#[derive(Debug)]
enum Verdict {
    Report,
    Omit,
    /// A deploy or drain has ended it, but has yet to show that something takes its place.
    Await(Origin),
}

/// Where a task was.
#[derive(Debug)]
struct Origin {
    service: String,
    /// `None` for the slot of a global service on a drained host, whose work the other hosts take over.
    slot: Option<String>,
}

impl Plans {
    fn judge(&self, gone: &LostInstance) -> Verdict {
        // The tasks of a lost host have no error either.
        if !gone.is_task() || gone.has_expired {
            return Verdict::Report;
        }

        for service in &self.services {
            if let Some(index) = service.tasks.iter().position(|task| task.id.starts_with(&gone.id)) {
                return self.judge_listed(service, &service.tasks[index], service.tasks.get(index + 1));
            }
        }
        self.judge_deleted(gone)
    }

    /// `next` follows `task` in the service's list.
    fn judge_listed(&self, service: &StackService, task: &StackTask, next: Option<&StackTask>) -> Verdict {
        if !task.error.is_empty() {
            return Verdict::Report;
        }
        if service.is_stopped {
            return Verdict::Omit;
        }
        if !self.has_problem_list {
            return Verdict::Report;
        }
        if is_job(service) {
            return Verdict::Omit;
        }

        // A task that a person has killed, or whose host has rebooted, is shut down without an error too.
        let is_shut_down = !task.is_active && task.state != "complete";
        // After a rollback, it is the successor that has another version.
        let successor = next.filter(|next| next.name == task.name);
        let is_in_deploy = !task.is_up_to_date || successor.is_some_and(|successor| !successor.is_up_to_date);
        let is_drained = self.drained_hosts.contains(&task.host_id);
        if !is_shut_down || !(is_in_deploy || is_drained) {
            return Verdict::Report;
        }

        let loses_slot = is_drained && service.mode == "global";
        Verdict::Await(Origin {
            service: service.name.clone(),
            slot: (!loses_slot).then(|| task.name.clone()),
        })
    }

    /// The tasks of a global service on a drained host are deleted, and so are those of a job's earlier runs.
    fn judge_deleted(&self, gone: &LostInstance) -> Verdict {
        let Some((service_name, slot)) = slot_of(gone).rsplit_once('.') else {
            return Verdict::Report;
        };
        let owner = self.services.iter().find(|service| service.name == service_name);
        match owner.filter(|_| self.has_problem_list) {
            Some(service) if is_job(service) => Verdict::Omit,
            // A global slot is named by its host's ID.
            Some(service) if self.drained_hosts.iter().any(|host| host == slot) => Verdict::Await(Origin {
                service: service.name.clone(),
                slot: None,
            }),
            Some(_) | None => Verdict::Report,
        }
    }
}

fn is_job(service: &StackService) -> bool {
    service.mode.ends_with("-job")
}

/// The `SERVICE.SLOT` of a task, which is called `SERVICE.SLOT.ID`.
fn slot_of(gone: &LostInstance) -> &str {
    gone.name.rsplit_once('.').map_or("", |(slot, _)| slot)
}

/// Whether each name that `gone` had is registered for a task of `owner`, which is a service or a slot.
fn is_taken_over(gone: &LostInstance, owner: &str, registrations: &Registrations) -> bool {
    let prefix = format!("{owner}.");
    gone.services.keys().all(|name| {
        let first = registrations.range((name.clone(), prefix.clone())..).next();
        first.is_some_and(|(registered, instance)| registered == name && instance.starts_with(&prefix))
    })
}

/// Holds back the tasks that a deploy or drain has ended, until a successor or a problem takes their place, or it is
/// clear that none will. Times are Unix seconds.
#[derive(Debug, Default)]
pub(super) struct Replacements {
    awaited: Vec<Awaited>,
}

#[derive(Debug)]
struct Awaited {
    gone: LostInstance,
    origin: Origin,
    since: i64,
    /// Whether the last review has found its service at rest. A registration may arrive a moment after that.
    was_at_rest: bool,
}

impl Replacements {
    pub(super) fn is_empty(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Takes lost instances, and returns those to report at once.
    pub(super) fn admit(&mut self, lost: Vec<LostInstance>, plans: &Plans, now: i64) -> Vec<LostInstance> {
        let mut due = Vec::new();
        for gone in lost {
            match plans.judge(&gone) {
                Verdict::Omit => {}
                Verdict::Await(origin) if self.awaited.len() < MAX_AWAITED => self.awaited.push(Awaited {
                    gone,
                    origin,
                    since: now,
                    was_at_rest: false,
                }),
                Verdict::Await(_) | Verdict::Report => due.push(gone),
            }
        }
        due
    }

    /// Forgets the tasks whose slot has a registered successor.
    pub(super) fn forget_replaced(&mut self, registrations: &Registrations) {
        self.awaited
            .retain(|Awaited { gone, .. }| !is_taken_over(gone, slot_of(gone), registrations));
    }

    /// Returns the tasks that nothing has replaced. `has_problem` says whether a service's trouble has had a notice.
    pub(super) fn review(
        &mut self,
        plans: &Plans,
        registrations: &Registrations,
        has_problem: &dyn Fn(&str) -> bool,
        now: i64,
    ) -> Vec<LostInstance> {
        let mut due = Vec::new();
        for mut awaited in std::mem::take(&mut self.awaited) {
            let name = &awaited.origin.service;
            let service = plans.services.iter().find(|service| service.name == *name);
            if has_problem(name) || service.is_some_and(|service| awaited.is_not_missed(service, registrations)) {
                continue;
            }

            // Plans without the list may only have failed to arrive.
            let is_at_rest = plans.has_problem_list
                && service.is_none_or(|service| matches!(service.state, ServiceState::Running | ServiceState::Failed));
            if is_at_rest && awaited.was_at_rest || now - awaited.since >= REPLACEMENT_TIMEOUT_SECS {
                due.push(awaited.gone);
            } else {
                awaited.was_at_rest = is_at_rest;
                self.awaited.push(awaited);
            }
        }
        due
    }
}

impl Awaited {
    /// Whether its service was stopped on request, or is well and has another task under its names. Of tasks that
    /// register themselves, the successor may stand by.
    fn is_not_missed(&self, service: &StackService, registrations: &Registrations) -> bool {
        let is_filled = |slot: &String| service.tasks.iter().any(|task| task.is_active && task.name == *slot);
        let is_well = service.state == ServiceState::Running && self.origin.slot.as_ref().is_none_or(is_filled);
        service.is_stopped || is_well && is_taken_over(&self.gone, &service.name, registrations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A task of one slot, which has these words beside its state.
    fn task(id: &str, words: &str) -> StackTask {
        let has = |word: &str| words.contains(word);
        StackTask {
            id: id.to_owned(),
            name: "web.1".to_owned(),
            state: words.split(' ').next().unwrap_or_default().to_owned(),
            host_id: if has("drained") { "b" } else { "a" }.to_owned(),
            error: if has("error") { "exit code 1" } else { "" }.to_owned(),
            is_active: has("active"),
            is_up_to_date: !has("outdated"),
            ..StackTask::default()
        }
    }

    fn plans(mode: &str, lost: Option<&str>, successor: &str) -> Plans {
        let lost = lost.map(|words| task("a1", words));
        let service = StackService {
            name: "web".to_owned(),
            mode: mode.to_owned(),
            tasks: Vec::from_iter(lost.into_iter().chain([task("b2", successor)])),
            ..StackService::default()
        };
        Plans {
            services: vec![service],
            drained_hosts: vec!["b".to_owned()],
            has_problem_list: true,
        }
    }

    fn lost_task(slot: &str) -> LostInstance {
        LostInstance {
            services: [("api".to_owned(), 0)].into(),
            name: format!("web.{slot}.a1"),
            id: "a1".to_owned(),
            ..LostInstance::default()
        }
    }

    fn verdict(plans: &Plans, gone: &LostInstance) -> &'static str {
        match plans.judge(gone) {
            Verdict::Report => "report",
            Verdict::Omit => "omit",
            Verdict::Await(Origin { slot: Some(_), .. }) => "await",
            Verdict::Await(Origin { slot: None, .. }) => "await others",
        }
    }

    #[test]
    fn only_finished_jobs_and_the_tasks_of_a_deploy_or_drain_are_held_back() {
        for (mode, slot, lost, successor, expected) in [
            ("replicated", "1", Some("shutdown outdated"), "running active", "await"),
            ("replicated", "1", Some("running outdated"), "ready active", "await"),
            ("replicated", "1", Some("shutdown"), "failed error outdated", "await"),
            ("replicated", "1", Some("shutdown drained"), "running active", "await"),
            ("replicated", "1", Some("shutdown"), "running active", "report"),
            ("replicated", "1", Some("running active outdated"), "ready", "report"),
            ("replicated", "1", Some("complete outdated"), "running active", "report"),
            ("replicated", "1", Some("failed error outdated"), "running", "report"),
            ("replicated", "1", None, "running active", "report"),
            ("global", "b", Some("shutdown drained"), "running", "await others"),
            ("global", "b", None, "running active", "await others"),
            ("global", "a", None, "running active", "report"),
            ("replicated-job", "1", Some("complete active"), "ready active", "omit"),
            ("replicated-job", "1", None, "ready active", "omit"),
            ("replicated-job", "1", Some("failed error"), "ready active", "report"),
        ] {
            let (mut plans, gone) = (plans(mode, lost, successor), lost_task(slot));
            assert_eq!(verdict(&plans, &gone), expected, "{mode} {lost:?}");

            let expired = LostInstance {
                has_expired: true,
                ..gone.clone()
            };
            assert_eq!(verdict(&plans, &expired), "report", "{mode} {lost:?}, with its host");
            plans.has_problem_list = false;
            assert_eq!(verdict(&plans, &gone), "report", "{mode} {lost:?}, without a list");
        }
    }

    #[test]
    fn a_stopped_service_is_omitted_without_a_list_too() {
        let mut plans = plans("replicated", Some("shutdown"), "new active");
        plans.has_problem_list = false;
        plans.services[0].is_stopped = true;
        assert_eq!(verdict(&plans, &lost_task("1")), "omit");
    }

    #[test]
    fn a_loss_is_reported_unless_a_successor_or_a_problem_takes_its_place() {
        use ServiceState::{Degraded, Deploying, Failed, Running};
        let late = Some(REPLACEMENT_TIMEOUT_SECS);
        for (state, successor, registered, has_problem, expected) in [
            (Deploying, "running active", ("api", "web.1.b2"), false, None),
            (Running, "running active", ("api", "web.2.c3"), false, None),
            (Failed, "failed active", ("db", "db.1.d4"), true, None),
            (Running, "running active", ("web", "web.1.b2"), false, Some(5)),
            (Running, "running active", ("api", "web2.1.c3"), false, Some(5)),
            (Running, "shutdown", ("api", "web.2.c3"), false, Some(5)),
            (Failed, "failed active", ("api", "web.10.c3"), false, Some(5)),
            (Deploying, "pending active", ("api", "web.2.c3"), false, late),
            (Degraded, "pending active", ("db", "db.1.d4"), false, late),
        ] {
            let mut plans = plans("replicated", Some("shutdown outdated"), successor);
            plans.services[0].state = state;
            let mut replacements = Replacements::default();
            assert_eq!(replacements.admit(vec![lost_task("1")], &plans, 0), []);

            let registrations = [(registered.0.to_owned(), registered.1.to_owned())].into();
            replacements.forget_replaced(&registrations);
            let is_due = |now: &i64| {
                replacements
                    .review(&plans, &registrations, &|_| has_problem, *now)
                    .len()
                    == 1
            };
            assert_eq!((0..1000).step_by(5).find(is_due), expected, "{state:?} {registered:?}");
            assert!(replacements.is_empty());
        }
    }
}
