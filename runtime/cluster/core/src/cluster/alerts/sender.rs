//! Posts the queued messages, and fetches the heartbeat's URL, when it is this host's turn.

use std::sync::Weak;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::alerts::{
    Attempt, Channel, has_new_message, next_message, next_turn, record_attempt, record_name, retry_delay,
};
use berth_wire::alerts::Alert;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{RETRY_INTERVAL, outage, receiver, sleep_towards, wait_for_state};
use crate::cluster::{Cluster, JoinedHost};
use crate::identity::machine::now;
use crate::state::commit::CommitOutcome;

/// The period that users enter at the outside service.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Slack's incoming webhooks take one message a second.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(1);
/// If the ends of the logs take longer to collect, the message goes without details.
const DETAILS_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the host leaves the cluster.
pub(super) async fn run(cluster: &Weak<Cluster>, joined: &JoinedHost, channel: Channel) {
    let mut failures = 0;
    loop {
        wait_for_turn(joined, channel).await;
        let started = Instant::now();
        let view = joined.store.snapshot();
        let (url, mut message) = (view.alerts.url(channel).cloned(), next_message(&view));
        let has_details = view.alerts.setting.as_ref().is_some_and(|setting| setting.has_details);
        // The details may be what the receiver has refused.
        let has_details = has_details && has_new_message(&view);
        drop(view);

        let Some(url) = url else { continue };
        match (channel, &mut message) {
            (Channel::Heartbeat, _) => message = None,
            (Channel::Notify, None) => continue,
            (Channel::Notify, Some(alert)) if has_details => add_details(cluster, alert).await,
            (Channel::Notify, Some(_)) => {}
        }

        let is_replaced = |state: &State| state.alerts.url(channel) != Some(&url);
        let attempt = tokio::select! {
            attempt = receiver::send(joined, channel, &url, message.as_ref()) => attempt,
            () = wait_for_state(joined, is_replaced) => continue,
        };
        record(joined, message.as_ref(), &attempt).await;

        let error = attempt.error();
        failures = error.as_ref().map_or(0, |_| failures + 1);
        if let Some(error) = error.as_ref().filter(|_| failures == 1) {
            tracing::warn!(origin = url.origin, "the receiver of --{}-url {error}", channel.name());
        }

        let backoff = Duration::from_secs(retry_delay(failures, &attempt).unsigned_abs());
        let next = match channel {
            Channel::Heartbeat if error.is_none() => started + HEARTBEAT_INTERVAL,
            Channel::Notify if attempt.is_accepted() => Instant::now() + MESSAGE_INTERVAL,
            Channel::Heartbeat | Channel::Notify => Instant::now() + backoff,
        };
        let new_message = async {
            sleep(MESSAGE_INTERVAL).await;
            wait_for_state(joined, has_new_message).await;
        };
        tokio::select! {
            () = sleep_until(next) => {}
            () = new_message, if channel == Channel::Notify && attempt.is_refused() => {}
            () = wait_for_state(joined, is_replaced) => failures = 0,
        }
    }
}

/// Waits until there is something to send, and this host should send it.
async fn wait_for_turn(joined: &JoinedHost, channel: Channel) {
    let turn = |state: &State| {
        let has_work = channel == Channel::Heartbeat || !state.alerts.messages.is_empty();
        has_work.then(|| next_turn(state, channel, &joined.identity.id, now()))?
    };
    loop {
        wait_for_state(joined, |state| turn(state).is_some()).await;
        let time = turn(&joined.store.snapshot());
        match time {
            // Without quorum the view may be old, and a heartbeat would hide the outage.
            _ if !outage::has_quorum(joined) => sleep(RETRY_INTERVAL).await,
            Some(time) if time <= now() => return,
            Some(time) => sleep_towards(time).await,
            None => {}
        }
    }
}

/// Details are collected only now, so that the store never holds them.
async fn add_details(cluster: &Weak<Cluster>, alert: &mut Alert) {
    let has_open_problem = alert.problems.iter().any(|entry| entry.ended.is_none());
    let Some(cluster) = cluster.upgrade().filter(|_| has_open_problem) else {
        return;
    };
    let shows_details = true;
    let list = timeout(DETAILS_TIMEOUT, Box::pin(cluster.problem_list(shows_details, None))).await;

    for problem in &list.unwrap_or_default().problems {
        let name = record_name(problem.kind, &problem.subject);
        let mut open = alert.problems.iter_mut().filter(|entry| entry.ended.is_none());
        if let Some(entry) = open.find(|entry| record_name(entry.problem.kind, &entry.problem.subject) == name) {
            entry.problem.details.clone_from(&problem.details);
        }
    }
}

/// Writes the outcome until the store has it, so that a store that takes no writes causes no flood of duplicates.
async fn record(joined: &JoinedHost, message: Option<&Alert>, attempt: &Attempt) {
    loop {
        let decided = record_attempt(&joined.store.snapshot(), &joined.identity.id, message, attempt, now());
        let Some(transaction) = decided else { return };
        if joined.store.write(&transaction).await == CommitOutcome::Applied {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
