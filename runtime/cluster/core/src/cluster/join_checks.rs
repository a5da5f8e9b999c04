//! The joining host's part in comparing its store with the cluster's.

use std::sync::Arc;

use berth_sdk::EtcdClient;
use berth_wire::cluster::{HOSTS_KEY, JoinRequest};
use berth_wire::message::Message;
use http::HeaderName;
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;

use super::Cluster;
use super::local_keys::LocalKeys;
use crate::error::ClusterError;
use crate::membership::join::AdmissionResponse;
use crate::membership::protection::{DEFAULT_DIRECTORIES, JoiningStore, Protection};
use crate::membership::rotation::encode_secret_header;
use crate::state::Consistency;
use crate::state::view::QuorumView;
use crate::transport::tls::{PeerService, PeerTransport};

/// Half of what a member accepts as a join request. With a larger guest role, the joining host compares the stores.
const MAX_DESCRIPTION_BYTES: usize = 8 << 10;

/// What the join request says about the store.
pub(super) fn for_request(store: &JoiningStore) -> Option<JoiningStore> {
    (serde_json::to_vec(store).ok()?.len() <= MAX_DESCRIPTION_BYTES).then(|| store.clone())
}

impl Cluster {
    /// Describes the standalone store. Fails if the request does not say what becomes of its keys.
    pub(super) async fn describe_own_store(&self, request: &JoinRequest) -> Result<JoiningStore, ClusterError> {
        let keys = LocalKeys::read_for_join(self, request).await?;
        Ok(JoiningStore {
            protection: Protection::read(&self.store, Consistency::Stale).await?,
            keys: keys.names().count(),
            container_keys: DEFAULT_DIRECTORIES.iter().map(|one| keys.count_within(one)).sum(),
        })
    }

    /// Returns the warnings of a join. If the request had no space to describe the store, this host compares the stores
    /// itself, with its new certificate, while it still serves its own store.
    pub(super) async fn confirm_admission(
        &self,
        store: &JoiningStore,
        admission: &AdmissionResponse,
        members: &[String],
    ) -> Result<Vec<Message>, ClusterError> {
        if let Some(warnings) = &admission.warnings {
            let with_remedies = |text: &String| Message::received(text, &admission.remedies);
            return Ok(warnings.iter().map(with_remedies).collect());
        }
        let transport = Arc::new(PeerTransport::open(self.dir.clone())?);
        let mut last_error = ClusterError::unavailable("no other host has a member of the store");
        for member in members.iter().chain(&admission.peers) {
            match read_cluster(Arc::clone(&transport), member.clone(), &admission.key).await {
                Ok((state, cluster)) => return store.check(&admission.host, &state, &cluster),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

async fn read_cluster(
    transport: Arc<PeerTransport>,
    member: String,
    key: &str,
) -> Result<(QuorumView, Protection), ClusterError> {
    let action = format!("reading the cluster's settings from {member}");
    let connect = move || {
        let (transport, member) = (Arc::clone(&transport), member.clone());
        async move {
            let mut remote = transport.dial(&member, PeerService::Store).await?;
            let (near, mut far) = UnixStream::pair()?;
            berth_futures::spawn(async move { copy_bidirectional(&mut far, &mut remote).await });
            Ok(near)
        }
    };
    // The member's --host-whitelist sees the name that it would from a gateway.
    let client = EtcdClient::from_list("http://127.0.0.1:2379")
        .map_err(|error| ClusterError::internal(&action, &error))?
        .with_connector(connect)
        .with_header(HeaderName::from_static(HOSTS_KEY), encode_secret_header(key)?);
    let state = QuorumView::read(&client).await;
    let state = state.map_err(|error| ClusterError::internal(&action, &error))?;
    Ok((state, Protection::read(&client, Consistency::Quorum).await?))
}
