//! Records problems in the store, and sends alerts and heartbeats. [`berth_cluster_model::alerts`] decides.
//!
//! Each job has its own loop, so a receiver that hangs delays only the next request to its URL.

mod outage;
mod receiver;
mod sender;

use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::alerts::{Channel, Recorder, Timing, recording_host};
use berth_test_hooks::HOOKS;
use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::problems::ProblemList;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Cluster, JoinedHost};
use crate::identity::machine::{now, now_nanos};
use crate::state::commit::CommitOutcome;

pub(crate) use outage::step as outage_step;
pub(crate) use receiver::Url;

/// The pause after a write to the store has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after each of the recorder's writes, which bounds what a problem that flickers costs.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A wait for the wall clock ends after this time, since the clock may have been set meanwhile.
const MAX_CLOCK_WAIT: Duration = Duration::from_secs(30);

/// Runs until the host leaves the cluster.
pub(super) async fn run(cluster: Weak<Cluster>, joined: Arc<JoinedHost>) {
    let (is_blocked, blocked) = watch::channel(false);
    tokio::join!(
        Box::pin(record(&cluster, &joined, &is_blocked)),
        Box::pin(sender::run(&cluster, &joined, Channel::Notify)),
        Box::pin(sender::run(&cluster, &joined, Channel::Heartbeat)),
        Box::pin(outage::save_setting(&joined)),
        Box::pin(outage::run(&cluster, &joined, blocked)),
    );
}

fn timing() -> Timing {
    let Some(delay) = HOOKS.alert_delay else {
        return Timing::default();
    };
    let delay = i64::try_from(delay.as_secs()).unwrap_or_default();
    Timing { delay, quiet: delay }
}

/// Sleeps until `time` in Unix seconds, or less.
async fn sleep_towards(time: i64) {
    let nanos = time.saturating_mul(NANOS_PER_SECOND).saturating_sub(now_nanos());
    sleep(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)).min(MAX_CLOCK_WAIT)).await;
}

/// Waits until the view meets `condition`; for ever if the host has left.
async fn wait_for_state(joined: &JoinedHost, condition: impl Fn(&State) -> bool) {
    let mut views = joined.store.view.clone();
    let has_left = views.wait_for(|view| view.is_synced && condition(view)).await.is_err();
    if has_left {
        std::future::pending::<()>().await;
    }
}

/// Keeps the records while that is this host's job. `is_blocked` says whether it cannot.
async fn record(cluster: &Weak<Cluster>, joined: &JoinedHost, is_blocked: &watch::Sender<bool>) {
    let host = &joined.identity.id;
    let is_recording = |state: &State| recording_host(state) == Some(host);
    let set_blocked = |new: bool| is_blocked.send_if_modified(|old| std::mem::replace(old, new) != new);
    loop {
        set_blocked(false);
        wait_for_state(joined, is_recording).await;
        let Some(mut lists) = cluster.upgrade().map(|cluster| cluster.problems.subscribe()) else {
            return;
        };

        let mut recorder = Recorder::new(host.clone(), timing());
        while is_recording(&joined.store.snapshot()) {
            let list: Option<Arc<ProblemList>> = lists.borrow_and_update().clone();
            // A store with full disks still renews leases, so only the list shows that it takes no writes.
            let is_cut_off = list.as_ref().is_some_and(|list| !list.is_complete);
            let view = joined.store.snapshot();
            let decided = recorder.decide(&view, &list.unwrap_or_default(), now());
            let seen = view.alerts.clone();
            drop(view);

            if let Some(transaction) = decided {
                let is_applied = joined.store.write(&transaction).await == CommitOutcome::Applied;
                set_blocked(!is_applied);
                sleep(if is_applied { WRITE_INTERVAL } else { RETRY_INTERVAL }).await;
                continue;
            }

            set_blocked(is_cut_off);
            let wakeup = recorder.next_wakeup();
            let concerns_recorder = |state: &State| {
                let has_shorter_queue = state.alerts.messages.len() < seen.messages.len();
                !is_recording(state) || has_shorter_queue || state.alerts.differs_from(&seen)
            };
            tokio::select! {
                changed = lists.changed() => if changed.is_err() { return },
                () = wait_for_state(joined, concerns_recorder) => {}
                () = sleep_towards(wakeup.unwrap_or_default()), if wakeup.is_some() => {}
            }
        }
    }
}
