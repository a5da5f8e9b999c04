//! Writes single keys and directories of a v2 import.

use std::collections::BTreeMap;
use std::time::Instant;

use berth_sdk::{Failures, KeysCall, Method, SdkError, key_path};
use berth_services::error_codes::{KEY_EXISTS, KEY_NOT_FOUND};
use berth_wire::etcd::ErrorBody;

use super::{ExportLine, LineImportResult, error_code};
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::print_diagnostic;

/// Percent-encoding can triple a value, so a larger one is encoded sparingly to fit in a form of 1.5 MiB.
const MAX_FULLY_ENCODED_BYTES: usize = 500_000;

pub(super) async fn write_key(session: &StoreSession, line: &ExportLine, skip_existing: bool) -> LineImportResult {
    let value = line.value.as_deref().unwrap_or_default();
    let sent = if value.len() > MAX_FULLY_ENCODED_BYTES {
        put_large_value(session, line, skip_existing)
            .await
            .map_err(Failures::from)
    } else {
        let call = KeysCall::put(&line.key)
            .query_if("prevExist", skip_existing.then_some(false))
            .form("value", value)
            .form_if("ttl", line.ttl);
        session.client().send(&call).await.map(drop)
    };
    match sent {
        Ok(()) => LineImportResult::Written,
        Err(failures) if skip_existing && error_code(&failures) == Some(KEY_EXISTS) => LineImportResult::Skipped,
        Err(failures) => classify_write_failure(failures),
    }
}

/// Sends the shortest possible form, so that whatever a store once accepted fits again.
async fn put_large_value(session: &StoreSession, line: &ExportLine, skip_existing: bool) -> Result<(), SdkError> {
    let mut form = format!("value={}", line.value.as_deref().unwrap_or_default());
    for (special, escaped) in [('%', "%25"), ('&', "%26"), ('+', "%2B"), (';', "%3B")] {
        form = form.replace(special, escaped);
    }
    let mut path = key_path("/v2/keys", &line.key) + "?noValueOnSuccess=true";
    path.extend(line.ttl.map(|ttl| format!("&ttl={ttl}")));
    path.extend(skip_existing.then_some("&prevExist=false"));
    let response = session.client().raw(Method::PUT, &path, Some(form)).await?;
    if response.status.is_success() {
        return Ok(());
    }
    let error = serde_json::from_slice(&response.body).unwrap_or_else(|_| ErrorBody {
        message: response.status.to_string(),
        ..ErrorBody::default()
    });
    Err(SdkError::from_store_response(response.status.as_u16(), error))
}

/// Creates a directory, or sets the TTL of an existing one unless `skip_existing` is set.
///
/// If the directory is skipped, `line` gets the TTL that it has in the store.
pub(super) async fn write_directory(
    session: &StoreSession,
    line: &mut ExportLine,
    skip_existing: bool,
) -> LineImportResult {
    let call = KeysCall::put(&line.key).query("dir", true).form_if("ttl", line.ttl);
    match session.client().send(&call.clone().query("prevExist", false)).await {
        Ok(_) => return LineImportResult::Written,
        Err(failures) if error_code(&failures) == Some(KEY_EXISTS) => {}
        Err(failures) => return classify_write_failure(failures),
    }

    let recursive = false;
    let sorted = false;
    let quorum = true;
    let read_existing = KeysCall::get(&line.key, recursive, sorted, quorum);
    match session.client().send(&read_existing).await {
        Ok(response) if !response.event.node.dir => {
            return LineImportResult::Rejected("a key already exists at the directory's path".to_owned());
        }
        Ok(response) if skip_existing => {
            line.ttl = ExportLine::from_node(&response.event.node).ttl;
            return LineImportResult::Skipped;
        }
        Ok(_) => {}
        Err(failures) => return classify_write_failure(failures),
    }

    // The directory already exists. Update it even if the imported entry has no TTL, so that any current TTL
    // is cleared.
    match session.client().send(&call.query("prevExist", true)).await {
        Ok(_) => LineImportResult::Written,
        Err(failures) => classify_write_failure(failures),
    }
}

/// A write below an expired directory creates it again without a TTL. Gives such directories their TTL back.
pub(super) async fn restore_directory_ttls(
    session: &StoreSession,
    ttls: &BTreeMap<String, u64>,
    started: Instant,
) -> Result<(), Failure> {
    // Allow for the rounding of both times.
    let elapsed = started.elapsed().as_secs() + 2;
    for (key, ttl) in ttls.iter().filter(|(_, ttl)| **ttl <= elapsed) {
        let mut response = session.client().send(&KeysCall::get(key, false, false, true)).await;
        if response
            .as_ref()
            .is_ok_and(|found| found.event.node.dir && !found.event.node.expires())
        {
            print_diagnostic(format!(
                "directory {key:?} expired during the import and has only its later keys"
            ));
            let call = KeysCall::put(key).query("dir", true).query("prevExist", true);
            response = session.client().send(&call.form("ttl", ttl)).await;
        }
        if let Err(failures) = response
            && error_code(&failures) != Some(KEY_NOT_FOUND)
        {
            print_diagnostic(format!("directories from {key:?} on may have lost their TTL"));
            return Err(session.request_failure(failures, false));
        }
    }
    Ok(())
}

fn classify_write_failure(failures: Failures) -> LineImportResult {
    match failures.refusal() {
        Some(store_error) if store_error.is_store_refusal() => LineImportResult::Rejected(store_error.to_string()),
        Some(_) | None => LineImportResult::Indeterminate(failures, 1),
    }
}
