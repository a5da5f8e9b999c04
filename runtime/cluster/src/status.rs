//! The hosts as `berth hosts` and `docker node ls` show them, also while this host has no contact with a majority of the store.

use std::sync::Arc;
use std::time::Duration;

use berth_discovery::announce::BEAT;
use berth_wire::cluster::HostRow;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::Active;
use crate::state::{View, place};
use crate::ways::Purpose;

/// The view is stale when two renewals of the host's lease are missing.
const STALE_AFTER: Duration = Duration::from_secs(2 * BEAT.as_secs() + 1);
/// Longest wait for what the local member knows.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Active {
    /// All hosts, in the order of their names. Leases do not expire without a majority, so the others are called directly then;
    /// this host is silent itself, since it cannot renew its lease.
    pub(crate) async fn host_rows(&self) -> Vec<HostRow> {
        self.until_synced().await;
        let (view, age) = (Arc::clone(&self.view.borrow()), self.renewed.borrow().elapsed());
        let mut rows = view.rows(&self.id);
        if view.is_known && age < STALE_AFTER && !self.is_duplicate() {
            return rows;
        }
        if !view.is_known {
            let local = timeout(LOCAL_READ_TIMEOUT, View::unconfirmed(&self.store)).await;
            let mut local = local.ok().flatten().unwrap_or_default();
            local
                .state
                .hosts
                .insert(self.id.clone(), Arc::new(self.document()));
            rows = local.rows(&self.id);
        }
        let mut calls = JoinSet::new();
        for mut row in rows {
            let ways = Arc::clone(&self.ways);
            calls.spawn(async move {
                let address = place(&row.host.address, row.host.port);
                let answers = !row.is_own && ways.call(&address, Purpose::Joining).await.is_ok();
                row.silent = (!answers).then(|| row.silent.unwrap_or(0).max(age.as_secs()));
                row
            });
        }
        let mut rows = calls.join_all().await;
        rows.sort_by(|one, other| one.host.name.cmp(&other.host.name));
        rows
    }
}
