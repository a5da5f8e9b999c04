//! Explains why a host stays silent, where a lost majority is not the cause.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::keys::document_key;
use berth_wire::message;
use berth_wire::message::Message;
use http::Method;
use tokio::time::{sleep, timeout};

use super::JoinedHost;
use super::maintenance::send_to_any_member;
use super::network::is_removed;
use crate::identity::duplicate_host_message;
use crate::membership::quorum::saved_epoch;
use crate::remedies;
use crate::state::recovery::Epoch;
use crate::state::view::host_port;
use crate::transport::tls::PeerTransport;

/// How long a member may take to catch up after its start. After that, it asks the others for a cause.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, since `berth hosts` waits for it. After that, the other members count as having no quorum either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two quorum reads at the other members.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a host without a lease looks for the cause.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl JoinedHost {
    /// The cause and its remedy, if this host can find one.
    pub(crate) async fn silence_advice(&self, transport: &Arc<PeerTransport>) -> Option<Message> {
        if self.identity.is_cloned_host() {
            return Some(duplicate_host_message());
        }

        let (clock, authority, store, removal) = tokio::join!(
            Box::pin(self.clock_advice(transport)),
            self.ca_mismatch_advice(transport),
            Box::pin(self.stuck_member_advice()),
            Box::pin(self.removal_advice())
        );
        self.unfinished_change_advice()
            .or(clock)
            .or(authority)
            .or(store)
            .or(removal)
    }

    /// A host that returns after a restored quorum has no view that would show its removal.
    async fn removal_advice(&self) -> Option<Message> {
        let has_followed = saved_epoch(&self.identity.dir) != Epoch::default();
        (has_followed && timeout(PROBE_TIMEOUT, is_removed(self, &self.transport)).await == Ok(true)).then(|| {
            message!(
                "this host was removed from its cluster, and serves no keys. Leave it: {}. Remove the containers that \
                 now run elsewhere, and then: {}",
                remedies::force_leave(),
                remedies::join()
            )
        })
    }

    /// Whether another member completes a quorum read within `limit`.
    pub(super) async fn others_have_quorum(&self, limit: Duration) -> bool {
        let own = self.identity.local_config();
        let mut others = own.peers.clone();
        others.retain(|peer| *peer != host_port(&own.address, own.port));

        let target = format!("/v2/keys{}?quorum=true", document_key("hosts", &own.id));
        let read = || send_to_any_member(&self.transport, &own.key, &others, Method::GET, &target, String::new());
        // Members that are restarting fail at once.
        let succeeds = async {
            while read().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };
        !others.is_empty() && timeout(limit, succeeds).await.is_ok()
    }

    /// A member that has lost acknowledged entries ignores its leader. From outside the store, that resembles a closed
    /// port, so only the operator may set its data aside.
    async fn stuck_member_advice(&self) -> Option<Message> {
        let own = self.identity.local_config();
        let silent_for = self.heartbeat.renewed.borrow().elapsed();
        if !own.is_member || self.store.snapshot().is_synced || silent_for < CATCH_UP_TIMEOUT {
            return None;
        }
        if !self.others_have_quorum(PROBE_TIMEOUT).await {
            return None;
        }
        (!self.store.snapshot().is_synced).then(|| {
            message!(
                "the other members have quorum, but this one has not caught up since it started, and may run replaced \
                 tasks. If its disk was rolled back: stop berth, move the store directory away, and start berth. \
                 Otherwise check its link, its free space and port {}",
                own.peer_port.to_string()
            )
        })
    }
}

/// Logs each cause once.
pub(super) async fn log_causes(joined: Arc<JoinedHost>) {
    let transport = joined.transport.background();
    let mut logged = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        let has_lease = joined.heartbeat.renewed.borrow().elapsed() < CHECK_INTERVAL;
        let problem = if has_lease {
            None
        } else {
            joined.silence_advice(&transport).await
        };
        if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
            tracing::error!("{}", problem.text());
        }
        logged = problem;
    }
}
