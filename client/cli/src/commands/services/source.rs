//! Where a command reads registrations: in the store, or at a host if its grant is for some projects.

use berth_sdk::{Endpoint, EngineClient, EtcdClient, GetOptions, SdkError};
use berth_services::announce::services_directory;

/// The status with which the store denies a key.
const DENIED: u16 = 401;

/// The engine to ask instead of the `store` beside it, if that denies the registrations to a grant.
pub(super) async fn engine_for_projects(
    store: &EtcdClient,
    engine: Option<&EngineClient>,
    prefix: &str,
) -> Option<EngineClient> {
    let engine = engine.filter(|engine| matches!(engine.endpoint(), Endpoint::Tcp { .. }))?;
    // The key need not exist.
    let read = store
        .get(&format!("{}/-", services_directory(prefix)), GetOptions::default())
        .await;
    matches!(read, Err(SdkError::Store { status: DENIED, .. })).then(|| engine.clone())
}
