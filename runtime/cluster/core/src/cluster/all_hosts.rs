//! Asks the other hosts for what only each of them has, such as its history.

use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Cluster;
use crate::state::view::View;
use crate::transport::http::BufferedResponse;

/// The hosts that one question is put to at once.
const MAX_REQUESTS: usize = 32;
/// The wait for a host without a lease, which is most likely off.
const LOST_HOST_TIMEOUT: Duration = Duration::from_millis(500);

/// A GET for the engines of other hosts.
pub(super) struct Question<'a> {
    /// Its path and query.
    pub(super) target: String,
    /// A host that has not responded by then is missing.
    pub(super) timeout: Duration,
    /// Selects hosts by their name.
    pub(super) concerns: &'a (dyn Fn(&str) -> bool + Sync),
}

/// Takes the name of a host and its response, and returns `None` if it cannot read that.
type Receiver<'a> = &'a mut (dyn FnMut(&str, BufferedResponse) -> Option<()> + Send);

impl Cluster {
    /// Passes each successful response on as it arrives, and returns the names of the hosts without one.
    pub(super) async fn ask_other_hosts(&self, question: Question<'_>, receive: Receiver<'_>) -> Vec<String> {
        let Some(joined) = self.joined() else {
            return Vec::new();
        };
        let view = joined.store.snapshot();
        if !view.is_synced {
            // No host can be asked without a view, but a member may still know their names.
            let stale = timeout(LOST_HOST_TIMEOUT, View::read_stale(&joined.store.client)).await;
            let stale = stale.ok().flatten().unwrap_or_default();
            let others = stale.hosts.iter().filter(|(id, _)| **id != joined.identity.id);
            let names = others.map(|(_, host)| host.name.clone());
            return names.filter(|name| (question.concerns)(name)).collect();
        }

        let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
        let deadline = Instant::now() + question.timeout;
        let (mut requests, mut missing) = (JoinSet::new(), Vec::new());
        for (id, host) in &view.hosts {
            if *id == joined.identity.id || !(question.concerns)(&host.name) {
                continue;
            }

            missing.push(host.name.clone());
            let (joined, permits, limit) = (Arc::clone(&joined), Arc::clone(&permits), question.timeout);
            let (id, name, target) = (id.clone(), host.name.clone(), question.target.clone());
            requests.spawn(boxed(async move {
                let _permit = timeout_at(deadline, permits.acquire()).await.ok()?;
                let has_no_lease = |view: &View| view.is_host_lost(&id).then_some(());
                let loss = async {
                    joined.store.wait_for_cached_state(limit, has_no_lease).await;
                    sleep(LOST_HOST_TIMEOUT).await;
                };
                tokio::select! {
                    response = timeout_at(deadline, joined.engines.get(&id, &target, limit)) => {
                        Some((name, response.ok()?.ok()?.error_for_status().ok()?))
                    }
                    () = loss => None,
                }
            }));
        }

        while let Some(outcome) = requests.join_next().await {
            if let Ok(Some((name, response))) = outcome
                && receive(&name, response).is_some()
            {
                missing.retain(|other| *other != name);
            }
        }
        missing
    }
}
