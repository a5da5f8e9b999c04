//! Locking on a store without the `/mod/v2/lock` API, using in-order keys with a TTL as the wait queue.

use std::cell::{Cell, RefCell};

use berth_sdk::{EtcdClient, Failures, KeysCall, SdkError};
use berth_wire::etcd::Node;
use berth_wire::message::Message;

use super::{HeldLock, LockQueue};
use crate::commands::keys::store_module::STORE_UNREACHABLE_STATUS;
use crate::commands::lease::{Lease, RenewalResult};
use crate::plumbing::boot_time::BootTime;
use crate::plumbing::exit::{self, Failure};
use crate::plumbing::terminal::log_store_problem;
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_services::follow::StoreBackoff;

/// A client that waits for a lock by creating an in-order key in the lock's directory.
pub(super) struct KeyBasedLockQueue<'a> {
    client: &'a EtcdClient,
    /// The store directory that holds the lock's wait queue.
    directory: &'a str,
    /// The value of this process's key in the lock's wait queue; unique to this process.
    name: String,
    /// TTL of our entry in the lock's wait queue, in seconds.
    ttl: u64,
    /// The store key of this process's entry in the lock's wait queue.
    entry_key: RefCell<Option<String>>,
}

impl<'a> KeyBasedLockQueue<'a> {
    pub(super) fn new(client: &'a EtcdClient, directory: &'a str, name: String, ttl: u64) -> Self {
        Self {
            client,
            directory,
            name,
            ttl,
            entry_key: RefCell::new(None),
        }
    }

    /// Lists the lock's holder and waiters in order, with the store index of the read; empty if the lock's
    /// directory does not exist.
    async fn list(&self) -> Result<(Vec<Node>, u64), Failures> {
        let call = KeysCall::get(self.directory, false, true, true);
        match self.client.send(&call).await {
            Ok(listed) => Ok((listed.event.node.nodes, listed.index)),
            Err(failures) if is_key_not_found(&failures) => Ok((Vec::new(), 0)),
            Err(failures) => Err(failures),
        }
    }

    /// Adds this process to the lock's wait queue, unless it is already there. Returns its key's
    /// `createdIndex` and lease.
    async fn enqueue(&self) -> Result<(u64, Lease), Failures> {
        // Look for our key first: an earlier request may have created it even though the response was lost.
        let (entries, _) = self.list().await?;
        let existing = entries.into_iter().find(|entry| self.is_own_entry(entry));
        let sent = BootTime::now();
        if let Some(existing) = existing {
            self.entry_key.replace(Some(existing.key));
            if let RenewalResult::Done = self.renew(self.client).await {
                return Ok((existing.created_index, Lease::new(self.ttl, sent)));
            }
        }
        let call = KeysCall::post(self.directory).form("value", &self.name);
        let sent = BootTime::now();
        let node = self.client.send(&call.form("ttl", self.ttl)).await?.event.node;
        self.entry_key.replace(Some(node.key));
        Ok((node.created_index, Lease::new(self.ttl, sent)))
    }

    fn is_own_entry(&self, entry: &Node) -> bool {
        entry.value.as_ref() == Some(&self.name)
    }

    /// Waits until our key is first in the lock's wait queue. Returns false if the key has expired or was deleted.
    async fn wait_until_first(&self, own_index: u64) -> Result<bool, Failures> {
        loop {
            let (entries, index) = self.list().await?;
            if !entries.iter().any(|entry| entry.created_index == own_index) {
                return Ok(false);
            }
            let earlier = entries.iter().filter(|entry| entry.created_index < own_index);
            // Watch only the preceding entry, to avoid a thundering herd.
            let Some(before) = earlier.max_by_key(|entry| entry.created_index) else {
                return Ok(true);
            };
            let call = KeysCall::watch(&before.key, false, Some(index + 1));
            match self.client.send(&call).await {
                // Ignore etcd errors such as "event index cleared": the next iteration rereads the lock's wait queue.
                Err(failures) if failures.refusal().is_none() => return Err(failures),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Joins the lock's wait queue and waits for the lock; `None` if our key expired or was deleted meanwhile.
    async fn wait(&self, retry: &mut StoreBackoff) -> Result<Option<HeldLock>, Failures> {
        let (own_index, lease) = self.enqueue().await?;
        retry.reset();
        let last = Cell::new(lease);
        let renewing = self.client.clone().with_limit(lease.renewal_timeout());
        let keep_alive = lease.keep_alive(async || self.renew(&renewing).await, |lease| last.set(lease));
        let first = async {
            loop {
                match self.wait_until_first(own_index).await {
                    Ok(first) => return Ok::<_, Failures>(first),
                    Err(failures) => retry.wait_if_retryable(STORE_UNREACHABLE_STATUS, failures).await?,
                }
            }
        };
        let is_first = tokio::select! {
            first = first => first?,
            _ = keep_alive => false,
        };
        Ok(is_first.then(|| HeldLock {
            index: own_index.to_string(),
            lease: last.get(),
        }))
    }
}

impl LockQueue for KeyBasedLockQueue<'_> {
    async fn acquire(&self) -> Result<HeldLock, Failure> {
        let mut retry = StoreBackoff::with_logger(log_store_problem);
        loop {
            match self.wait(&mut retry).await {
                Ok(Some(turn)) => return Ok(turn),
                Ok(None) => {}
                Err(failures) => {
                    let retry_result = retry.wait_if_retryable(STORE_UNREACHABLE_STATUS, failures).await;
                    retry_result.map_err(|failures| exit::store_failure(failures.into_error()))?;
                }
            }
        }
    }

    async fn renew(&self, client: &EtcdClient) -> RenewalResult {
        let Some(key) = self.entry_key.borrow().clone() else {
            return RenewalResult::Gone;
        };
        let call = KeysCall::put(&key)
            .query("prevExist", true)
            .form("refresh", true)
            .form("ttl", self.ttl);
        match client.send(&call).await {
            Ok(_) => RenewalResult::Done,
            Err(failures) if is_key_not_found(&failures) => RenewalResult::Gone,
            Err(failures) => RenewalResult::Failed(Message::from(&failures.into_error())),
        }
    }

    async fn release(&self) -> Result<(), Message> {
        let left = async {
            let (entries, _) = self.list().await?;
            for entry in entries.iter().filter(|entry| self.is_own_entry(entry)) {
                match self.client.send(&KeysCall::delete(&entry.key)).await {
                    Err(failures) if !is_key_not_found(&failures) => return Err(failures),
                    Ok(_) | Err(_) => {}
                }
            }
            Ok(())
        };
        left.await
            .map_err(|failures: Failures| Message::from(&failures.into_error()))
    }
}

fn is_key_not_found(failures: &Failures) -> bool {
    failures.refusal().and_then(SdkError::store_code) == Some(KEY_NOT_FOUND)
}
