//! Calls Berth's own routes of an engine or a cluster. Each of their documents has one type in `berth_wire`.

use berth_sdk::{EngineClient, SdkError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::plumbing::exit::Failure;

/// Gets a document. `path` is percent-encoded, and may have a query.
pub(crate) async fn get<T: DeserializeOwned>(client: &EngineClient, path: &str) -> Result<T, Failure> {
    read(client.get_value(path).await)
}

/// Like [`get`], for what only a host with a store has. `subject` names that in the error of any other daemon.
pub(crate) async fn get_recorded<T: DeserializeOwned>(
    client: &EngineClient,
    path: &str,
    subject: &str,
) -> Result<T, Failure> {
    get(client, path)
        .await
        .map_err(|failure| match failure.engine_status() {
            Some(404) => Failure::usage(format!(
                "{} has no {subject}: it is an earlier release, an engine without a store, or Docker's daemon",
                client.endpoint()
            )),
            Some(_) | None => failure,
        })
}

/// Posts a document, and returns the response.
pub(crate) async fn post<T: DeserializeOwned>(
    client: &EngineClient,
    path: &str,
    body: &(impl Serialize + Sync),
) -> Result<T, Failure> {
    read(client.post_value(path, &json!(body)).await)
}

/// Deletes an object, and returns the response.
pub(crate) async fn delete<T: DeserializeOwned>(client: &EngineClient, path: &str) -> Result<T, Failure> {
    read(client.delete_value(path).await)
}

/// Like [`post`], but a response of another shape, such as an empty one, counts as the default.
pub(crate) async fn post_or_default<T: DeserializeOwned + Default>(
    client: &EngineClient,
    path: &str,
    body: &(impl Serialize + Sync),
) -> Result<T, SdkError> {
    client.post_value(path, &json!(body)).await.map(read_or_default)
}

/// Like [`delete`], and as lenient as [`post_or_default`].
pub(crate) async fn delete_or_default<T: DeserializeOwned + Default>(
    client: &EngineClient,
    path: &str,
) -> Result<T, SdkError> {
    client.delete_value(path).await.map(read_or_default)
}

/// Posts an order whose response says nothing but that it was accepted.
pub(crate) async fn submit(client: &EngineClient, path: &str, order: &(impl Serialize + Sync)) -> Result<(), SdkError> {
    client.post_value(path, &json!(order)).await.map(drop)
}

fn read_or_default<T: DeserializeOwned + Default>(response: Value) -> T {
    serde_json::from_value(response).unwrap_or_default()
}

fn read<T: DeserializeOwned>(response: Result<Value, SdkError>) -> Result<T, Failure> {
    Ok(serde_json::from_value(response?)?)
}
