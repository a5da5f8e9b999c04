//! Runs this host's scheduler: gives it the state and the time, and sends what it decides.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::Scheduler;
use berth_wire::transaction::Transaction;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::identity::Identity;
use crate::state::ClusterStore;
use crate::state::commit::CommitOutcome;

/// Transactions on their way at a time; together they share the store's flushes.
const AT_ONCE: usize = 64;
/// Longest pause after a rejected write: the change that caused it is on its way.
const CONFLICT_TIMEOUT: Duration = Duration::from_millis(100);
/// Milliseconds for which nothing fails over once a member was found not to have started: time to start, and to get its lease.
const HOLD: u64 = 6_000;
/// Milliseconds between two reads of the store's members while one of them is lost or has not started.
const MEMBERS_INTERVAL: u64 = 1_000;

/// Decides until the host leaves.
pub(crate) async fn run(identity: Arc<Identity>, store: Arc<ClusterStore>) {
    let mut scheduler = Scheduler::new(&identity.id, &identity.lease);
    let mut views = store.view.clone();
    let (begun, mut next_read, mut awaits_member) = (Instant::now(), 0, true);
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let now = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let is_scheduler = view
            .scheduler
            .as_ref()
            .is_some_and(|role| role.host == identity.id);
        let lacks_member = view
            .hosts
            .values()
            .any(|host| host.is_member && view.is_lost(&host.id));
        let reads_members = view.is_known && (awaits_member || is_scheduler && lacks_member);
        if reads_members && now >= next_read {
            let Ok(members) = store.writer.members().await else {
                sleep(CONFLICT_TIMEOUT).await;
                continue;
            };
            // A restored store has old records, which only the hosts can correct. Its members get client URLs at their first start.
            let mut unstarted = members.iter().filter(|member| member.client_urls.is_empty());
            awaits_member = unstarted.any(|member| {
                view.hosts
                    .values()
                    .any(|host| host.is_member && host.name == member.name)
            });
            if awaits_member {
                scheduler.hold_fail_overs(now + HOLD);
            }
            next_read = now + MEMBERS_INTERVAL;
        }
        let transactions = scheduler.decide(&view, now);
        drop(view);
        if transactions.is_empty() {
            let due = scheduler
                .next_wakeup()
                .into_iter()
                .chain(reads_members.then_some(next_read));
            let due = due.min().map(|due| begun + Duration::from_millis(due));
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = sleep_until(due.unwrap_or(begun)), if due.is_some() => {}
            }
            continue;
        }
        let outcomes = write_all(&store, transactions).await;
        if outcomes.contains(&CommitOutcome::Unknown) {
            scheduler.doubt();
        }
        if !outcomes.contains(&CommitOutcome::Applied) {
            drop(timeout(CONFLICT_TIMEOUT, views.changed()).await);
        }
    }
}

async fn write_all(store: &Arc<ClusterStore>, transactions: Vec<Transaction>) -> Vec<CommitOutcome> {
    let (mut sending, mut outcomes) = (JoinSet::new(), Vec::new());
    for transaction in transactions {
        if sending.len() >= AT_ONCE {
            outcomes.extend(
                sending
                    .join_next()
                    .await
                    .map(|outcome| outcome.unwrap_or(CommitOutcome::Unknown)),
            );
        }
        if outcomes.last() == Some(&CommitOutcome::Unknown) {
            // The store is unavailable; the next term decides again.
            break;
        }
        let store = Arc::clone(store);
        sending.spawn(async move { store.write(&transaction).await });
    }
    outcomes.extend(sending.join_all().await);
    outcomes
}
