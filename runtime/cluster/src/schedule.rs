//! Runs this host's scheduler: gives it the state and the time, and sends what it decides.

use std::sync::Arc;
use std::time::Duration;

use berth_discovery::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_scheduler::Scheduler;
use berth_sdk::{EtcdClient, SdkError};
use berth_wire::transaction::Transaction;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::Active;

/// Transactions on their way at a time; together they share the store's flushes.
const AT_ONCE: usize = 64;
/// Longest wait until this host has seen what it has written.
const CATCHING_UP: Duration = Duration::from_secs(5);
/// Longest pause after a refusal: the change that caused it is on its way.
const AFTER_REFUSAL: Duration = Duration::from_millis(100);

/// What has become of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It is written, and this host has seen that.
    Seen,
    /// It is not, and never will be.
    Refused,
    /// Nobody knows.
    Unknown,
}

/// Whether a transaction was rejected because the keys are no longer as they were read.
pub(crate) fn is_conflict(error: &SdkError) -> bool {
    matches!(
        error.store_code(),
        Some(COMPARE_FAILED | KEY_NOT_FOUND | KEY_EXISTS)
    )
}

impl Active {
    /// Sends a transaction, and waits until the view has it.
    pub(crate) async fn write(&self, transaction: &Transaction) -> Fate {
        self.write_by(&self.writer, transaction).await
    }

    /// The same for a client, which would rather wait for a slow store than try again.
    pub(crate) async fn write_for_client(&self, transaction: &Transaction) -> Fate {
        self.write_by(&self.store, transaction).await
    }

    async fn write_by(&self, store: &EtcdClient, transaction: &Transaction) -> Fate {
        match store.transaction(transaction).await {
            Ok(answer) => {
                let seen = self
                    .until(CATCHING_UP, |view| (view.index >= answer.index).then_some(()))
                    .await;
                seen.map_or(Fate::Unknown, |()| Fate::Seen)
            }
            Err(error) => {
                tracing::debug!(error = error.chain(), "a write about containers was not made");
                if error.is_store_refusal() {
                    Fate::Refused
                } else {
                    Fate::Unknown
                }
            }
        }
    }
}

/// Decides until the host leaves.
pub(crate) async fn run(host: Arc<Active>) {
    let mut scheduler = Scheduler::new(&host.id, &host.lease);
    let mut views = host.view.clone();
    let begun = Instant::now();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let now = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let transactions = scheduler.decide(&view, now);
        drop(view);
        if transactions.is_empty() {
            let due = scheduler
                .next_look()
                .map(|due| begun + Duration::from_millis(due));
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = sleep_until(due.unwrap_or(begun)), if due.is_some() => {}
            }
            continue;
        }
        let fates = write_all(&host, transactions).await;
        if fates.contains(&Fate::Unknown) {
            scheduler.doubt();
        }
        if !fates.contains(&Fate::Seen) {
            drop(timeout(AFTER_REFUSAL, views.changed()).await);
        }
    }
}

async fn write_all(host: &Arc<Active>, transactions: Vec<Transaction>) -> Vec<Fate> {
    let (mut sending, mut fates) = (JoinSet::new(), Vec::new());
    for transaction in transactions {
        if sending.len() >= AT_ONCE {
            fates.extend(
                sending
                    .join_next()
                    .await
                    .map(|fate| fate.unwrap_or(Fate::Unknown)),
            );
        }
        if fates.last() == Some(&Fate::Unknown) {
            // The store is away; the next term decides anew.
            break;
        }
        let host = Arc::clone(host);
        sending.spawn(async move { host.write(&transaction).await });
    }
    fates.extend(sending.join_all().await);
    fates
}
