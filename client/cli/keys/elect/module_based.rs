//! An election in the leader module of a store: the server keeps the queue of those who stand, and the first of them leads.

use berth_sdk::{EtcdClient, Method, query_of};

use super::Candidate;
use crate::exit::Failure;
use crate::keys::store_module::{acquire, call_module};
use crate::lease::{Lease, Renewal};

/// Where the module keeps the queues, as keys.
const QUEUE_PREFIX: &str = "/_etcd/mod/lock/";

/// The directory of an election's queue.
pub(super) fn queue_directory(key: &str) -> String {
    format!("{QUEUE_PREFIX}{}", key.trim_matches('/'))
}

/// One who stands. The name stands for the place.
pub(super) struct ModuleCandidate<'a> {
    pub(super) client: &'a EtcdClient,
    /// The path of the election in the module.
    pub(super) path: String,
    pub(super) name: &'a str,
    /// Seconds.
    pub(super) ttl: u64,
}

impl ModuleCandidate<'_> {
    /// To lead, or to go on leading.
    fn campaign_path(&self) -> String {
        let ttl = self.ttl.to_string();
        format!(
            "{}?{}",
            self.path,
            query_of(&[("name", self.name), ("ttl", &ttl)])
        )
    }
}

impl Candidate for ModuleCandidate<'_> {
    async fn campaign(&self) -> Result<Lease, Failure> {
        let (_, lease) = acquire(self.client, Method::PUT, &self.campaign_path(), self.ttl).await?;
        Ok(lease)
    }

    async fn renew(&self, client: &EtcdClient) -> Renewal {
        // A place that has gone is not to be taken again from the end of the queue: then another one leads.
        let renewal = format!("{}&timeout=0", self.campaign_path());
        call_module(client, Method::PUT, &renewal).await.into()
    }

    async fn step_down(&self) -> Result<(), String> {
        let path = format!("{}?{}", self.path, query_of(&[("name", self.name)]));
        call_module(self.client, Method::DELETE, &path)
            .await
            .into_release_result()
    }
}
