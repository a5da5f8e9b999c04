//! An election on a store without the leader module: whoever makes the key leads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_sdk::{EtcdClient, Failures, KeyAnswer, KeysCall};
use tokio::sync::Mutex;

use super::Candidate;
use crate::boot_time::BootTime;
use crate::exit::{self, Failure};
use crate::keys::store_module::MEANWHILE;
use crate::lease::{Lease, Renewal};
use crate::terminal::report;
use berth_discovery::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_discovery::follow::{EventOrGap, Events, Patience, code};

/// One who stands. The key has its name while it leads.
pub(super) struct KeyCandidate<'a> {
    client: &'a EtcdClient,
    key: &'a str,
    name: &'a str,
    /// Seconds.
    ttl: u64,
    /// It has made the key, which may still be there.
    has_led: Arc<AtomicBool>,
    /// Locked while a request is on its way that may make this one the leader.
    standing: Arc<Mutex<()>>,
}

impl<'a> KeyCandidate<'a> {
    pub(super) fn new(client: &'a EtcdClient, key: &'a str, name: &'a str, ttl: u64) -> Self {
        Self {
            client,
            key,
            name,
            ttl,
            has_led: Arc::default(),
            standing: Arc::default(),
        }
    }

    /// Makes the key. That goes on when nobody waits for it any more, so that its outcome is known before the key is removed.
    async fn make(&self) -> Result<KeyAnswer, Failures> {
        let call = KeysCall::put(self.key).query("prevExist", false);
        let call = call.form("value", self.name).form("ttl", self.ttl);
        let standing = Arc::clone(&self.standing).lock_owned().await;
        let (client, has_led) = (self.client.clone(), Arc::clone(&self.has_led));
        let made = tokio::spawn(async move {
            let made = client.send(&call).await;
            has_led.store(made.is_ok(), Ordering::Relaxed);
            drop(standing);
            made
        });
        made.await
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Tries to lead; none when another one does.
    async fn try_once(&self) -> Result<Option<Lease>, Failures> {
        // The time of the last term may not be over yet.
        if self.has_led.load(Ordering::Relaxed) {
            let sent = BootTime::now();
            if let Renewal::Done = self.renew(self.client).await {
                return Ok(Some(Lease::new(self.ttl, sent)));
            }
        }
        let sent = BootTime::now();
        match self.make().await {
            Ok(_) => Ok(Some(Lease::new(self.ttl, sent))),
            Err(failures) if code(&failures) == Some(KEY_EXISTS) => Ok(None),
            Err(failures) => Err(failures),
        }
    }

    /// Returns when the key may have gone.
    async fn vacancy(&self) -> Result<(), Failures> {
        let leader = self
            .client
            .send(&KeysCall::get(self.key, false, false, true))
            .await;
        let leader = match leader {
            Err(failures) if code(&failures) == Some(KEY_NOT_FOUND) => return Ok(()),
            leader => leader?,
        };
        let mut events = Events::new(self.client, self.key, false, Some(leader.index + 1));
        loop {
            match events.next().await? {
                EventOrGap::Event(event) if event.event.node.value.is_some() => {}
                EventOrGap::Event(_) | EventOrGap::Gap(_) | EventOrGap::Resumed => return Ok(()),
            }
        }
    }
}

impl Candidate for KeyCandidate<'_> {
    async fn stand(&self) -> Result<Lease, Failure> {
        let mut patience = Patience::saying(report);
        loop {
            let tried = async {
                let lease = self.try_once().await?;
                if lease.is_none() {
                    self.vacancy().await?;
                }
                Ok(lease)
            };
            match tried.await {
                Ok(lease) => {
                    patience.answered();
                    if let Some(lease) = lease {
                        return Ok(lease);
                    }
                }
                Err(failures) => {
                    let borne = patience.bear(MEANWHILE, failures).await;
                    borne.map_err(|failures| exit::keys(failures.into_error()))?;
                }
            }
        }
    }

    async fn renew(&self, client: &EtcdClient) -> Renewal {
        let call = KeysCall::put(self.key)
            .query("prevValue", self.name)
            .form("refresh", true)
            .form("ttl", self.ttl);
        match client.send(&call).await {
            Ok(_) => Renewal::Done,
            Err(failures) if matches!(code(&failures), Some(COMPARE_FAILED | KEY_NOT_FOUND)) => {
                self.has_led.store(false, Ordering::Relaxed);
                Renewal::Gone
            }
            Err(failures) => Renewal::Failed(failures.into_error().chain()),
        }
    }

    async fn step_down(&self) -> Result<(), String> {
        let _answered = self.standing.lock().await;
        if !self.has_led.load(Ordering::Relaxed) {
            return Ok(());
        }
        let call = KeysCall::delete(self.key).query("prevValue", self.name);
        match self.client.send(&call).await {
            Err(failures) if !matches!(code(&failures), Some(COMPARE_FAILED | KEY_NOT_FOUND)) => {
                Err(failures.into_error().chain())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
