//! Keeps the command line from using an engine that belongs to another release of Berth.

use std::time::Duration;

use berth_upgrade::clients::{Connection, refusal_of_host};
use http::{Method, StatusCode};
use tokio::sync::OnceCell;

use crate::error::SdkError;
use crate::transport::{Call, Transport};

/// Asks an engine for its version before the first request that depends on it.
#[derive(Debug, Default)]
pub(crate) struct ReleaseCheck {
    /// Set once the engine has passed. After a refusal it is asked again, since it may have been upgraded.
    passed: OnceCell<()>,
}

impl ReleaseCheck {
    /// Fails as an engine would that refuses this client. `limit` is how long the engine may take to respond.
    pub(crate) async fn run(&self, transport: &Transport, limit: Option<Duration>) -> Result<(), SdkError> {
        self.passed
            .get_or_try_init(|| check_version(transport, limit))
            .await
            .copied()
    }
}

async fn check_version(transport: &Transport, limit: Option<Duration>) -> Result<(), SdkError> {
    let mut call = Call::new(Method::GET, "/version");
    if let Some(limit) = limit {
        call = call.within(limit);
    }

    let response = transport.collect(transport.open_unchecked(call).await?).await?;
    // A proxy or an expired grant may deny the route. The request itself then gets the error that matters.
    let Ok(engine) = serde_json::from_slice(&response.body) else {
        return Ok(());
    };

    let authority = transport.endpoint().authority();
    let connection = Connection::from_host_header(&authority);
    match refusal_of_host(env!("CARGO_PKG_VERSION"), &engine, connection) {
        Some(message) => Err(SdkError::Engine {
            status: StatusCode::BAD_REQUEST.as_u16(),
            message,
        }),
        None => Ok(()),
    }
}
