//! Asks the cluster for a project's forecast, and prints the summary with which a deploy ends.

use std::collections::BTreeSet;

use berth_compose::Project;
use berth_compose::stack::Summary;
use berth_sdk::EngineClient;
use berth_wire::forecast::{ForecastRequest, ProjectForecast, Workload};
use berth_wire::message;
use berth_wire::reasons::Reason;

use super::state::{Images, inspect_all, list_containers, percent_encode};
use crate::commands::documents;
use crate::plumbing::exit::{Failure, error_message};
use crate::plumbing::terminal::{eprint_message, print_diagnostic};

/// What the client adds to a forecast.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    /// The project with its decided binds.
    pub(super) files: Option<&'a Project>,
    /// Other images are inspected.
    pub(super) images: &'a Images,
    /// The services for which advice is new; `None` for all.
    pub(super) news: Option<&'a BTreeSet<String>>,
}

pub(super) async fn fetch_forecast(
    client: &EngineClient,
    project: &str,
    request: &ForecastRequest,
) -> Result<ProjectForecast, Failure> {
    post(client, project, request, "").await
}

async fn post(
    client: &EngineClient,
    project: &str,
    request: &ForecastRequest,
    query: &str,
) -> Result<ProjectForecast, Failure> {
    let path = format!("/berth/stacks/{}/forecast{query}", percent_encode(project));
    documents::post(client, &path, request).await
}

/// Prints the summary of a stack as it runs.
pub(super) async fn print_current(client: &EngineClient, name: &str, context: Context<'_>) {
    fetch_and_print(client, name, "", context).await;
}

/// Likewise for plain containers, whose start the store may not show yet.
pub(super) async fn print_containers(client: &EngineClient, project: &Project, news: &BTreeSet<String>) {
    let containers = list_containers(client, &project.name).await.unwrap_or_default();
    let running = containers.iter().filter(|container| container.state == "running");
    let ids = Vec::from_iter(running.map(|container| format!("{:.12}", container.id))).join(",");
    let context = Context {
        files: Some(project),
        images: &Images::new(),
        news: Some(news),
    };
    fetch_and_print(client, &project.name, &format!("?running={ids}"), context).await;
}

/// The deploy has succeeded, so an error is only a warning.
async fn fetch_and_print(client: &EngineClient, name: &str, query: &str, context: Context<'_>) {
    match post(client, name, &ForecastRequest::default(), query).await {
        Ok(forecast) => print(client, &forecast, context).await,
        Err(failure) => {
            let cause = failure.error.map(|error| message!(": {}", error_message(&error)));
            print_diagnostic(message!(
                "warning: cannot say what the loss of a host would stop{}",
                cause
            ));
        }
    }
}

pub(super) async fn print(client: &EngineClient, forecast: &ProjectForecast, context: Context<'_>) {
    print_services(client, forecast, context).await;
    let has_news = context.news.is_none_or(|news| !news.is_empty());
    for (line, reason) in forecast.unsaved.iter().zip(&forecast.unsaved_reasons) {
        if has_news || *reason == Reason::BackupsFail {
            eprint_message(forecast.remedies.message(line));
        }
    }
}

async fn print_services(client: &EngineClient, forecast: &ProjectForecast, context: Context<'_>) {
    let (known, news) = (context.images, context.news);
    let services = || forecast.services.iter();
    if forecast.host_count == 1 && services().all(|one| one.workload == Workload::Containers) {
        return;
    }
    let mut missing = BTreeSet::from_iter(services().map(|service| service.image.clone()));
    missing.retain(|id| !id.is_empty() && known.values().all(|image| image.id != *id));
    let mut images = inspect_all(client, missing).await.unwrap_or_default();
    images.extend(known.clone());
    let is_new = |name: &str| news.is_none_or(|news| news.contains(name));
    for line in Summary::new(forecast, context.files, &images).lines(&is_new) {
        eprint_message(line);
    }
}
