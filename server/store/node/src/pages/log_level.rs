//! `/config/local/log`: changes the log level at runtime.

use crate::api::AppState;
use crate::api::error::{RouteError, require_method};
use crate::config::LogLevel;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};
use std::sync::Arc;
use std::time::Duration;

/// Request body size limit, ample for any valid request.
const MAX_BODY_BYTES: usize = 1 << 10;

/// Timeout for reading the request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts a body such as `{"Level":"DEBUG"}`.
pub(crate) async fn serve_set_log_level(
    State(app): State<Arc<AppState>>,
    method: Method,
    body: Body,
) -> Result<Response, RouteError> {
    require_method(&method, "PUT")?;
    let Some(control) = &app.set_log_level else {
        return Err(RouteError::LogLevelFixed);
    };
    let read = tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(body, MAX_BODY_BYTES)).await;
    let Ok(Ok(document)) = read else {
        return Err(RouteError::InvalidLogLevelBody);
    };
    let name = level_name(&document).ok_or(RouteError::InvalidLogLevelBody)?;
    let Some(level) = parse_level(&name) else {
        return Err(RouteError::LogLevel(name));
    };
    if !control.set(level) {
        return Err(RouteError::LogLevelFixed);
    }
    tracing::info!(?level, "log level changed");
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Extracts the level name from the JSON body. A missing field yields an empty name, as in etcd.
fn level_name(document: &[u8]) -> Option<String> {
    let document: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(document).ok()?;
    let found = document.iter().find(|(name, _)| name.eq_ignore_ascii_case("level"));
    match found {
        None => Some(String::new()),
        Some((_, value)) => value.as_str().map(str::to_owned),
    }
}

fn parse_level(name: &str) -> Option<LogLevel> {
    match name.to_ascii_uppercase().as_str() {
        "CRITICAL" | "ERROR" => Some(LogLevel::Error),
        "WARNING" => Some(LogLevel::Warn),
        "NOTICE" | "INFO" => Some(LogLevel::Info),
        "DEBUG" => Some(LogLevel::Debug),
        "TRACE" => Some(LogLevel::Trace),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{level_name, parse_level};
    use crate::config::LogLevel;

    #[test]
    fn level_parsing_is_case_insensitive() {
        for (document, name) in [
            ("{\"Level\":\"debug\"}", Some("debug")),
            ("{\"LEVEL\":\"x\",\"a\":1}", Some("x")),
            ("{}", Some("")),
            ("{\"Level\":1}", None),
            ("[]", None),
            ("", None),
        ] {
            assert_eq!(level_name(document.as_bytes()).as_deref(), name, "{document}");
        }
        assert_eq!(parse_level("Warning"), Some(LogLevel::Warn));
        assert_eq!(parse_level("warn"), None);
    }
}
