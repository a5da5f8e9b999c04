//! The lease that shows the other hosts that this one is alive.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_cluster_model::LEASE_DAEMON_STOPPED;
use berth_cluster_model::keys::document_key as key;
use berth_futures::pace::jittered;
use berth_futures::slack;
use berth_sdk::{EtcdClient, SetOptions};
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_services::error_codes::{COMPARE_FAILED, KEY_NOT_FOUND};
use berth_services::follow::{IDLE_CONNECTION_TIMEOUT, time_until_aligned_tick};
use berth_services::registrations::SharedServiceCache;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::agent::AgentState;
use crate::remedies;
use crate::state::WRITE_TIMEOUT;
use crate::transport::relay::{Upstreams, going_first};

/// Lease TTL: a host is lost after this long without a heartbeat. One is sent every
/// [`LEASE_HEARTBEAT_INTERVAL`], so two may be missed.
const LEASE_TTL_SECS: u64 = 3 * LEASE_HEARTBEAT_INTERVAL.as_secs();
/// If a lease renewal takes longer than this, a host that proxies to the store looks for a healthier store member.
const SLOW_RENEWAL_THRESHOLD: Duration = Duration::from_millis(700);
/// The same in a large cluster, where the renewals of all hosts queue at the members.
const SLOW_RENEWAL_THRESHOLD_OF_MANY: Duration = Duration::from_millis(1_500);
/// Lease TTL after the daemon exits and leaves its containers running.
const SHUTDOWN_LEASE_TTL_SECS: u64 = 60;
/// If another process overwrites this host's lease twice within this window, a clone of the host is running.
/// A single overwrite may just be a backup restore.
const DUPLICATE_DETECTION_WINDOW: Duration = Duration::from_secs(30);
/// From a failed renewal's start to the next. It does not grow, since leases go first.
const RETRY_INTERVAL: Duration = Duration::from_millis(600);

#[derive(Debug)]
pub(crate) struct Heartbeat {
    /// Store client for lease renewals. Host status writes share it, because the renewals keep its connection open.
    pub(crate) client: EtcdClient,
    /// When the lease was last renewed; initially the daemon's start time.
    pub(crate) renewed: watch::Sender<Instant>,
    agent: Arc<AgentState>,
    upstreams: Arc<Upstreams>,
}

impl Heartbeat {
    pub(crate) fn new(agent: Arc<AgentState>, upstreams: Arc<Upstreams>) -> Self {
        Self {
            client: agent
                .store
                .client
                .clone()
                .keeping_connections_for(IDLE_CONNECTION_TIMEOUT),
            renewed: upstreams.renewed.clone(),
            agent,
            upstreams,
        }
    }

