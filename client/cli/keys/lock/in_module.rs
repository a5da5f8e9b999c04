//! A lock of the store's lock module, which keeps the queue and answers when the turn has come.

use berth_sdk::{EtcdClient, Method, query_of};

use super::{Queue, Turn};
use crate::exit::Failure;
use crate::keys::store_module::{ask, turn};
use crate::lease::Renewal;

/// One who queues. The name stands for the place: no other process may have it.
pub(super) struct ModuleQueue<'a> {
    pub(super) client: &'a EtcdClient,
    /// The path of the lock in the module.
    pub(super) path: String,
    pub(super) name: String,
    /// Seconds.
    pub(super) ttl: u64,
}

impl ModuleQueue<'_> {
    fn request(&self, ttl: Option<u64>) -> String {
        let ttl = ttl.map(|ttl| ttl.to_string());
        let ttl = ttl.as_deref().map(|ttl| ("ttl", ttl));
        let pairs: Vec<(&str, &str)> = ttl.into_iter().chain([("value", self.name.as_str())]).collect();
        format!("{}?{}", self.path, query_of(&pairs))
    }
}

impl Queue for ModuleQueue<'_> {
    async fn turn(&self) -> Result<Turn, Failure> {
        let request = self.request(Some(self.ttl));
        let (index, lease) = turn(self.client, Method::POST, &request, self.ttl).await?;
        Ok(Turn { index, lease })
    }

    async fn renew(&self, client: &EtcdClient) -> Renewal {
        ask(client, Method::PUT, &self.request(Some(self.ttl)))
            .await
            .into()
    }

    async fn leave(&self) -> Result<(), String> {
        ask(self.client, Method::DELETE, &self.request(None)).await.left()
    }
}
