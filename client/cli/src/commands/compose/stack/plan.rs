//! What one command does to the services of a stack. `up --dry-run` prints such a plan, and `up`, `rollback`, `scale`
//! and `restart` apply one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_compose::stack::{DeployAction, StackService, StackStatus, Target};
use berth_sdk::EngineClient;
use berth_wire::docker::service::ServiceSpec;
use berth_wire::message;
use berth_wire::message::Message;

use super::changes::Change;
use super::order::Order;
use super::releases::{self, Record, Released};
use super::removal::remove_services;
use super::stored::StoredSpec;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::print_diagnostic;

/// The changes that may alter where a service can run, besides those of its data.
const PLACEMENT_CHANGES: [&str; 6] = ["replicas", "Constraints", "MaxReplicas", "Ports", "Resources", "Labels"];

/// The changes of one command, in the order of the fields.
pub(super) struct DeployPlan<'a> {
    pub(super) client: &'a EngineClient,
    /// The command's number, if it has one. Then `client` sends it.
    pub(super) order: Option<&'a Order>,
    pub(super) project: &'a str,
    /// The status from which the plan was made.
    pub(super) stack: &'a StackStatus,
    pub(super) record: Record,
    pub(super) remove_first: Vec<&'a StackService>,
    /// Dependencies first.
    pub(super) steps: Vec<Step>,
    /// The services that cannot change now, each with the cause. With one, the plan fails here.
    pub(super) postponed: BTreeMap<String, Message>,
    /// The services that the outgoing tasks may still call.
    pub(super) remove_last: Vec<&'a StackService>,
}

/// One service's part of a plan.
pub(super) struct Step {
    pub(super) target: Target,
    pub(super) write: Write,
    /// What the cluster has said about a spec from the files.
    pub(super) change: Change,
}

/// What is sent for a service.
pub(super) enum Write {
    /// It is only awaited.
    Nothing,
    /// A spec from the files.
    Spec(Box<ServiceSpec>),
    /// The spec that the cluster has, perhaps with another number of replicas.
    Stored(StoredSpec),
    /// The path of the request that returns it to a release.
    Return(String),
}

impl<'a> DeployPlan<'a> {
    /// A plan that does nothing, and makes no release.
    pub(super) fn new(client: &'a EngineClient, project: &'a str, stack: &'a StackStatus) -> Self {
        Self {
            client,
            order: None,
            project,
            stack,
            record: Record::Nothing,
            remove_first: Vec::new(),
            steps: Vec::new(),
            postponed: BTreeMap::new(),
            remove_last: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, target: Target, write: Write) {
        let change = Change::default();
        self.steps.push(Step { target, write, change });
    }

    /// Whether each service has its spec and is well.
    pub(super) fn changes_nothing(&self) -> bool {
        let is_done = |Step { target, .. }: &Step| {
            target.action == DeployAction::None
                && !target.is_forced
                && self.stack.service(&target.name).is_some_and(StackService::is_well)
        };
        self.remove_first.is_empty() && self.steps.iter().all(is_done)
    }

    /// The services for which the summary may have new advice.
    pub(super) fn reshaped_services(&self) -> BTreeSet<String> {
        let is_reshaped = |step: &&Step| {
            let Write::Spec(spec) = &step.write else { return false };
            // Each edit of a copied file changes the mounts.
            let mounts = &spec.task_template.container_spec.mounts;
            let has_data = mounts.iter().any(|mount| !mount.is_image());
            let matters = |one: &String| PLACEMENT_CHANGES.contains(&one.as_str()) || one == "Mounts" && has_data;
            step.target.action == DeployAction::Create || step.change.changes.iter().any(matters)
        };
        let steps = self.steps.iter().filter(is_reshaped);
        steps.map(|step| step.target.name.clone()).collect()
    }

    /// The names in the cluster of the services whose files do not say what a failed update does.
    pub(super) fn without_failure_action(&self) -> BTreeSet<String> {
        let is_open = |step: &&Step| {
            let Write::Spec(spec) = &step.write else { return false };
            spec.update_config
                .as_ref()
                .is_none_or(|update| update.failure_action.is_none())
        };
        let steps = self.steps.iter().filter(is_open);
        steps
            .map(|step| format!("{}_{}", self.project, step.target.name))
            .collect()
    }

    /// Succeeds once all services are well. Without `timeout`, their own deadlines end the wait.
    pub(super) async fn apply(self, timeout: Option<Duration>) -> Result<Released, Failure> {
        // This comes first, so that a deploy that gives up leaves no failed release.
        let waited = self.wait_for_jobs(timeout).await?;
        let timeout = timeout.map(|limit| limit.saturating_sub(waited));

        let recording = releases::Recording::begin(&self).await?;
        recording.finish(&self, self.execute(timeout).await).await
    }

    /// Names the later command that covers one of the plan's services, if there is one.
    pub(super) async fn overtaker(&self) -> Option<String> {
        let name = |step: &Step| format!("{}_{}", self.project, step.target.name);
        let services = Vec::from_iter(self.steps.iter().map(name));
        self.order?.overtaker(services).await
    }

    /// Returns the version that each service should have now, by its name in the cluster.
    async fn execute(&self, timeout: Option<Duration>) -> Result<BTreeMap<String, u64>, Failure> {
        remove_services(self.client, self.project, self.remove_first.clone()).await?;
        let mut versions = self.roll_out(timeout).await?;
        for (name, cause) in &self.postponed {
            print_diagnostic(message!("service {name} has not returned: {}", cause));
        }
        if !self.postponed.is_empty() {
            let message = "the other services have returned: repeat the rollback when the missing host is back";
            return Err(Failure::usage(message.to_owned()));
        }
        remove_services(self.client, self.project, self.remove_last.clone()).await?;
        if matches!(self.record, Record::Rollback(_)) {
            for service in self.stack.services() {
                versions.entry(service.name.clone()).or_insert(service.version);
            }
        }
        Ok(versions)
    }
}
