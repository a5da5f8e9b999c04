//! Store members periodically send their address to hosts whose lease has expired. Non-member hosts normally
//! learn member addresses from the store, so they could not otherwise reconnect after all members changed
//! address.

use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::join::ANNOUNCE_MEMBER_PATH;
use crate::identity::Identity;
use crate::state::ClusterStore;
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::tls::{CONNECT_TIMEOUT, PeerService, PeerTransport, peer_has_host_id};

/// How often a store member sends its address to hosts whose lease has expired.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// While this host runs a store member, periodically sends its address to the hosts whose lease has expired, which may
/// know no current address of a member. Runs until the host leaves the cluster.
pub(crate) async fn run(identity: Arc<Identity>, store: Arc<ClusterStore>, transport: Arc<PeerTransport>) {
    loop {
        sleep(ANNOUNCE_INTERVAL).await;
        let own = identity.local_config();
        let view = store.snapshot();
        if !own.is_member || !view.is_host_ready(&own.id) {
            continue;
        }

        let mut requests = JoinSet::new();
        for (id, host) in view.hosts.iter().filter(|(id, _)| view.is_host_lost(id)) {
            let id = id.clone();
            let host = Arc::clone(host);
            let transport = Arc::clone(&transport);
            let endpoint = host_port(&own.address, own.port);
            requests.spawn(boxed(async move {
                let stream = transport
                    .dial(&host_port(&host.address, host.port), PeerService::Joining)
                    .await;
                if let Some(stream) = stream.ok().filter(|stream| peer_has_host_id(stream, &id)) {
                    // Ignore errors: the announcement is repeated for as long as the host is lost.
                    drop(post_json::<()>(stream, ANNOUNCE_MEMBER_PATH, &endpoint, CONNECT_TIMEOUT).await);
                }
            }));
        }

        drop(view);
        requests.join_all().await;
    }
}
