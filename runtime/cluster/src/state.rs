//! The cluster's documents in the store: clients to write them, and a view that follows them.

pub(crate) mod commit;
pub(crate) mod view;

use std::sync::Arc;
use std::time::Duration;

use berth_sdk::EtcdClient;
use tokio::sync::watch;

use crate::error::ClusterError;
use view::View;

/// Timeout of lease renewals and of writes about containers, which are repeated.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for the first read of the state; an election fits in.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct ClusterStore {
    /// A client with the hosts' key.
    pub(crate) client: EtcdClient,
    /// The same for many small writes.
    pub(crate) writer: EtcdClient,
    pub(crate) view: watch::Receiver<Arc<View>>,
}

impl ClusterStore {
    /// Also returns the task that keeps the view current.
    pub(crate) fn new(client: EtcdClient) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let (views, view) = watch::channel(Arc::default());
        let following = view::follow(client.clone().keeping_connections(), views);
        let writer = client.clone().keeping_connections().with_limit(WRITE_TIMEOUT);
        (Self { client, writer, view }, following)
    }

    /// The view as it is now.
    pub(crate) fn snapshot(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    /// Gives a host that has just started a moment to read the state.
    pub(crate) async fn until_synced(&self) {
        self.until(SYNC_TIMEOUT, |view| view.is_known.then_some(())).await;
    }

    /// An error until the state has been read from a majority: an empty view does not mean that the cluster has nothing.
    pub(crate) fn require_synced(&self) -> Result<(), ClusterError> {
        if self.view.borrow().is_known {
            return Ok(());
        }
        Err(ClusterError::unavailable(
            "this host has not reached a majority of the cluster's store since it started: berth hosts shows which hosts are \
             silent. The host's own socket works without them",
        ))
    }

    /// Waits until something is found in the view; none after `limit`, or when the host has left.
    pub(crate) async fn until<T>(
        &self,
        limit: Duration,
        mut find: impl FnMut(&View) -> Option<T>,
    ) -> Option<T> {
        let (mut views, mut found) = (self.view.clone(), None);
        let waiting = views.wait_for(|view| {
            found = find(view);
            found.is_some()
        });
        drop(tokio::time::timeout(limit, waiting).await);
        found
    }
}
