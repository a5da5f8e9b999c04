//! Asks the cluster for a project's forecast, and prints the summary with which a deploy ends.

use std::collections::BTreeSet;

use berth_compose::Project;
use berth_compose::stack::Summary;
use berth_sdk::EngineClient;
use berth_wire::forecast::{ForecastRequest, ProjectForecast, Workload};
use serde_json::json;

use super::state::{Images, inspect_all, list_containers, percent_encode};
use crate::exit::Failure;
use crate::terminal::{eprint_line, escape_as_single_line, print_diagnostic};

/// The cluster API takes no longer body. The services of a larger project are planned one by one.
const MAX_REQUEST_BYTES: usize = 2 << 20;

/// `None` if the daemon is too old for forecasts.
pub(super) async fn fetch_forecast(
    client: &EngineClient,
    project: &str,
    request: &ForecastRequest,
) -> Result<Option<ProjectForecast>, Failure> {
    post(client, project, request, "").await
}

async fn post(
    client: &EngineClient,
    project: &str,
    request: &ForecastRequest,
    query: &str,
) -> Result<Option<ProjectForecast>, Failure> {
    let path = format!("/berth/stacks/{}/forecast{query}", percent_encode(project));
    let body = json!(request);
    if body.to_string().len() > MAX_REQUEST_BYTES {
        return Ok(None);
    }
    match client.post_value(&path, &body).await {
        Ok(document) => Ok(Some(serde_json::from_value(document)?)),
        Err(error) if error.engine_status() == Some(404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Prints the summary of a stack as it runs.
pub(super) async fn print_current(client: &EngineClient, name: &str, files: Option<&Project>, images: &Images) {
    fetch_and_print(client, name, "", files, images).await;
}

/// Likewise for plain containers, whose start the store may not show yet.
pub(super) async fn print_containers(client: &EngineClient, project: &Project) {
    let containers = list_containers(client, &project.name).await.unwrap_or_default();
    let running = containers.iter().filter(|container| container.state == "running");
    let ids = Vec::from_iter(running.map(|container| format!("{:.12}", container.id))).join(",");
    fetch_and_print(
        client,
        &project.name,
        &format!("?running={ids}"),
        Some(project),
        &Images::new(),
    )
    .await;
}

/// The deploy has succeeded, so an error is only a warning.
async fn fetch_and_print(client: &EngineClient, name: &str, query: &str, files: Option<&Project>, images: &Images) {
    match post(client, name, &ForecastRequest::default(), query).await {
        Ok(Some(forecast)) => print(client, &forecast, files, images).await,
        Ok(None) => {}
        Err(failure) => {
            let cause = failure.error.map(|error| format!(": {error:#}")).unwrap_or_default();
            print_diagnostic(&format!(
                "warning: cannot say what the loss of a host would stop{cause}"
            ));
        }
    }
}

/// `files` is the project with its decided binds. Images that are not among the `known` ones are inspected.
pub(super) async fn print(client: &EngineClient, forecast: &ProjectForecast, files: Option<&Project>, known: &Images) {
    print_services(client, forecast, files, known).await;
    for line in &forecast.unsaved {
        eprint_line(escape_as_single_line(line).trim_end());
    }
}

async fn print_services(client: &EngineClient, forecast: &ProjectForecast, files: Option<&Project>, known: &Images) {
    let services = || forecast.services.iter();
    if forecast.host_count == 1 && services().all(|one| one.workload == Workload::Containers) {
        return;
    }
    let mut missing = BTreeSet::from_iter(services().map(|service| service.image.clone()));
    missing.retain(|id| !id.is_empty() && known.values().all(|image| image.id != *id));
    let mut images = inspect_all(client, missing).await.unwrap_or_default();
    images.extend(known.clone());
    for line in Summary::new(forecast, files, &images).lines() {
        eprint_line(&line);
    }
}
