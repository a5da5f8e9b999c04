//! Asks the cluster what each spec would change.

use std::sync::Arc;

use berth_compose::stack::{DeployAction, ServicePlan, StackService, StackStatus};
use berth_compose::{Volume, remedies};
use berth_sdk::{EngineClient, SdkError};
use berth_wire::forecast::{ProjectForecast, SpecChange};
use berth_wire::message;
use berth_wire::message::{Advised, Message, MessageError, Remedy};
use berth_wire::reasons::ApiError;
use berth_wire::stacks::SpecPlan;
use serde_json::json;
use tokio::sync::Semaphore;

use super::stored::stored_spec;
use crate::compose::calls;
use crate::docker::proxies;
use crate::exit::{FAILED, Failure};
use crate::terminal::print_diagnostic;

/// Each plan asks all hosts for an image. Further services wait their turn.
const MAX_CONCURRENT_PLANS: usize = 16;

/// What the cluster says that a spec would do.
#[derive(Debug, Default)]
pub(super) struct Change {
    action: DeployAction,
    /// See [`is_skipped`].
    pub(super) is_skipped: bool,
    /// The names of what differs.
    pub(super) changes: Vec<String>,
    /// The host of each slot that would get one.
    pub(super) hosts: Vec<String>,
    /// Why the other slots would get none.
    pub(super) problems: Vec<Message>,
    /// Why the image may not be the newest. A deploy reports this again.
    warnings: Vec<Message>,
}

struct Planner {
    client: EngineClient,
    /// The route, with its query.
    path: String,
    /// The names of the services that are removed before the deploy.
    orphans: Vec<String>,
    permits: Semaphore,
}

/// Whether it is a one-time job that ran before a rollback, which any write would run again.
pub(super) fn is_skipped(change: &SpecChange) -> bool {
    change.action == "skip"
}

pub(super) fn action_of(change: &SpecChange) -> DeployAction {
    if is_skipped(change) {
        return DeployAction::None;
    }
    read_action(&change.action)
}

fn read_action(action: &str) -> DeployAction {
    serde_json::from_value(json!(action)).unwrap_or_default()
}

impl From<Advised<SpecPlan>> for Change {
    fn from(plan: Advised<SpecPlan>) -> Self {
        Self {
            action: read_action(&plan.action),
            is_skipped: false,
            problems: messages(&plan, &plan.problems),
            warnings: messages(&plan, &plan.warnings),
            changes: plan.document.changes,
            hosts: plan.document.hosts,
        }
    }
}

/// Texts of a response, each with its remedies.
fn messages<'a, T>(response: &Advised<T>, texts: impl IntoIterator<Item = &'a String>) -> Vec<Message> {
    texts.into_iter().map(|text| response.message(text)).collect()
}

/// Completes each service of the forecast's request with its action and its stored `ForceUpdate`.
pub(super) fn read_changes(
    client: &EngineClient,
    services: Vec<ServicePlan>,
    forecast: &Advised<ProjectForecast>,
) -> Vec<(ServicePlan, Change)> {
    let mut planned = Vec::new();
    for (mut service, change) in services.into_iter().zip(&forecast.changes) {
        service.spec.task_template.force_update = change.force_update;
        let outcome = forecast.service(&service.target.name).into_iter();
        let change = Change {
            action: action_of(change),
            is_skipped: is_skipped(change),
            changes: change.changes.clone(),
            hosts: outcome.clone().flat_map(|one| one.hosts.clone()).collect(),
            problems: messages(forecast, outcome.flat_map(|one| &one.problems)),
            warnings: messages(forecast, &change.warnings),
        };
        service.set_action(change.action);
        planned.push((service, change));
    }
    print_warnings(client, &planned);
    planned
}

