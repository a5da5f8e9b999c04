//! Copies leases with their IDs and keeps them alive while they exist in the source etcd, where their owners
//! still renew them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_etcd3::lease::{
    LeaseGrantRequest, LeaseId, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use berth_etcd3::{Done, Empty};
use berth_sdk::{EtcdClient, V3Error};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::source::SourceEtcd;
use crate::plumbing::terminal::print_diagnostic;

/// Maximum number of leases copied or renewed concurrently; the rest wait.
const MAX_CONCURRENT_LEASES: usize = 32;

/// How often to check for copied leases that need renewing; well below the shortest renewal interval, 2/3 s.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of renewals per lease TTL.
const RENEWALS_PER_TTL: u32 = 3;

/// Maximum interval between renewals, regardless of TTL.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(super) struct LeaseMirror {
    source: SourceEtcd,
    target: EtcdClient,
    /// The next renewal time of each mirrored lease.
    due: Arc<Mutex<BTreeMap<i64, Instant>>>,
}

impl LeaseMirror {
    pub(super) fn new(source: SourceEtcd, target: EtcdClient) -> Self {
        Self {
            source,
            target,
            due: Arc::default(),
        }
    }

    fn lock_renewal_times(&self) -> MutexGuard<'_, BTreeMap<i64, Instant>> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ensures that the leases `ids` exist in the target store. Returns the IDs that have expired in the source etcd.
    pub(super) async fn copy(&self, ids: impl Iterator<Item = i64>) -> anyhow::Result<BTreeSet<i64>> {
        let new: BTreeSet<i64> = ids
            .filter(|id| *id != 0 && !self.lock_renewal_times().contains_key(id))
            .collect();
        self.sync_leases(new).await
    }

    /// Copies all of etcd's leases, including those without keys.
    pub(super) async fn copy_all(&self) -> anyhow::Result<()> {
        let request = Empty {};
        let all = self
            .source
            .client
            .call::<LeaseLeasesResponse>("lease/leases", &request)
            .await;
        let all = all.context("cannot list the leases of etcd")?;
        self.copy(all.leases.iter().map(|lease| lease.id)).await.map(drop)
    }

    /// Renews each lease when due. Returns only on a permanent error.
    pub(super) async fn keep_alive(&self) -> anyhow::Error {
        loop {
            sleep(POLL_INTERVAL).await;
            let now = Instant::now();
            let due = self
                .lock_renewal_times()
                .iter()
                .filter(|(_, at)| **at <= now)
                .map(|(id, _)| *id)
                .collect();
            match self.sync_leases(due).await {
                Err(error) if !error.downcast_ref().is_some_and(V3Error::may_pass) => return error,
                Ok(_) | Err(_) => {}
            }
        }
    }

    async fn sync_leases(&self, ids: BTreeSet<i64>) -> anyhow::Result<BTreeSet<i64>> {
        let mut waiting = ids.into_iter();
        let mut running = JoinSet::new();
        let mut expired = BTreeSet::new();
        loop {
            while running.len() < MAX_CONCURRENT_LEASES
                && let Some(id) = waiting.next()
            {
                let leases = self.clone();
                running.spawn(async move { (id, leases.sync_lease(id).await) });
            }
            let Some(done) = running.join_next().await else {
                return Ok(expired);
            };
            let (id, is_alive) = done?;
            if !is_alive.with_context(|| format!("cannot copy the lease {id:016x}"))? {
                expired.insert(id);
            }
        }
    }

    /// Grants or renews a lease in the target store with its full TTL. If it has expired in the source etcd,
    /// returns false and lets the copy expire too.
    async fn sync_lease(&self, id: i64) -> anyhow::Result<bool> {
        let is_mirrored = self.lock_renewal_times().contains_key(&id);
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let source_ttl = match self.source.client.call("lease/timetolive", &request).await {
            Ok(LeaseTimeToLiveResponse { granted_ttl, .. }) => Some(granted_ttl),
            // Keep renewing through transient errors, so that no key expires during an etcd leader election.
            Err(error) if is_mirrored && error.may_pass() => None,
            Err(error) => return Err(error.into()),
        };
        if source_ttl.is_some_and(|ttl| ttl <= 0) {
            self.lock_renewal_times().remove(&id);
            return Ok(false);
        }

        let now = Instant::now();
        let request = LeaseId { id };
        let renewed: LeaseResponse = self.target.v3("lease/keepalive", &request).await?;
        let mut ttl = renewed.ttl;
        if ttl <= 0 {
            // The target store does not have the lease.
            ensure!(
                !is_mirrored,
                "it has expired in the store with its keys, but not in etcd: run the import again"
            );
            ttl = source_ttl.unwrap_or_default();
            let request = LeaseGrantRequest { ttl, id };
            let _: Done = self.target.v3("lease/grant", &request).await?;
        } else if !is_mirrored && source_ttl != Some(ttl) {
            print_diagnostic(format!(
                "lease {id:016x} already exists with another TTL: its keys get {ttl} s"
            ));
        }

        let period = Duration::from_secs(ttl.unsigned_abs()) / RENEWALS_PER_TTL;
        self.lock_renewal_times()
            .insert(id, now + period.min(MAX_RENEWAL_INTERVAL));
        Ok(true)
    }
}
