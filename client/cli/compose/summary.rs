//! Asks the cluster for a project's forecast, and prints the summary with which a deploy ends.

use std::collections::BTreeSet;

use berth_compose::Project;
use berth_compose::stack::Summary;
use berth_sdk::EngineClient;
use berth_wire::forecast::{Forecast, ForecastRequest, Workload};
use serde_json::json;

use super::state::{Images, inspect_all, percent_encode};
use crate::exit::Failure;
use crate::terminal::{eprint_line, print_diagnostic};

/// The cluster API takes no longer body. The services of a larger project are planned one by one.
const MAX_REQUEST_BYTES: usize = 2 << 20;

/// `None` if the daemon is too old for forecasts.
pub(super) async fn fetch_forecast(
    client: &EngineClient,
    project: &str,
    request: &ForecastRequest,
) -> Result<Option<Forecast>, Failure> {
    let (path, body) = (
        format!("/berth/stacks/{}/forecast", percent_encode(project)),
        json!(request),
    );
    if body.to_string().len() > MAX_REQUEST_BYTES {
        return Ok(None);
    }
    match client.post_value(&path, &body).await {
        Ok(document) => Ok(Some(serde_json::from_value(document)?)),
        Err(error) if error.engine_status() == Some(404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Prints the summary of the project as it runs. The deploy before it has succeeded, so an error is only a warning.
pub(super) async fn print_current(client: &EngineClient, name: &str, files: Option<&Project>, images: &Images) {
    match fetch_forecast(client, name, &ForecastRequest::default()).await {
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
pub(super) async fn print(client: &EngineClient, forecast: &Forecast, files: Option<&Project>, known: &Images) {
    let services = || {
        forecast
            .services
            .iter()
            .filter(|one| one.workload != Workload::Containers)
    };
    if forecast.host_count == 1 && services().next().is_none() {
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
