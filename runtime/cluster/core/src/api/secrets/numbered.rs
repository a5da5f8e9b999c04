//! Stores a secret or config for a command with a number, and tells it which version has its data.

use axum::Extension;
use axum::body::Bytes;
use berth_cluster_model::State;
use berth_cluster_model::services::order::{self, Subject};
use berth_cluster_model::services::{Secret, SecretKind};
use berth_wire::labels::COMPOSE_PROJECT_LABEL;
use berth_wire::order::{StoredFile, Ticket};
use tokio::time::{Instant, sleep};

use super::{Spec, commit, has_data, new_secret, parse_spec};
use crate::api::order::{Numbered, TWIN_POLL_INTERVAL, TWIN_TIMEOUT, invalid_ticket};
use crate::api::{ApiResult, InCluster, json_response};
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;

/// What a command wants to store.
struct Wanted {
    ticket: Ticket,
    kind: SecretKind,
    spec: Spec,
    data: Vec<u8>,
}

/// Creates or updates the project's secret of the spec's name. The stamps order such writes, so no version is needed.
pub(super) async fn store(
    InCluster(joined): InCluster,
    Extension(kind): Extension<SecretKind>,
    Numbered(ticket): Numbered,
    body: Bytes,
) -> ApiResult {
    let (spec, data) = parse_spec(&body)?;
    let wanted = Wanted {
        ticket: ticket.ok_or_else(invalid_ticket)?,
        kind,
        spec,
        data,
    };

    let deadline = Instant::now() + TWIN_TIMEOUT;
    loop {
        let before = joined.store.services_view().await?;
        let error = match wanted.store(&joined, &before).await {
            Ok(stored) => return json_response(&stored),
            Err(error) => error,
        };

        let after = joined.store.snapshot();
        let was_stored_meanwhile = wanted.generation(&before) != wanted.generation(&after);
        let later = order::overtaker(&after, &wanted.ticket, Subject::Shared);
        let awaits_twin = later.is_some_and(|later| order::is_twin(&wanted.ticket, later));
        if !(was_stored_meanwhile || awaits_twin) || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(TWIN_POLL_INTERVAL).await;
    }
}

impl Wanted {
    /// The secret of another project, or of none, is never overwritten.
    fn find<'a>(&self, state: &'a State) -> Option<&'a Secret> {
        let mut secrets = state.services.secrets.values().map(|secret| &*secret.value);
        secrets.find(|secret| {
            let is_of_project = secret.labels.get(COMPOSE_PROJECT_LABEL) == Some(&self.ticket.project);
            is_of_project && secret.kind == self.kind && secret.name == self.spec.name
        })
    }

    fn generation(&self, state: &State) -> Option<u64> {
        self.find(state).map(|secret| secret.generation)
    }

    async fn store(&self, joined: &JoinedHost, state: &State) -> Result<StoredFile, ClusterError> {
        let ticket = Some(&self.ticket);
        let labels = self.spec.labels.clone();
        let Some(old) = self.find(state) else {
            let secret = new_secret(self.kind, self.spec.name.clone(), labels)?;
            return commit(joined, secret, Some(self.data.clone()), ticket).await;
        };

        let has_new_data = !has_data(joined, state, old, &self.data).await?;
        if !has_new_data && labels == old.labels {
            return Ok(StoredFile {
                id: old.id.clone(),
                version: old.version.clone(),
            });
        }
        let secret = Secret {
            labels,
            generation: old.generation + 1,
            updated: now_nanos().max(old.updated),
            ..old.clone()
        };
        commit(joined, secret, has_new_data.then(|| self.data.clone()), ticket).await
    }
}
