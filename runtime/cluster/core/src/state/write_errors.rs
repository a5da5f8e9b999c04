//! Why the store refuses the writes that no client waits for: those of the scheduler and the agents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_cluster_model::State;
use berth_sdk::SdkError;
use berth_services::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_wire::cluster::DIRECTORY;
use berth_wire::ids::HostId;
use tokio::sync::watch;
use tokio::time::Instant;

/// Writers retry sooner than this, so an error that has not recurred by then is forgotten.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(10);
/// A cause may name a key. Further errors wait until one has expired.
const MAX_ERRORS: usize = 8;

/// Whether a transaction was rejected because its keys changed after they were read.
pub(crate) fn is_conflict(error: &SdkError) -> bool {
    matches!(error.store_code(), Some(COMPARE_FAILED | KEY_NOT_FOUND | KEY_EXISTS))
}

/// Why the store will never apply a write; `None` after a conflict, or if the outcome is unknown.
pub(super) fn rejection_reason(error: &SdkError) -> Option<String> {
    let SdkError::Store {
        status, message, cause, ..
    } = error
    else {
        return None;
    };
    match *status {
        413 => Some("the write exceeds the store's limit of 1.5 MiB".to_owned()),
        503 => Some(cause.clone()),
        400..500 if !is_conflict(error) => Some(format!("{message} ({cause})")),
        _ => None,
    }
}

#[derive(Debug)]
pub(crate) struct Occurrence {
    time: Instant,
    /// Whether the cause is in the write, and not in the store's condition.
    is_permanent: bool,
}

impl Occurrence {
    fn is_recent(&self) -> bool {
        self.time.elapsed() < EXPIRY_TIMEOUT
    }
}

/// The last occurrence of each of this host's errors, by message.
#[derive(Debug, Default)]
pub(crate) struct WriteErrors(watch::Sender<BTreeMap<String, Occurrence>>);

impl WriteErrors {
    /// Records the error of a write of `key` if it has a [`rejection_reason`], and logs it unless it only recurs.
    pub(crate) fn record(&self, key: &str, error: &SdkError) {
        let Some(reason) = rejection_reason(error) else { return };
        let is_permanent = error.is_store_refusal();
        let kind = key.strip_prefix(DIRECTORY).and_then(|name| name.split('/').nth(1));
        let message = match kind.filter(|_| is_permanent) {
            Some(kind) => format!("{kind}: {reason}"),
            None => reason,
        };
        self.0.send_if_modified(|errors| {
            errors.retain(|_, last| last.is_recent());
            let is_new = errors.remove(&message).is_none();
            if errors.len() >= MAX_ERRORS {
                return false;
            }
            if is_new {
                tracing::warn!(key, reason = message, "the cluster's store refuses a write");
            }
            let time = Instant::now();
            errors.insert(message, Occurrence { time, is_permanent });
            is_new && is_permanent
        });
    }

    /// Forgets the errors that a successful write disproves.
    pub(super) fn record_success(&self) {
        self.0.send_if_modified(|errors| {
            errors.retain(|_, last| last.is_permanent);
            false
        });
    }

    /// Notifies of each addition to [`Self::permanent`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Occurrence>> {
        self.0.subscribe()
    }

    /// The errors to report to the other hosts. While one of the rest lasts, the store takes no report.
    pub(crate) fn permanent(&self) -> BTreeSet<String> {
        let errors = self.0.borrow();
        let permanent = errors.iter().filter(|(_, last)| last.is_permanent && last.is_recent());
        permanent.map(|(message, _)| message.clone()).collect()
    }

    /// Describes the errors of this host, whose ID is `own`, and those that the other ready hosts have reported.
    pub(crate) fn describe(&self, state: &State, own: &HostId) -> Vec<String> {
        let line = |host: &HostId, message: &str| {
            format!(
                "the store refused writes of host {:?}: {message}",
                state.host_name(host)
            )
        };
        let errors = self.0.borrow();
        let recent = errors.iter().filter(|(_, last)| last.is_recent());
        let mut lines: Vec<String> = recent.map(|(message, _)| line(own, message)).collect();
        for (host, faults) in &state.faults {
            if host != own && state.is_host_ready(host) {
                lines.extend(faults.write_errors.iter().map(|message| line(host, message)));
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::keys::document_key;
    use serde_json::json;

    use super::*;

    fn record(errors: &WriteErrors, status: u16, code: u16) {
        let error = SdkError::Store {
            status,
            code,
            message: String::new(),
            cause: "the disk is full".to_owned(),
            index: 0,
            remedies: berth_wire::message::Remedies::default(),
        };
        errors.record(&document_key("status", "a"), &error);
    }

    #[test]
    fn only_reasons_that_still_hold_are_shown() {
        let errors = WriteErrors::default();
        let count = || errors.describe(&State::default(), &HostId::new("a")).len();
        for (status, code, wanted) in [
            (412, COMPARE_FAILED, 0),
            (500, 300, 0),
            (503, 300, 1),
            (413, 210, 2),
            (413, 210, 2),
        ] {
            record(&errors, status, code);
            assert_eq!(count(), wanted, "{status}");
        }
        errors.record_success();
        assert_eq!(count(), 1);
        errors
            .0
            .send_modify(|all| all.values_mut().for_each(|last| last.time -= EXPIRY_TIMEOUT));
        assert_eq!((count(), errors.permanent().len()), (0, 0));
    }

    #[test]
    fn other_hosts_show_a_permanent_error() {
        let (errors, mut state) = (WriteErrors::default(), State::default());
        let changes = errors.subscribe();
        record(&errors, 503, 300);
        record(&errors, 413, 210);
        assert!(changes.has_changed().unwrap());
        for (kind, document) in [
            ("hosts", json!({ "id": "a", "name": "one" })),
            ("leases", json!(1)),
            ("faults", json!({ "write_errors": errors.permanent() })),
        ] {
            state.apply(&document_key(kind, "a"), Some(&document.to_string()), 1);
        }
        assert_eq!(
            WriteErrors::default().describe(&state, &HostId::new("b")),
            [r#"the store refused writes of host "one": status: the write exceeds the store's limit of 1.5 MiB"#]
        );
    }
}
