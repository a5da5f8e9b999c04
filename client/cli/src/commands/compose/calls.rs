//! Calls of the engine for which [`crate::commands::documents`] is not enough, since some of their errors are expected.

use berth_sdk::{EngineClient, SdkError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::executor::ignore_not_found;
use crate::plumbing::exit::Failure;

pub(super) fn is_not_found(error: &SdkError) -> bool {
    error.engine_status() == Some(404)
}

/// Gets a document. Returns `None` for an error that `is_expected`.
pub(super) async fn get_unless<T: DeserializeOwned>(
    client: &EngineClient,
    path: &str,
    is_expected: impl Fn(&SdkError) -> bool,
) -> Result<Option<T>, Failure> {
    read_unless(client.get_value(path).await, is_expected)
}

/// Posts a document, and returns the response. Returns `None` for an error that `is_expected`.
pub(super) async fn post_unless<T: DeserializeOwned>(
    client: &EngineClient,
    path: &str,
    body: &(impl Serialize + Sync),
    is_expected: impl Fn(&SdkError) -> bool,
) -> Result<Option<T>, Failure> {
    read_unless(client.post_value(path, &json!(body)).await, is_expected)
}

/// Posts a document, and ignores the body of the response.
pub(super) async fn send(client: &EngineClient, path: &str, body: &(impl Serialize + Sync)) -> Result<(), SdkError> {
    client.post_value(path, &json!(body)).await.map(drop)
}

/// Deletes an object, unless it is gone already.
pub(super) async fn delete_if_present(client: &EngineClient, path: &str) -> Result<(), SdkError> {
    ignore_not_found(client.delete_value(path).await.map(drop))
}

fn read_unless<T: DeserializeOwned>(
    response: Result<Value, SdkError>,
    is_expected: impl Fn(&SdkError) -> bool,
) -> Result<Option<T>, Failure> {
    match response {
        Ok(document) => Ok(Some(serde_json::from_value(document)?)),
        Err(error) if is_expected(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
