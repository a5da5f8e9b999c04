//! Host listings for `berth hosts` and `docker node ls`, which also work without a quorum.

use std::time::Duration;

use berth_cluster_model::keys;
use berth_sdk::GetOptions;
use berth_wire::cluster::{HostDetails, HostRow};
use berth_wire::ids::HostId;
use tokio::time::timeout;

use crate::cluster::JoinedHost;
use crate::error::ClusterError;

/// Timeout for fetching the list of Raft voters. The host listing is returned without it if necessary.
const VOTER_LIST_TIMEOUT: Duration = Duration::from_secs(1);

impl JoinedHost {
    /// Finds a host by ID, name or `self`, or else by a unique ID prefix.
    pub(super) fn host_row(&self, reference: &str) -> Result<HostRow, ClusterError> {
        self.store.require_synced()?;
        let rows = self.store.snapshot().host_table_rows(&self.identity.id);
        let is_exact = |row: &&HostRow| {
            row.host.id == reference || row.host.name == reference || (reference == "self" && row.is_own)
        };
        if let Some(row) = rows.iter().find(is_exact) {
            return Ok(row.clone());
        }

        let mut prefixed = rows.iter().filter(|row| row.host.id.starts_with(reference));
        match (prefixed.next(), prefixed.next()) {
            (Some(row), None) if !reference.is_empty() => Ok(row.clone()),
            _ => Err(ClusterError::not_found(format!("node {reference} not found"))),
        }
    }

    /// Like [`Self::host_row`], but returns only the host's ID.
    pub(super) fn find_host_id(&self, reference: &str) -> Result<HostId, ClusterError> {
        Ok(HostId::new(&self.host_row(reference)?.host.id))
    }

    pub(super) fn host_details(&self, row: HostRow) -> HostDetails {
        let mut details = HostDetails::default();
        // Measure this host's disk now: if it is full, the store may not accept the report.
        details.disk = if row.is_own {
            self.monitor.disk()
        } else {
            self.store
                .snapshot()
                .status
                .get(row.host.id.as_str())
                .and_then(|status| status.monitoring.disk)
                .filter(|_| self.is_state_current())
        };
        details.row = row;
        details
    }

    /// Lists all hosts and whether each is a Raft voter.
    pub(super) async fn host_rows_with_voter_status(&self) -> Vec<HostRow> {
        let mut rows = self.host_rows().await;
        if rows.iter().any(|row| row.is_own && row.silent.is_none()) {
            // Do a quorum read first, to wait until the local store member has caught up. Until then it may
            // report an outdated member list.
            let quorum = GetOptions {
                quorum: true,
                ..GetOptions::default()
            };
            drop(timeout(VOTER_LIST_TIMEOUT, self.store.client.get(&keys::membership(), quorum)).await);
        }

        let members = timeout(VOTER_LIST_TIMEOUT, self.store.client.standings()).await;
        let members = members.map(Result::unwrap_or_default).unwrap_or_default();
        for row in &mut rows {
            let member = members.iter().find(|known| known.member.name == row.host.name);
            row.has_vote = member.map(|member| !member.is_learner);
            // If `berth leave` was interrupted, the host's record may still say that it is a store member, so
            // check the Raft member list too.
            row.host.is_member &= row.silent.is_none() || members.is_empty() || member.is_some();
        }
        rows
    }
}
