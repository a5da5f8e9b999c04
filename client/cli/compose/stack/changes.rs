//! Asks the cluster what each spec would change.

use std::sync::Arc;

use anyhow::Context as _;
use berth_compose::Volume;
use berth_compose::stack::{DeployAction, ServicePlan, StackService, StackStatus};
use berth_sdk::{EngineClient, SdkError};
use berth_wire::reasons::ApiError;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::docker::proxies;
use crate::exit::{FAILED, Failure};
use crate::terminal::print_diagnostic;

/// Each plan asks all hosts for an image. Further services wait their turn.
const MAX_CONCURRENT_PLANS: usize = 16;

/// The response of `/berth/plans`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Change {
    action: DeployAction,
    /// The names of what differs.
    pub(super) changes: Vec<String>,
    /// The host of each slot that would get one.
    pub(super) hosts: Vec<String>,
    /// Why the other slots would get none.
    pub(super) problems: Vec<String>,
    /// Why the image may not be the newest. A deploy reports this again.
    warnings: Vec<String>,
}

struct Planner {
    client: EngineClient,
    /// The route, with its query.
    path: String,
    /// The names of the services that are removed before the deploy.
    orphans: Vec<String>,
    permits: Semaphore,
}

/// Completes each service with its action and its stored `ForceUpdate`. Fails if the cluster would refuse any of them.
pub(super) async fn plan_changes(
    client: &EngineClient,
    stack: &StackStatus,
    services: Vec<ServicePlan>,
    orphans: &[&StackService],
    with_hosts: bool,
) -> Result<Vec<(ServicePlan, Change)>, Failure> {
    let removed = Vec::from_iter(orphans.iter().map(|orphan| orphan.id.as_str())).join(",");
    let planner = Arc::new(Planner {
        client: client.clone(),
        path: format!("/berth/plans?hosts={}&without={removed}", u8::from(with_hosts)),
        orphans: orphans.iter().map(|orphan| orphan.name.clone()).collect(),
        permits: Semaphore::new(MAX_CONCURRENT_PLANS),
    });
    let mut calls = Vec::new();
    for mut service in services {
        let (planner, stored) = (Arc::clone(&planner), stack.service(&service.target.name).cloned());
        calls.push(tokio::spawn(async move {
            let change = planner.plan(&mut service, stored).await;
            let change = change.with_context(|| format!("service {}", service.target.name));
            change.map(|change| (service, change))
        }));
    }
    let mut planned: Vec<(ServicePlan, Change)> = Vec::new();
    for call in calls {
        planned.push(call.await?.map_err(|error| Failure::new(FAILED, error))?);
    }
    // In a spec, they would replace all tasks whenever somebody with other proxies deploys.
    let creates = planned.iter().any(|(_, change)| change.action == DeployAction::Create);
    if creates && !proxies::variables(client).is_empty() {
        print_diagnostic(
            "warning: the tasks of a stack do not get the proxies of Docker's config.json: set them in `environment`",
        );
    }
    Ok(planned)
}

pub(super) async fn stored_spec(client: &EngineClient, id: &str) -> Result<Value, SdkError> {
    Ok(client.get_value(&format!("/services/{id}")).await?["Spec"].clone())
}

impl Planner {
    async fn plan(&self, service: &mut ServicePlan, stored: Option<StackService>) -> anyhow::Result<Change> {
        let _permit = self.permits.acquire().await?;
        if let Some(stored) = &stored {
            let old = stored_spec(&self.client, &stored.id).await?;
            service.spec["TaskTemplate"]["ForceUpdate"] = old["TaskTemplate"]["ForceUpdate"].clone();
        }
        let change: Change = match self.client.post_value(&self.path, &service.spec).await {
            Ok(document) => serde_json::from_value(document)?,
            // An older host ignores `without`, and a renamed service still has its port under its old name.
            Err(error) if self.conflicts_with_orphan(&error) => Change {
                action: if stored.is_some() {
                    DeployAction::Update
                } else {
                    DeployAction::Create
                },
                ..Change::default()
            },
            Err(error) => return Err(error.into()),
        };
        if let Some(stored) = stored.as_ref().filter(|_| change.action == DeployAction::None) {
            for warning in &change.warnings {
                print_diagnostic(&format!("warning: service {}: {warning}", stored.compose_name()));
            }
        }
        anyhow::ensure!(
            stored.is_some() || change.action == DeployAction::Create,
            "another project or client has created a service named {}",
            service.spec["Name"]
        );
        service.set_action(change.action);
        let is_well = stored.as_ref().is_some_and(StackService::is_well);
        if change.action != DeployAction::None || service.target.is_forced || !is_well {
            for volume in &service.volumes {
                self.check_volume(volume).await?;
            }
        }
        Ok(change)
    }

    fn conflicts_with_orphan(&self, error: &SdkError) -> bool {
        match ApiError::parse(&error.to_string()) {
            Some(ApiError::PortOfService(_, owner, ..) | ApiError::AliasOfService(_, owner)) => {
                self.orphans.iter().any(|orphan| orphan == owner)
            }
            Some(ApiError::NoCluster(_)) | None => false,
        }
    }

    /// Unlike a listing, an inspection fails if the volume's host is down.
    async fn check_volume(&self, volume: &Volume) -> anyhow::Result<()> {
        let name = &volume.create.name;
        match self.client.inspect_volume(name).await {
            Err(error) if error.engine_status() != Some(404) => {
                Err(anyhow::Error::from(error).context("cannot deploy it (up --no-deps SERVICE deploys another alone)"))
            }
            Err(_) if volume.external => Err(anyhow::anyhow!(
                "the volume {name:?} is external and does not exist: create it with berth volume create {name}"
            )),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
