//! Locking through the store's lock module, which manages the queue and responds once the lock is acquired.

use berth_sdk::{EtcdClient, Method, query_of};
use berth_wire::message::Message;

use super::{HeldLock, LockQueue};
use crate::commands::keys::store_module::{acquire, send_lock_api_request};
use crate::commands::lease::RenewalResult;
use crate::plumbing::exit::Failure;

/// A lock waiter, identified in the queue by a name unique to this process.
pub(super) struct LockApiQueue<'a> {
    pub(super) client: &'a EtcdClient,
    /// URL path of the lock, under `/mod/v2/lock`.
    pub(super) path: String,
    pub(super) name: String,
    /// TTL of our entry in the lock's wait queue, in seconds.
    pub(super) ttl: u64,
}

impl LockApiQueue<'_> {
    fn request_path(&self, ttl: Option<u64>) -> String {
        let ttl = ttl.map(|ttl| ttl.to_string());
        let ttl = ttl.as_deref().map(|ttl| ("ttl", ttl));
        let pairs: Vec<(&str, &str)> = ttl.into_iter().chain([("value", self.name.as_str())]).collect();
        format!("{}?{}", self.path, query_of(&pairs))
    }
}

impl LockQueue for LockApiQueue<'_> {
    async fn acquire(&self) -> Result<HeldLock, Failure> {
        let request = self.request_path(Some(self.ttl));
        let (index, lease) = acquire(self.client, Method::POST, &request, self.ttl).await?;
        Ok(HeldLock { index, lease })
    }

    async fn renew(&self, client: &EtcdClient) -> RenewalResult {
        send_lock_api_request(client, Method::PUT, &self.request_path(Some(self.ttl)))
            .await
            .into()
    }

    async fn release(&self) -> Result<(), Message> {
        send_lock_api_request(self.client, Method::DELETE, &self.request_path(None))
            .await
            .into_release_result()
    }
}
