//! API handlers for `docker secret` and `docker config`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::routing::{get, post};
use axum::{Extension, Router};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_cluster_model::State;
use berth_cluster_model::services::secrets::{check_size, put_secret, remove_secret};
use berth_cluster_model::services::{Secret, SecretKind, swarm_id};
use berth_wire::clock;
use berth_wire::docker::nullable;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, has_label};
use berth_wire::message;
use berth_wire::network::owner::project_of;
use http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::{ApiResult, BoolQueryParam, InCluster, is_docker_cli, json_response, parse, parse_filters};
use crate::caller::Limit;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;
use crate::identity::random_id;

/// All routes of secrets and configs.
pub(super) fn routes() -> Router<Arc<Cluster>> {
    routes_of(SecretKind::Secret).merge(routes_of(SecretKind::Config))
}

fn routes_of(kind: SecretKind) -> Router<Arc<Cluster>> {
    let base = format!("/{}s", kind.as_str());
    Router::new()
        .route(&base, get(list))
        // A route of its own for `create` would hide a secret with that name.
        .route(&format!("{base}/{{id}}"), get(inspect).post(create).delete(remove))
        .route(&format!("{base}/{{id}}/update"), post(update))
        .route_layer(Extension(kind))
}

/// Docker's `SecretSpec` and `ConfigSpec`. Go ignores the case of keys, and clients rely on that.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spec {
    #[serde(alias = "name", deserialize_with = "nullable")]
    name: String,
    #[serde(alias = "labels", deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
    #[serde(alias = "data", deserialize_with = "nullable")]
    data: String,
    #[serde(alias = "driver", deserialize_with = "nullable")]
    driver: Driver,
    #[serde(alias = "templating", deserialize_with = "nullable")]
    templating: Driver,
}

#[derive(Default, Deserialize)]
struct Driver {
    #[serde(default, rename = "Name", alias = "name", deserialize_with = "nullable")]
    name: String,
}

/// Returns a spec and its decoded data, which is empty if it has none.
fn parse_spec(body: &Bytes) -> Result<(Spec, Vec<u8>), ClusterError> {
    let spec: Spec = parse(body)?;
    for (field, driver) in [("Driver", &spec.driver), ("Templating", &spec.templating)] {
        if !driver.name.is_empty() {
            return Err(ClusterError::NotImplemented(message!("{field} is not supported")));
        }
    }
    // The decoder's error would quote a part of the data.
    let data = STANDARD.decode(spec.data.replace(['\r', '\n'], ""));
    let data = data.map_err(|_| ClusterError::bad_request("invalid request body: Data is not base64"))?;
    Ok((spec, data))
}

/// A secret or config as Docker's API shows it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SecretDocument<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    version: ObjectVersion,
    created_at: String,
    updated_at: String,
    spec: ShownSpec<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ObjectVersion {
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ShownSpec<'a> {
    name: &'a str,
    labels: &'a BTreeMap<String, String>,
    /// In base64, and never for a secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
}

fn document(secret: &Secret) -> SecretDocument<'_> {
    SecretDocument {
        id: &secret.id,
        version: ObjectVersion {
            index: secret.generation,
        },
        created_at: clock::render(secret.created),
        updated_at: clock::render(secret.updated),
        spec: ShownSpec {
            name: &secret.name,
            labels: &secret.labels,
            data: None,
        },
    }
}

