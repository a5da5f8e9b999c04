//! The cluster's part in the engine's check of data (ADR 40). It reads the cached view, and needs no quorum.

use std::time::Duration;

use berth_cluster_model::volumes::evidence::{about_start, is_one_shot};
use berth_cluster_model::volumes::namesakes::check_local_user;
use berth_wire::data::{Evidence, Standing};
use berth_wire::ids::{ContainerId, CopyId};
use berth_wire::message::Message;
use tokio::time::{Instant, sleep, timeout_at};

use super::network::is_removed;
use super::{Cluster, JoinedHost};

/// After a boot, containers with data wait this long for a peer. Then they start on the host's own evidence.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the peers are asked meanwhile whether this host was removed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

impl JoinedHost {
    async fn wait_for_peer(&self) {
        let own = self.identity.local_config();
        let address = crate::state::view::host_port(&own.address, own.port);
        let is_sole_member = own.is_member && own.peers.iter().all(|peer| *peer == address);
        if self.identity.is_cloned_host() || is_sole_member {
            return;
        }

        let agent = self.identity.as_agent();
        let removal = async {
            let transport = self.transport.background();
            while !is_removed(self, &transport).await {
                sleep(PROBE_INTERVAL).await;
            }
            self.identity.mark_as_removed();
        };
        tokio::select! {
            _ = self.store.wait_for_cached_state(PEER_TIMEOUT, |view| agent.sees_own_lease(view).then_some(())) => {}
            () = removal => {}
        }
    }
}

impl Cluster {
    /// Waits a short time until this host knows whether it still belongs to its cluster, and what that has recorded.
    pub fn wait_for_peer(&self) -> impl Future<Output = ()> + Send + use<> {
        let joined = self.joined();
        let deadline = Instant::now() + PEER_TIMEOUT;
        async move {
            if let Some(joined) = joined {
                drop(timeout_at(deadline, joined.wait_for_peer()).await);
            }
        }
    }

    /// Whether this host still speaks for its cluster.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.joined()
            .map_or(Standing::Member, |joined| joined.identity.standing())
    }

    /// What is recorded about a writable volume or bind of a container; `None` if that keeps no data. `copy` is the
    /// volume's copy ID, or empty without one.
    #[must_use]
    pub fn evidence(&self, id: &str, source: &str, copy: &str) -> Option<Evidence> {
        let Some(joined) = self.joined() else {
            return Some(Evidence::default());
        };
        let id = ContainerId::new(id);
        if joined.agent.tasks.is_stateless(&id) {
            return None;
        }
        let record = joined.agent.records.get(&id);
        let request = record.as_ref().map(|record| &*record.request);

        let view = joined.store.snapshot();
        let (bind_copy, noted_saves) = joined.agent.saved_bind(&view, source).unzip();
        let copy = bind_copy.or_else(|| CopyId::from_field(copy));
        let recorded = about_start(&view, &joined.identity.id, &id, request, source, copy.as_ref())?;
        Some(Evidence {
            noted_saves,
            ..recorded
        })
    }

    /// Whether a task that has exited by itself is a one-shot, such as a build.
    #[must_use]
    pub fn is_one_shot(&self, id: &str, has_failed: bool) -> bool {
        self.joined()
            .is_some_and(|joined| is_one_shot(&joined.store.snapshot(), &ContainerId::new(id), has_failed))
    }

    /// Why a client of this host's own socket must not give a Compose project a container with this volume.
    #[must_use]
    pub fn project_veto(&self, project: &str, volume: &str, is_writable: bool) -> Option<Message> {
        let joined = self
            .joined()
            .filter(|joined| joined.identity.standing() == Standing::Member)?;
        let checked = check_local_user(
            &joined.store.snapshot(),
            &joined.identity.id,
            project,
            volume,
            is_writable,
        );
        Some(Message::from(&checked.err()?))
    }
}
