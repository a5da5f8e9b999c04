//! `/debug/vars`: the etcd expvars that apply here. Go's memory statistics are omitted.

use crate::api::error::{RouteError, require_method};
use crate::api::{AppState, role_name};
use crate::pages::process;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, header};
use std::sync::Arc;

pub(crate) async fn serve_debug_vars(State(app): State<Arc<AppState>>, method: Method) -> Result<Response, RouteError> {
    require_method(&method, "GET")?;
    let status = app.handle.latest_state().status;
    let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    let variables = serde_json::json!({
        "cmdline": redact_secrets(arguments),
        "file_descriptor_limit": process::max_descriptors(),
        "raft.status": {
            "id": app.member_id,
            "term": status.term,
            "commit": status.commit,
            "applied": status.applied,
            "lead": format!("{:x}", status.leader),
            "raftState": role_name(status.role),
        },
    });
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    Ok(([(header::CONTENT_TYPE, json)], format!("{variables:#}\n")).into_response())
}

/// This endpoint is unauthenticated, so redact credential flags, discovery URLs, and URLs with a password.
fn redact_secrets(arguments: impl Iterator<Item = String>) -> Vec<String> {
    const REDACTED_PLACEHOLDER: &str = "REDACTED";
    let mut follows_secret_flag = false;
    let redacted = arguments.map(|argument| {
        let (flag, value) = argument
            .split_once('=')
            .map_or((argument.as_str(), None), |(flag, value)| (flag, Some(value)));
        let is_flag = flag.starts_with('-');
        let is_secret = is_flag
            && ["username", "-user", "password", "-discovery", "-u"]
                .iter()
                .any(|suffix| flag.ends_with(suffix));
        // A short flag may have its value attached, as in `-uroot:password`.
        let has_joined_value = is_flag && flag.contains(':');
        let is_value = std::mem::replace(&mut follows_secret_flag, is_secret && value.is_none());
        if is_value || has_joined_value || !is_flag && argument.contains('@') {
            REDACTED_PLACEHOLDER.to_owned()
        } else if value.is_some_and(|value| is_secret || value.contains('@')) {
            format!("{flag}={REDACTED_PLACEHOLDER}")
        } else {
            argument
        }
    });
    redacted.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn passwords_are_redacted_in_every_flag_syntax() {
        let line = "berth -u a:pw -ua:pw dev --store-username a:pw --store-username=a:pw=pw --discovery http://d/pw \
                    --registry-mirror https://a:pw@m --registry-mirror=https://a:pw@m --name one --listen-client=[::]:1";
        let redacted = super::redact_secrets(line.split(' ').map(str::to_owned)).join(" ");
        assert!(
            !redacted.contains("pw") && redacted.ends_with("--name one --listen-client=[::]:1"),
            "{redacted}"
        );
    }
}