/// Adds `Data` to the documents of configs. One that no key decrypts gets none and is no error, because
/// `docker stack deploy` inspects a config before it sets it again.
async fn add_data(
    joined: &JoinedHost,
    state: &State,
    configs: &[&Secret],
    documents: &mut [SecretDocument<'_>],
) -> Result<(), ClusterError> {
    let wanted: Vec<_> = configs
        .iter()
        .map(|config| (config.id.as_str(), config.version.as_str()))
        .collect();
    let opened = joined.secret_keys.open(state, &wanted).await?;
    for (document, data) in documents.iter_mut().zip(opened) {
        document.spec.data = data.map(|data| STANDARD.encode(data));
    }
    Ok(())
}

/// Keeps the secrets that have every requested label and match one value of each other filter.
fn apply_filters(secrets: &mut Vec<&Secret>, text: &str) -> Result<(), ClusterError> {
    let filters = parse_filters(text)?;
    for (filter, values) in filters.iter().filter(|(_, values)| !values.is_empty()) {
        let has_prefix = |text: &str| values.iter().any(|prefix| text.starts_with(prefix));
        let has_labels = |labels: &_| values.iter().all(|wanted| has_label(labels, wanted));
        match filter.as_str() {
            "id" => secrets.retain(|secret| has_prefix(&secret.id)),
            "name" => secrets.retain(|secret| has_prefix(&secret.name)),
            "names" => secrets.retain(|secret| values.contains(&secret.name)),
            "label" => secrets.retain(|secret| has_labels(&secret.labels)),
            _ => return Err(ClusterError::bad_request(format!("invalid filter '{filter}'"))),
        }
    }
    Ok(())
}

#[derive(Debug, Deserialize)]
struct ListQuery {
    #[serde(default)]
    filters: String,
}

#[derive(Debug, Deserialize)]
struct DataQuery {
    /// An access port sets it for the role `read-only`.
    #[serde(default, rename = "berth-omit-data")]
    is_omitted: BoolQueryParam,
}

async fn list(
    InCluster(joined): InCluster,
    limit: Limit,
    Extension(kind): Extension<SecretKind>,
    Query(query): Query<ListQuery>,
    Query(data): Query<DataQuery>,
) -> ApiResult {
    let view = joined.store.services_view().await?;
    let mut secrets: Vec<&Secret> = view.services.secrets.values().map(|secret| &*secret.value).collect();
    secrets.retain(|secret| secret.kind == kind && limit.sees(project_of(&secret.labels)));
    apply_filters(&mut secrets, &query.filters)?;
    let mut documents: Vec<_> = secrets.iter().copied().map(document).collect();
    if kind == SecretKind::Config
        && !data.is_omitted.0
        && let Err(error) = add_data(&joined, &view, &secrets, &mut documents).await
    {
        tracing::warn!(reason = %error, "configs are listed without their data");
    }
    json_response(&json!(documents))
}

async fn inspect(
    InCluster(joined): InCluster,
    Extension(kind): Extension<SecretKind>,
    Path(reference): Path<String>,
    Query(data): Query<DataQuery>,
) -> ApiResult {
    let view = joined.store.services_view().await?;
    let secret = &*view.services.find_secret(kind, &reference)?.value;
    let mut found = document(secret);
    if kind == SecretKind::Config && !data.is_omitted.0 {
        add_data(&joined, &view, &[secret], std::slice::from_mut(&mut found)).await?;
    }
    json_response(&json!(found))
}

async fn create(
    InCluster(joined): InCluster,
    Extension(kind): Extension<SecretKind>,
    Path(action): Path<String>,
    body: Bytes,
) -> Result<(StatusCode, String), ClusterError> {
    if action != "create" {
        return Ok((StatusCode::METHOD_NOT_ALLOWED, String::new()));
    }
    let (spec, data) = parse_spec(&body)?;

    // The data is checked against the cached state, which must have been loaded.
    joined.store.services_view().await?;
    let id = swarm_id(&random_id()?).to_owned();
    let now = now_nanos();
    let secret = Secret {
        id: id.clone(),
        kind,
        name: spec.name,
        labels: spec.labels,
        generation: 1,
        version: String::new(),
        created: now,
        updated: now,
    };
    commit(&joined, secret, Some(data)).await?;
    Ok((StatusCode::CREATED, json_response(&json!({ "ID": id }))?))
}

#[derive(Debug, Deserialize)]
struct UpdateQuery {
    version: u64,
}

/// Handles `secret update` and `config update`. New data becomes a new version, and a spec without data keeps the old.
async fn update(
    InCluster(joined): InCluster,
    Extension(kind): Extension<SecretKind>,
    Path(reference): Path<String>,
    Query(query): Query<UpdateQuery>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<StatusCode, ClusterError> {
    let (spec, data) = parse_spec(&body)?;
    let view = joined.store.services_view().await?;
    let old = view.services.find_secret(kind, &reference)?;
    if old.generation != query.version {
        return Err(ClusterError::Internal("update out of sequence".into()));
    }

    // Empty data usually means that only the labels change. But Docker's CLI sends that for an empty file, which must
    // not silently keep the old data.
    if data.is_empty() && is_docker_cli(&headers) {
        let message = format!("{} {:?}: its file must not be empty", kind.as_str(), old.name);
        return Err(ClusterError::bad_request(message));
    }

    // Compare the data, because `docker stack deploy` sends it each time, and a new version would replace the tasks.
    let has_new_data = !data.is_empty() && !has_data(&joined, &view, old, &data).await?;

    let secret = Secret {
        name: spec.name,
        labels: spec.labels,
        generation: old.generation + 1,
        // Never let this time go back, although the hosts' clocks differ: a restore compares it.
        updated: now_nanos().max(old.updated),
        ..Secret::clone(old)
    };
    commit(&joined, secret, has_new_data.then_some(data)).await?;
    Ok(StatusCode::OK)
}

async fn has_data(joined: &JoinedHost, state: &State, secret: &Secret, data: &[u8]) -> Result<bool, ClusterError> {
    let wanted = [(secret.id.as_str(), secret.version.as_str())];
    let stored = joined.secret_keys.open(state, &wanted).await?.pop().flatten();
    Ok(stored.is_some_and(|stored| is_same_data(&stored, data)))
}

/// Comparing digests keeps the response time from revealing a common prefix.
pub(super) fn is_same_data(stored: &[u8], sent: &[u8]) -> bool {
    Sha256::digest(stored) == Sha256::digest(sent)
}

/// Stores a secret, with `data` as a new version.
async fn commit(joined: &JoinedHost, mut secret: Secret, data: Option<Vec<u8>>) -> Result<(), ClusterError> {
    let mut sealed = None;
    if let Some(data) = data {
        let is_from_compose = secret.labels.contains_key(COMPOSE_PROJECT_LABEL);
        check_size(secret.kind, data.len(), is_from_compose)?;
        super::https::check_replacement(&joined.store.snapshot(), &secret.id, &data)?;
        swarm_id(&random_id()?).clone_into(&mut secret.version);
        sealed = Some(joined.secret_keys.seal(&secret.id, &secret.version, &data).await?);
    }
    let decide = |state: &State| put_secret(state, &secret, sealed.as_deref());
    joined.store.commit_guarded(&decide).await
}

async fn remove(
    InCluster(joined): InCluster,
    Extension(kind): Extension<SecretKind>,
    Path(reference): Path<String>,
) -> Result<StatusCode, ClusterError> {
    let decide = |state: &State| remove_secret(state, &state.services.find_secret(kind, &reference)?.id);
    joined.store.commit_guarded(&decide).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specs_are_read_as_clients_send_them() {
        for (body, wanted) in [
            (
                r#"{"Name": "a", "Labels": null, "Data": "aG\nk=", "Driver": {}}"#,
                Ok(b"hi".to_vec()),
            ),
            (r#"{"Name": "a", "Data": null}"#, Ok(Vec::new())),
            (r#"{"Data": "?"}"#, Err(400)),
            (r#"{"Driver": {"Name": "vault"}}"#, Err(501)),
            (r#"{"Templating": {"name": "golang"}}"#, Err(501)),
        ] {
            let data = parse_spec(&Bytes::from(body)).map(|(_, data)| data);
            assert_eq!(data.map_err(|error| error.status().as_u16()), wanted, "{body}");
        }
    }

    #[test]
    fn filters_match_prefixes_whole_names_and_all_labels() {
        let secret = Secret {
            name: "site".to_owned(),
            labels: [("stack".to_owned(), "shop".to_owned())].into(),
            ..Secret::default()
        };
        for (text, count) in [
            (r#"{"name": {"si": true, "x": true}}"#, Some(1)),
            (r#"{"names": ["si"]}"#, Some(0)),
            (r#"{"label": ["stack", "stack=shop"]}"#, Some(1)),
            (r#"{"label": ["stack", "other"]}"#, Some(0)),
            (r#"{"size": ["1"]}"#, None),
        ] {
            let mut secrets = vec![&secret];
            let result = apply_filters(&mut secrets, text);
            assert_eq!(result.ok().map(|()| secrets.len()), count, "{text}");
        }
    }
}
