//! Whether this host's state is current, and which hosts respond to it while it is not.

use std::sync::Arc;
use std::time::Duration;

use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_wire::cluster::HostRow;
use berth_wire::ids::HostId;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::JoinedHost;
use crate::identity::machine::now_nanos;
use crate::state::view::{View, host_port};
use crate::transport::tls::{PeerService, PeerTransport, peer_has_host_id};

/// Age at which the cached cluster state counts as stale: two missed renewals of this host's lease.
const STALE_AFTER: Duration = Duration::from_secs(2 * LEASE_HEARTBEAT_INTERVAL.as_secs() + 1);
/// Timeout for a non-quorum read from the local member.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Without a majority, hosts are probed at most this often, however many clients ask.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The result of the last probes without a majority.
#[derive(Debug)]
pub(crate) struct ProbedHosts {
    time: Instant,
    rows: Vec<HostRow>,
    last_known: Arc<View>,
}

pub(super) type ProbeCache = tokio::sync::Mutex<Option<ProbedHosts>>;

impl JoinedHost {
    /// Whether hosts can report to the store, and this host sees their reports.
    pub(crate) fn is_state_current(&self) -> bool {
        self.renews_lease()
            && self
                .monitor
                .rejected_since
                .borrow()
                .is_none_or(|since| since.elapsed() < STALE_AFTER)
    }

    /// The cached state, or after a restart without a majority that of one member.
    pub(crate) async fn last_known_view(&self) -> Option<Arc<View>> {
        self.last_known_view_for(&self.transport).await
    }

    /// The same for the caller of `transport`. The listings of many hosts' loops would keep the members from a quorum.
    pub(super) async fn last_known_view_for(&self, transport: &PeerTransport) -> Option<Arc<View>> {
        match self.store.snapshot() {
            view if view.is_synced => Some(view),
            _ if transport.must_be_frugal() => None,
            _ => timeout(LOCAL_READ_TIMEOUT, View::read_stale(&self.store.client))
                .await
                .ok()?
                .map(Arc::new),
        }
    }

    fn renews_lease(&self) -> bool {
        let is_renewed = self.heartbeat.renewed.borrow().elapsed() < STALE_AFTER;
        is_renewed && self.store.snapshot().is_synced && !self.identity.is_cloned_host()
    }

    /// How long the state stays current if the lease is not renewed again; `None` if that time is over.
    pub(super) fn time_until_stale(&self) -> Option<Duration> {
        STALE_AFTER.checked_sub(self.heartbeat.renewed.borrow().elapsed())
    }

    /// When a host whose state is not current has last written to the store, or else has started, in Unix seconds.
    pub(super) fn cut_off_since(&self) -> i64 {
        let renewed = *self.heartbeat.renewed.borrow();
        let since = self
            .monitor
            .rejected_since
            .borrow()
            .map_or(renewed, |rejected| rejected.min(renewed));
        time_before(since.elapsed())
    }

    /// [`Self::host_rows`] and the last known state, as of a moment ago.
    pub(crate) async fn probed_hosts(&self) -> (Vec<HostRow>, Arc<View>) {
        self.probe_unless_cached(&self.cached_hosts, &self.transport).await
    }

    /// [`Self::probed_hosts`] for a loop, which can take minutes in an overloaded cluster. `None` as soon as the state is
    /// current again.
    pub(super) async fn probed_hosts_in_background(&self) -> Option<(Vec<HostRow>, Arc<View>)> {
        let transport = self.transport.background();
        let mut renewals = self.heartbeat.renewed.subscribe();
        let recovery = async { while renewals.changed().await.is_ok() && !self.is_state_current() {} };
        tokio::select! {
            probed = self.probe_unless_cached(&self.cached_hosts_of_background, &transport) => Some(probed),
            () = recovery => None,
        }
    }

    async fn probe_unless_cached(
        &self,
        cache: &ProbeCache,
        transport: &Arc<PeerTransport>,
    ) -> (Vec<HostRow>, Arc<View>) {
        let mut cached = cache.lock().await;
        let probed = match cached.take().filter(|probed| probed.time.elapsed() <= PROBE_INTERVAL) {
            Some(recent) => recent,
            None => ProbedHosts {
                rows: self.host_rows_through(transport).await,
                last_known: self.last_known_view_for(transport).await.unwrap_or_default(),
                time: Instant::now(),
            },
        };

        let probed = cached.insert(probed);
        (probed.rows.clone(), Arc::clone(&probed.last_known))
    }

    /// Lists all hosts by name. Without a quorum leases do not expire, so other hosts are probed directly,
    /// and this host is shown as down because it cannot renew its lease.
    pub(crate) async fn host_rows(&self) -> Vec<HostRow> {
        self.host_rows_through(&self.transport).await
    }

    async fn host_rows_through(&self, transport: &Arc<PeerTransport>) -> Vec<HostRow> {
        self.store.wait_for_initial_sync().await;
        let view = self.store.snapshot();
        let since_renewal = self.heartbeat.renewed.borrow().elapsed();
        let is_view_current = view.is_synced && self.renews_lease();
        if is_view_current {
            return view.host_table_rows(&self.identity.id);
        }

        let rows = if view.is_synced {
            view.host_table_rows(&self.identity.id)
        } else {
            self.host_rows_of_one_member(transport).await
        };

        transport.note_hosts(rows.len());
        let mut probes = JoinSet::new();
        for mut row in rows {
            let transport = Arc::clone(transport);
            probes.spawn(async move {
                // Another machine may have the host's address by now, so its certificate must match.
                let address = host_port(&row.host.address, row.host.port);
                let is_reachable = !row.is_own
                    && transport
                        .dial(&address, PeerService::Joining)
                        .await
                        .is_ok_and(|stream| peer_has_host_id(&stream, &HostId::new(&row.host.id)));

                // `silent` is the seconds since a host's last heartbeat, and `None` if it is up. This host has seen no
                // heartbeat since it last renewed its own lease, so the silence is at least that long.
                let silent_seconds = row.silent.unwrap_or(0).max(since_renewal.as_secs());
                row.silent = (!is_reachable).then_some(silent_seconds);
                row
            });
        }

        let mut rows = probes.join_all().await;
        rows.sort_by(|left, right| left.host.name.cmp(&right.host.name));
        rows
    }

    /// The hosts as one member of the store knows them, without a quorum. This host is always among them.
    async fn host_rows_of_one_member(&self, transport: &PeerTransport) -> Vec<HostRow> {
        let mut view = Arc::unwrap_or_clone(self.last_known_view_for(transport).await.unwrap_or_default());
        let this_host = Arc::new(self.identity.host_record());
        view.state.hosts.insert(self.identity.id.clone(), this_host);
        view.host_table_rows(&self.identity.id)
    }
}

/// The time so long ago, in Unix seconds. It is rounded last, so that later calls about the same event agree.
pub(super) fn time_before(elapsed: Duration) -> i64 {
    let nanoseconds = i64::try_from(elapsed.as_nanos()).unwrap_or_default();
    (now_nanos() - nanoseconds) / 1_000_000_000
}
