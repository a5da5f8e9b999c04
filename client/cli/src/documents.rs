//! Calls Berth's own routes of an engine or a cluster. Each of their documents has one type in `berth_wire`.

use berth_sdk::{EngineClient, SdkError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::exit::Failure;

/// Gets a document. `path` is percent-encoded, and may have a query.
pub(crate) async fn get<T: DeserializeOwned>(client: &EngineClient, path: &str) -> Result<T, Failure> {
    read(client.get_value(path).await)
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

fn read<T: DeserializeOwned>(response: Result<Value, SdkError>) -> Result<T, Failure> {
    Ok(serde_json::from_value(response?)?)
}