    /// Acquires the host's lease and keeps renewing it. The lease is a key with a TTL, whose value identifies this
    /// process.
    pub(crate) async fn run(self: Arc<Self>) {
        let store = self.client.clone().with_limit(WRITE_TIMEOUT);
        let id = &self.agent.identity.id;
        let lease = &self.agent.identity.lease;
        let key = key("leases", id);

        let mut is_held = false;
        let mut last_overwritten: Option<Instant> = None;
        loop {
            if !is_held {
                self.agent.fencing.mark_lease_lost();
            }

            // A renewal requires this process's value, so it fails if the lease has expired or was taken meanwhile.
            let write = self.agent.begin_lease_write();
            let options = SetOptions {
                ttl: Some(LEASE_TTL_SECS),
                // A refresh only extends the TTL, and does not appear in the hosts' views.
                refresh: !write.is_visible,
                prev_value: is_held.then(|| lease.clone()),
                ..SetOptions::default()
            };
            let started = Instant::now();
            let result = self
                .probe_members_if_slow(started, going_first(store.set(&key, lease, &options)))
                .await;

            match result {
                Ok(response) => {
                    let index = response.event.node.modified_index;
                    self.renewed.send_replace(Instant::now());
                    self.agent.store.check_lag(Some(index));
                    self.agent.confirm_lease_write(write, LEASE_TTL_SECS, index).await;
                    is_held = true;

                    // All hosts renew at the same instants, so their writes share an fsync and the leases of
                    // hosts that fail together expire together.
                    sleep(time_until_aligned_tick(LEASE_HEARTBEAT_INTERVAL)).await;
                }
                // Another process has overwritten the lease. If that happens twice in a short time, a machine with a
                // copy of this host's disk is competing for it.
                Err(error) if error.store_code() == Some(COMPARE_FAILED) => {
                    is_held = false;
                    let previous = last_overwritten.replace(Instant::now());
                    let has_clone = previous.is_some_and(|time| time.elapsed() < DUPLICATE_DETECTION_WINDOW);
                    if has_clone {
                        tracing::error!(
                            host = id.as_str(),
                            "another machine is this host of the cluster, too: one is a copy of the other. Run on \
                             the copy: {}",
                            remedies::leave_and_join_on_copy().text()
                        );
                        sleep(Duration::from_secs(LEASE_TTL_SECS)).await;
                    }
                }
                // The lease has expired, and the next round acquires it again.
                Err(error) if is_held && error.store_code() == Some(KEY_NOT_FOUND) => is_held = false,
                Err(error) => {
                    tracing::debug!(error = error.chain(), "the host's lease was not renewed");
                    self.agent.store.write_errors.record(&key, &error);
                    let has_timed_out = started.elapsed() >= WRITE_TIMEOUT;
                    if has_timed_out {
                        // `None` says that the outcome of the write is unknown.
                        self.agent.store.check_lag(None);
                    }
                    sleep_until(started + jittered(RETRY_INTERVAL)).await;
                }
            }
        }
    }

    /// Awaits a renewal. If it fails or is slow, a gateway's relay looks for a healthier member meanwhile.
    async fn probe_members_if_slow<T, E>(
        &self,
        started: Instant,
        renewal: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut renewal = std::pin::pin!(renewal);
        let threshold = if self.upstreams.is_large() {
            SLOW_RENEWAL_THRESHOLD_OF_MANY
        } else {
            SLOW_RENEWAL_THRESHOLD
        };
        let probe_time = self.upstreams.probe_time(started + threshold + slack::current() / 4);
        let prompt = timeout_at(probe_time, &mut renewal).await;
        if !matches!(prompt, Ok(Ok(_))) {
            self.upstreams.probe_requested.notify_one();
        }

        match prompt {
            Ok(result) => result,
            Err(_) => renewal.await,
        }
    }

    /// Tells the cache of the registrations about each renewal, which saves it its own checks of the quorum.
    pub(crate) async fn confirm_quorum_to(self: Arc<Self>, cache: Arc<OnceLock<SharedServiceCache>>) {
        let mut renewed = self.renewed.subscribe();
        while renewed.changed().await.is_ok() {
            if let Some(cache) = cache.get() {
                cache.confirm_quorum();
            }
        }
    }

    /// Extends the lease to signal that the daemon is exiting while its containers keep running.
    pub(crate) async fn extend_lease(&self) {
        let options = SetOptions {
            ttl: Some(SHUTDOWN_LEASE_TTL_SECS),
            prev_value: Some(self.agent.identity.lease.clone()),
            ..SetOptions::default()
        };
        let mut write = self.agent.begin_lease_write();
        write.is_visible = false;
        let key = key("leases", &self.agent.identity.id);

        match self.agent.store.writer.set(&key, LEASE_DAEMON_STOPPED, &options).await {
            // Base the containers' kill deadlines on the normal lease TTL, not the extended one, because the
            // restarted daemon may shorten the lease again.
            Ok(response) => {
                self.agent
                    .confirm_lease_write(write, LEASE_TTL_SECS, response.event.node.modified_index)
                    .await
            }
            Err(error) => tracing::debug!(error = error.chain(), "cannot extend the host's lease"),
        }
    }
}
