//! Write admission: client writes wait here for memory before entering the event loop.

use super::{AdmissionError, Handle, MAX_QUEUED_REQUESTS, RETRY_INTERVAL};
use crate::budget::{ConnectionClass, MEMORY_WAIT_TIMEOUT, Permit, Pool};
use crate::metrics::Metrics;
use crate::requests::{PendingReply, Request};
use berth_replica::{Reply, ReplyError};
use berth_store::{Kind, MAX_HISTORY_EVENTS};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// Writes above this size reserve memory from a separate pool, so that small writes do not queue behind them.
const SMALL_WRITE_BYTES: usize = 16 << 10;

/// Maximum concurrent writes per memory pool (small and large writes each have a pool). Half of the replica's
/// limit on pending requests, so that small writes cannot crowd out large ones or those of cluster hosts.
const MAX_WRITES_PER_MEMORY_POOL: usize = MAX_QUEUED_REQUESTS / 2;

/// How long a write waits for a snapshot to free disk space. It then fails without effect.
const DISK_SPACE_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Events trimmed from the v2 history per step.
const TRIM_BATCH_EVENTS: usize = 250;

impl Handle {
    /// Proposes a write and waits for its result.
    pub(crate) async fn propose(&self, kind: Kind) -> Result<Reply, AdmissionError> {
        self.propose_as(ConnectionClass::User, kind, Permit::default()).await
    }

    /// Like `propose`, but with the memory limits for `class` (unauthenticated, user or host). `permit` is
    /// held until the write is applied.
    pub(crate) async fn propose_as(
        &self,
        class: ConnectionClass,
        kind: Kind,
        permit: Permit,
    ) -> Result<Reply, AdmissionError> {
        let sent = match self.admit_write(class, &kind).await {
            Ok(memory) => self.submit(kind, [memory, permit]).await,
            Err(error) => Err(error),
        };
        let metrics = &self.shared.metrics;
        Metrics::add(
            if sent.is_ok() {
                &metrics.writes
            } else {
                &metrics.refused_writes
            },
            1,
        );

        let reply = sent?.await.map_err(|_| AdmissionError::Stopped)?;
        if matches!(reply.outcome, Err(ReplyError::DiskFull)) {
            // The client gets the same error as from the leader itself.
            Metrics::add(&metrics.refused_writes, 1);
            return Err(AdmissionError::DiskFull);
        }
        Ok(reply)
    }

    async fn submit(&self, kind: Kind, permits: [Permit; 2]) -> Result<oneshot::Receiver<Reply>, AdmissionError> {
        if !self.accepts_write(&kind) && !Box::pin(self.wait_for_disk_space(&kind)).await {
            return Err(AdmissionError::DiskFull);
        }
        let (reply_tx, reply) = PendingReply::new(permits);
        self.enqueue(Request::Propose {
            command: kind.into(),
            reply_tx,
        })
        .await?;
        Ok(reply)
    }

    /// Waits while the member frees disk space. Returns whether the write is accepted then.
    async fn wait_for_disk_space(&self, kind: &Kind) -> bool {
        let accepted = async {
            while !self.accepts_write(kind) {
                if self.free_space.is_exhausted() {
                    return false;
                }
                sleep(RETRY_INTERVAL).await;
            }
            true
        };
        timeout(DISK_SPACE_WAIT_TIMEOUT, accepted).await.unwrap_or(false)
    }

    /// Reserves memory for a write, waiting if necessary, and rejects it if the store is full. Hosts never wait.
    async fn admit_write(&self, class: ConnectionClass, kind: &Kind) -> Result<Permit, AdmissionError> {
        let budget = &self.shared.budget;
        let bytes = kind.memory_bytes();
        let (pool, max_backlog) = if bytes <= SMALL_WRITE_BYTES {
            (&budget.small_writes, 2 * budget.shares.log)
        } else {
            (&budget.large_writes, budget.shares.log)
        };
        let counted = bytes.max(pool.size / MAX_WRITES_PER_MEMORY_POOL);

        let permit = if class == ConnectionClass::Host {
            self.trim_history_in_background();
            Permit::default()
        } else if !self.is_snapshot_behind(max_backlog)
            && !self.history_exceeds_bytes(budget.shares.history)
            && let Some(permit) = pool.try_take(counted)
        {
            permit
        } else {
            Box::pin(timeout(
                MEMORY_WAIT_TIMEOUT,
                self.wait_for_capacity(pool, counted, max_backlog),
            ))
            .await
            .map_err(|_| AdmissionError::Overloaded)?
        };

        // Check whether the store is full only after waiting for the write permit. That way, only writes that
        // hold a permit can overshoot the store's memory limit.
        let view = &self.shared.published.load().view;
        let exceeds_memory = class != ConnectionClass::Host && view.memory_bytes() + bytes as u64 > budget.shares.keys;
        let is_full = exceeds_memory || (matches!(kind, Kind::V3(_)) && self.shared.v3.is_out_of_space(view.v3()));
        if is_full && view.may_grow_state(kind) {
            return Err(AdmissionError::MemoryFull);
        }
        if class == ConnectionClass::Container && view.may_grow_state(kind) {
            self.check_container_share(view, kind)?;
        }
        Ok(permit)
    }

    async fn wait_for_capacity(&self, pool: &Pool, bytes: usize, max_backlog: u64) -> Permit {
        let permit = pool.take(bytes).await;
        while self.is_snapshot_behind(max_backlog) {
            sleep(RETRY_INTERVAL).await;
        }
        if self.history_exceeds_bytes(self.shared.budget.shares.history) {
            // Ignore a failure to trim the v2 event history: the client's write will report the underlying cause.
            let _guard = self.trimming.lock().await;
            self.trim_history().await;
        }
        permit
    }

    fn is_snapshot_behind(&self, max_backlog: u64) -> bool {
        self.shared.budget.snapshot_backlog.load(Ordering::Relaxed) > max_backlog
    }

    fn history_exceeds_bytes(&self, bytes: usize) -> bool {
        self.shared.budget.history_bytes.load(Ordering::Relaxed) > bytes
    }

    /// Hosts never wait for memory, but their events must stay within the history's share too.
    fn trim_history_in_background(&self) {
        if self.history_exceeds_bytes(self.shared.budget.shares.history)
            && let Ok(guard) = Arc::clone(&self.trimming).try_lock_owned()
        {
            let handle = self.clone();
            berth_futures::spawn(async move {
                handle.trim_history().await;
                drop(guard);
            });
        }
    }

    /// Pushes large events out of the fixed-length v2 event history by proposing no-op writes.
    /// The caller holds `trimming`.
    async fn trim_history(&self) -> Option<()> {
        for _ in 0..MAX_HISTORY_EVENTS / TRIM_BATCH_EVENTS {
            if !self.history_exceeds_bytes(self.shared.budget.shares.history / 2)
                || self.latest_state().status.leader == 0
            {
                break;
            }
            let mut last = None;
            for _ in 0..TRIM_BATCH_EVENTS {
                last = Some(self.submit(Kind::Bump, Default::default()).await.ok()?);
            }
            last?.await.ok()?.outcome.ok()?;
        }
        Some(())
    }
}
