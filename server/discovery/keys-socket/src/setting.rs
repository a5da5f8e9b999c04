//! Follows the replicated setting that turns container access on and off.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_futures::pace::Backoff;
use berth_sdk::{EtcdClient, KeysCall, Method, StatusCode};
use berth_wire::access::CONTAINER_ACCESS_KEY;
use berth_wire::etcd::Event;
use berth_wire::message;
use berth_wire::message::Remedy;
use http::HeaderMap;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::lock;
use crate::response::{KeysError, index_in};

/// How long a new connection waits for the first read of the setting. It then gets 503.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
/// A watch that misses two progress reports is reopened.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How often the headers of an external store are read.
const EXTERNAL_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The setting, and the headers of the store that has it.
#[derive(Debug, Default)]
pub(crate) struct Setting {
    is_on: watch::Sender<Option<bool>>,
    /// Whether a watch keeps `is_on` current.
    is_followed: AtomicBool,
    revoked: watch::Sender<()>,
    headers: Mutex<HeaderMap>,
}

impl Setting {
    /// Fails unless container access is on.
    pub(crate) async fn check(&self) -> Result<(), KeysError> {
        drop(timeout(STARTUP_TIMEOUT, self.is_on.subscribe().wait_for(Option::is_some)).await);
        match *self.is_on.borrow() {
            Some(true) => Ok(()),
            Some(false) => Err(KeysError::denied(message!(
                "container access is off. Switch it on: {}",
                Remedy::new("berth access containers on")
            ))),
            None => Err(KeysError::unavailable("this host has not reached it yet")),
        }
    }

    /// Whether access is on in the present store. After a join or leave, [`Self::check`] briefly knows only the former.
    pub(crate) async fn is_confirmed(&self, store: &EtcdClient) -> bool {
        if self.is_followed.load(Ordering::Relaxed) {
            return *self.is_on.borrow() == Some(true);
        }
        matches!(self.read(store, false).await, Some((true, _)))
            || matches!(self.read(store, true).await, Some((true, _)))
    }

    /// Changes whenever open connections must be closed.
    pub(crate) fn revocations(&self) -> watch::Receiver<()> {
        self.revoked.subscribe()
    }

    /// The cluster ID, Raft index and term that the store last reported.
    pub(crate) fn store_headers(&self) -> HeaderMap {
        lock(&self.headers).clone()
    }

    /// Keeps the last known value while the store is unreachable. With an external store, access is always on.
    pub(crate) async fn follow(&self, store: &EtcdClient, is_external: bool) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            if is_external {
                self.read(store, false).await;
                self.set(true);
                sleep(EXTERNAL_POLL_INTERVAL).await;
            } else if self.follow_until_change(store).await.is_none() {
                if self.is_followed.swap(false, Ordering::Relaxed) {
                    backoff.reset();
                }
                backoff.wait().await;
            }
        }
    }

    /// Any end of the watch leads to a new read, because a join or leave replaces the store.
    async fn follow_until_change(&self, store: &EtcdClient) -> Option<()> {
        // A member's own copy serves for a start without quorum. A new member's may still lack the key.
        let is_unknown = self.is_on.borrow().is_none();
        if is_unknown && self.read(store, false).await?.0 {
            self.set(true);
        }
        let (is_on, index) = self.read(store, true).await?;
        self.set(is_on);
        let watch = KeysCall::watch(CONTAINER_ACCESS_KEY, false, Some(index + 1));
        let mut events = store
            .stream(watch.query("progress", PROGRESS_INTERVAL.as_secs()))
            .await
            .ok()?;
        // The store may have been replaced since the read, and then the watch does not continue it.
        self.set(self.read(store, true).await?.0);
        self.is_followed.store(true, Ordering::Relaxed);
        loop {
            let response = timeout(2 * PROGRESS_INTERVAL, events.next()).await.ok()?.ok()??;
            if response.event.action != "progress" {
                self.set(means_on(&response.event));
                return Some(());
            }
        }
    }

    /// The setting and the store index.
    async fn read(&self, store: &EtcdClient, quorum: bool) -> Option<(bool, u64)> {
        let path = format!("/v2/keys{CONTAINER_ACCESS_KEY}?quorum={quorum}");
        let response = store.raw(Method::GET, &path, None).await.ok()?;
        for name in ["x-etcd-cluster-id", "x-raft-index", "x-raft-term"] {
            if let Some(value) = response.headers.get(name) {
                lock(&self.headers).insert(name, value.clone());
            }
        }
        let is_on = match response.status {
            StatusCode::OK => means_on(&serde_json::from_slice(&response.body).ok()?),
            StatusCode::NOT_FOUND => false,
            _ => return None,
        };
        Some((is_on, index_in(&response.headers)?))
    }

    fn set(&self, is_on: bool) {
        if self.is_on.send_replace(Some(is_on)) == Some(true) && !is_on {
            self.revoked.send_replace(());
        }
    }
}

fn means_on(event: &Event) -> bool {
    event.node.value.as_deref() == Some("on")
}