/// Like [`read_changes`], for a daemon that plans each service alone. Fails if it would refuse any of them.
pub(super) async fn plan_changes(
    client: &EngineClient,
    stack: &StackStatus,
    services: Vec<ServicePlan>,
    orphans: &[&StackService],
) -> Result<Vec<(ServicePlan, Change)>, Failure> {
    let removed = Vec::from_iter(orphans.iter().map(|orphan| orphan.id.as_str())).join(",");
    let planner = Arc::new(Planner {
        client: client.clone(),
        path: format!("/berth/plans?hosts=1&without={removed}"),
        orphans: orphans.iter().map(|orphan| orphan.name.clone()).collect(),
        permits: Semaphore::new(MAX_CONCURRENT_PLANS),
    });
    let mut calls = Vec::new();
    for mut service in services {
        let (planner, stored) = (Arc::clone(&planner), stack.service(&service.target.name).cloned());
        calls.push(berth_futures::spawn(async move {
            match planner.plan(&mut service, stored).await {
                Ok(change) => Ok((service, change)),
                Err(Failure { code, error }) => Err(Failure {
                    code,
                    error: error.map(|error| error.context(format!("service {}", service.target.name))),
                }),
            }
        }));
    }
    let mut planned: Vec<(ServicePlan, Change)> = Vec::new();
    for call in calls {
        planned.push(call.await??);
    }
    print_warnings(client, &planned);
    Ok(planned)
}

fn print_warnings(client: &EngineClient, planned: &[(ServicePlan, Change)]) {
    for (service, change) in planned.iter().filter(|(_, change)| change.action == DeployAction::None) {
        if change.is_skipped {
            let name = &service.target.name;
            print_diagnostic(message!(
                "note: job {name} ran before the rollback. To run it again: {}",
                remedies::rerun_job(name)
            ));
        }
        for warning in &change.warnings {
            print_diagnostic(message!("warning: service {}: {}", service.target.name, warning));
        }
    }
    // In a spec, they would replace all tasks whenever somebody with other proxies deploys.
    let creates = planned.iter().any(|(_, change)| change.action == DeployAction::Create);
    if creates && !proxies::variables(client).is_empty() {
        print_diagnostic(
            "warning: the tasks of a stack do not get the proxies of Docker's config.json: set them in `environment`",
        );
    }
}

impl Planner {
    async fn plan(&self, service: &mut ServicePlan, stored: Option<StackService>) -> Result<Change, Failure> {
        let _permit = self.permits.acquire().await?;
        if let Some(stored) = &stored {
            let old = stored_spec(&self.client, &stored.id).await?;
            service.spec.task_template.force_update = old.fields().task_template.force_update;
        }

        // An older host ignores `without`, and a renamed service still has its port under its old name.
        let is_expected = |error: &SdkError| self.conflicts_with_orphan(error);
        let plan: Option<Advised<SpecPlan>> =
            calls::post_unless(&self.client, &self.path, &service.spec, is_expected).await?;
        let change = match plan {
            Some(plan) => Change::from(plan),
            None => Change {
                action: if stored.is_some() {
                    DeployAction::Update
                } else {
                    DeployAction::Create
                },
                ..Change::default()
            },
        };

        let checked = check_service(&self.client, service, stored.as_ref(), change.action).await;
        checked.map_err(|error| Failure::new(FAILED, error))?;
        service.set_action(change.action);
        Ok(change)
    }

    fn conflicts_with_orphan(&self, error: &SdkError) -> bool {
        match ApiError::parse(&error.to_string()) {
            Some(
                ApiError::PortOfService(_, owner, ..)
                | ApiError::RouteOfService(_, owner)
                | ApiError::AliasOfService(_, owner),
            ) => self.orphans.iter().any(|orphan| orphan == owner),
            Some(ApiError::NoCluster(_)) | None => false,
        }
    }
}

/// Checks what the cluster's plan leaves out: that the name is the project's, and that the volumes can be reached.
pub(super) async fn check_service(
    client: &EngineClient,
    service: &ServicePlan,
    stored: Option<&StackService>,
    action: DeployAction,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        stored.is_some() || action == DeployAction::Create,
        "another project or client has created a service named {:?}",
        service.spec.name
    );
    if action != DeployAction::None || service.target.is_forced || !stored.is_some_and(StackService::is_well) {
        for volume in &service.volumes {
            check_volume(client, volume).await?;
        }
    }
    Ok(())
}

/// Unlike a listing, an inspection fails if the volume's host is down.
async fn check_volume(client: &EngineClient, volume: &Volume) -> anyhow::Result<()> {
    let name = &volume.create.name;
    let message = match client.inspect_volume(name).await {
        Err(error) if error.engine_status() != Some(404) => message!(
            "{}. To deploy another service alone: {}",
            error,
            remedies::up_alone("SERVICE")
        ),
        Err(_) if volume.external => message!(
            "the volume {name:?} is external and does not exist. Create it: {}",
            Remedy::new("berth -H cluster volume create").arg(name)
        ),
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(MessageError(message).into())
}
