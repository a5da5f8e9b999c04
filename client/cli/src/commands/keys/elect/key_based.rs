//! Leader election on a store without the `/mod/v2/leader` API: the candidate that creates the election key
//! is the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_sdk::{EtcdClient, Failures, KeyAnswer, KeysCall};
use berth_wire::message::Message;
use tokio::sync::Mutex;

use super::Candidate;
use crate::commands::keys::store_module::STORE_UNREACHABLE_STATUS;
use crate::commands::lease::{Lease, RenewalResult};
use crate::plumbing::boot_time::BootTime;
use crate::plumbing::exit::{self, Failure};
use crate::plumbing::terminal::log_store_problem;
use berth_services::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_services::follow::{EventOrGap, ResumableWatch, StoreBackoff, store_error_code};

/// A candidate whose name is stored in the election key while it leads.
pub(super) struct KeyBasedCandidate<'a> {
    client: &'a EtcdClient,
    key: &'a str,
    name: &'a str,
    /// TTL of the election key, in seconds.
    ttl: u64,
    /// Whether this candidate has won before, in which case its election key may still exist.
    has_led: Arc<AtomicBool>,
    /// Held while a request to create the election key is in flight.
    create_lock: Arc<Mutex<()>>,
}

impl<'a> KeyBasedCandidate<'a> {
    pub(super) fn new(client: &'a EtcdClient, key: &'a str, name: &'a str, ttl: u64) -> Self {
        Self {
            client,
            key,
            name,
            ttl,
            has_led: Arc::default(),
            create_lock: Arc::default(),
        }
    }

    /// Creates the election key. The request completes even if this future is dropped, so that it cannot race
    /// with deleting the key on resignation.
    async fn create_key(&self) -> Result<KeyAnswer, Failures> {
        let call = KeysCall::put(self.key).query("prevExist", false);
        let call = call.form("value", self.name).form("ttl", self.ttl);
        let guard = Arc::clone(&self.create_lock).lock_owned().await;
        let (client, has_led) = (self.client.clone(), Arc::clone(&self.has_led));
        let result = berth_futures::spawn(async move {
            let result = client.send(&call).await;
            has_led.store(result.is_ok(), Ordering::Relaxed);
            drop(guard);
            result
        });
        result
            .await
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Tries to become the leader; `None` if another candidate leads.
    async fn try_become_leader(&self) -> Result<Option<Lease>, Failures> {
        // If this candidate was the leader before, its election key may still exist, so try renewing it first.
        if self.has_led.load(Ordering::Relaxed) {
            let sent = BootTime::now();
            if let RenewalResult::Done = self.renew(self.client).await {
                return Ok(Some(Lease::new(self.ttl, sent)));
            }
        }
        let sent = BootTime::now();
        match self.create_key().await {
            Ok(_) => Ok(Some(Lease::new(self.ttl, sent))),
            Err(failures) if store_error_code(&failures) == Some(KEY_EXISTS) => Ok(None),
            Err(failures) => Err(failures),
        }
    }

    /// Waits until leadership may be vacant, because the election key was deleted or has expired.
    async fn wait_for_vacancy(&self) -> Result<(), Failures> {
        let leader = self.client.send(&KeysCall::get(self.key, false, false, true)).await;
        let leader = match leader {
            Err(failures) if store_error_code(&failures) == Some(KEY_NOT_FOUND) => return Ok(()),
            leader => leader?,
        };
        let mut events = ResumableWatch::new(self.client, self.key, false, Some(leader.index + 1));
        loop {
            match events.next().await? {
                EventOrGap::Event(event) if event.event.node.value.is_some() => {}
                EventOrGap::Event(_) | EventOrGap::Gap(_) | EventOrGap::Resumed => return Ok(()),
            }
        }
    }
}

impl Candidate for KeyBasedCandidate<'_> {
    async fn campaign(&self) -> Result<Lease, Failure> {
        let mut retry = StoreBackoff::with_logger(log_store_problem);
        loop {
            let attempt = async {
                let lease = self.try_become_leader().await?;
                if lease.is_none() {
                    self.wait_for_vacancy().await?;
                }
                Ok(lease)
            };
            match attempt.await {
                Ok(lease) => {
                    retry.reset();
                    if let Some(lease) = lease {
                        return Ok(lease);
                    }
                }
                Err(failures) => {
                    let retry_result = retry.wait_if_retryable(STORE_UNREACHABLE_STATUS, failures).await;
                    retry_result.map_err(|failures| exit::store_failure(failures.into_error()))?;
                }
            }
        }
    }

    async fn renew(&self, client: &EtcdClient) -> RenewalResult {
        let call = KeysCall::put(self.key)
            .query("prevValue", self.name)
            .form("refresh", true)
            .form("ttl", self.ttl);
        match client.send(&call).await {
            Ok(_) => RenewalResult::Done,
            Err(failures) if matches!(store_error_code(&failures), Some(COMPARE_FAILED | KEY_NOT_FOUND)) => {
                self.has_led.store(false, Ordering::Relaxed);
                RenewalResult::Gone
            }
            Err(failures) => RenewalResult::Failed(Message::from(&failures.into_error())),
        }
    }

    async fn step_down(&self) -> Result<(), Message> {
        let _guard = self.create_lock.lock().await;
        if !self.has_led.load(Ordering::Relaxed) {
            return Ok(());
        }
        let call = KeysCall::delete(self.key).query("prevValue", self.name);
        match self.client.send(&call).await {
            Err(failures) if !matches!(store_error_code(&failures), Some(COMPARE_FAILED | KEY_NOT_FOUND)) => {
                Err(Message::from(&failures.into_error()))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
