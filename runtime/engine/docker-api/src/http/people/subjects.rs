//! Finds the project and service of what a request enters or changes, for the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use berth_wire::labels::COMPOSE_SERVICE_LABEL;
use berth_wire::network::owner::project_of;
use http::{Request, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::time::timeout;

use crate::http::{Api, cluster_port};

/// After this time the request is logged without its subject, so that a silent host does not hold up an operator.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// More than any spec has.
const MAX_DOCUMENT_BYTES: usize = 4 << 20;

/// What is unknown is empty.
#[derive(Debug, Default)]
pub(super) struct Subject {
    pub(super) project: String,
    /// Its name in the project. Without a project, the name of the service or container.
    pub(super) service: String,
}

/// What is read of a container, a process or a service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Inspected {
    name: String,
    #[serde(alias = "Spec")]
    config: Named,
    #[serde(rename = "ContainerID")]
    container_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Named {
    name: String,
    #[serde(deserialize_with = "berth_wire::docker::nullable")]
    labels: BTreeMap<String, String>,
}

/// `path` is decoded and has no version.
pub(super) async fn find(api: &Arc<Api>, path: &str) -> Subject {
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let lookup = async {
        match segments[..] {
            ["containers" | "services", "create" | "prune"] => None,
            ["containers", reference, ..] => inspect(api, "containers", reference, "/json").await,
            ["exec", id, "start"] => {
                let process = inspect(api, "exec", id, "/json").await?;
                inspect(api, "containers", &process.container_id, "/json").await
            }
            ["services", reference, ..] | ["berth", "services", reference, _] => {
                inspect(api, "services", reference, "").await
            }
            _ => None,
        }
    };
    let Ok(Some(Inspected { name, config, .. })) = timeout(LOOKUP_TIMEOUT, lookup).await else {
        return Subject::default();
    };

    let label = |name: &str| config.labels.get(name).map(String::as_str);
    let own_name = if name.is_empty() {
        &config.name
    } else {
        name.trim_start_matches('/')
    };
    let service = label(COMPOSE_SERVICE_LABEL).or(label("com.docker.swarm.service.name"));
    Subject {
        project: project_of(&config.labels).unwrap_or_default().to_owned(),
        service: service.unwrap_or(own_name).to_owned(),
    }
}

async fn inspect(api: &Arc<Api>, kind: &str, reference: &str, suffix: &str) -> Option<Inspected> {
    let reference = utf8_percent_encode(reference, NON_ALPHANUMERIC);
    let request = Request::get(format!("/{kind}/{reference}{suffix}")).header(header::HOST, "berth");
    let response = cluster_port::proxy(api, request.body(Body::empty()).ok()?).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    serde_json::from_slice(&to_bytes(response.into_body(), MAX_DOCUMENT_BYTES).await.ok()?).ok()
}
