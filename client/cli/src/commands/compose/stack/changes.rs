//! What the cluster's forecast says that each spec would change.

use berth_compose::stack::{DeployAction, ServicePlan, StackService};
use berth_compose::{Volume, remedies};
use berth_sdk::EngineClient;
use berth_wire::forecast::{ProjectForecast, SpecChange};
use berth_wire::message;
use berth_wire::message::{Message, MessageError, Remedies, Remedy};
use serde_json::json;

use crate::commands::docker::proxies;
use crate::plumbing::terminal::print_diagnostic;

/// What the cluster says that a spec would do.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) action: DeployAction,
    /// See [`is_skipped`].
    pub(super) is_skipped: bool,
    /// The names of what differs.
    pub(super) changes: Vec<String>,
    /// The host of each slot that would get one.
    pub(super) hosts: Vec<String>,
    /// Why the other slots would get none.
    pub(super) problems: Vec<Message>,
    /// What a deploy would warn of, such as an image that may not be the newest.
    pub(super) warnings: Vec<Message>,
}

/// Whether it is a one-time job that ran before a rollback, which any write would run again.
pub(super) fn is_skipped(change: &SpecChange) -> bool {
    change.action == "skip"
}

pub(super) fn action_of(change: &SpecChange) -> DeployAction {
    if is_skipped(change) {
        return DeployAction::None;
    }
    serde_json::from_value(json!(change.action)).unwrap_or_default()
}

/// Texts of a response, each with its remedies.
fn messages<'a>(remedies: &Remedies, texts: impl IntoIterator<Item = &'a String>) -> Vec<Message> {
    texts.into_iter().map(|text| remedies.message(text)).collect()
}

/// Completes each service of the forecast's request with its action and its stored `ForceUpdate`.
pub(super) fn read_changes(
    client: &EngineClient,
    services: Vec<ServicePlan>,
    forecast: &ProjectForecast,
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
            problems: messages(&forecast.remedies, outcome.flat_map(|one| &one.problems)),
            warnings: messages(&forecast.remedies, &change.warnings),
        };
        service.set_action(change.action);
        planned.push((service, change));
    }
    print_warnings(client, &planned);
    planned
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
