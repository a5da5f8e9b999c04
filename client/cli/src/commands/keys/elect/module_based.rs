//! Leader election through the store's `/mod/v2/leader` API: the server queues the candidates, and the first one leads.

use berth_sdk::{EtcdClient, Method, query_of};
use berth_wire::message::Message;

use super::Candidate;
use crate::commands::keys::store_module::{acquire, send_lock_api_request};
use crate::commands::lease::{Lease, RenewalResult};
use crate::plumbing::exit::Failure;

/// Key prefix under which the `/mod/v2/leader` API queues election candidates.
const QUEUE_PREFIX: &str = "/_etcd/mod/lock/";

/// The store directory in which the candidates for election `key` are queued.
pub(super) fn queue_directory(key: &str) -> String {
    format!("{QUEUE_PREFIX}{}", key.trim_matches('/'))
}

/// An election candidate that uses the `/mod/v2/leader` API, which identifies it by name.
pub(super) struct LeaderApiCandidate<'a> {
    pub(super) client: &'a EtcdClient,
    /// URL path of the election, under `/mod/v2/leader`.
    pub(super) path: String,
    pub(super) name: &'a str,
    /// Seconds after which the store drops this candidate from the election unless it renews.
    pub(super) ttl: u64,
}

impl LeaderApiCandidate<'_> {
    /// Path and query of the request that acquires or renews leadership.
    fn campaign_path(&self) -> String {
        let ttl = self.ttl.to_string();
        format!("{}?{}", self.path, query_of(&[("name", self.name), ("ttl", &ttl)]))
    }
}

impl Candidate for LeaderApiCandidate<'_> {
    async fn campaign(&self) -> Result<Lease, Failure> {
        let (_, lease) = acquire(self.client, Method::PUT, &self.campaign_path(), self.ttl).await?;
        Ok(lease)
    }

    async fn renew(&self, client: &EtcdClient) -> RenewalResult {
        // Pass `timeout=0`, so that if our leadership has expired and another candidate leads, the renewal
        // fails instead of waiting.
        let renewal = format!("{}&timeout=0", self.campaign_path());
        send_lock_api_request(client, Method::PUT, &renewal).await.into()
    }

    async fn step_down(&self) -> Result<(), Message> {
        let path = format!("{}?{}", self.path, query_of(&[("name", self.name)]));
        send_lock_api_request(self.client, Method::DELETE, &path)
            .await
            .into_release_result()
    }
}
