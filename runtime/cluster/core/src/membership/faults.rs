//! Reports this host's faults, so that the scheduler chooses other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use berth_scheduler::{HostFaults, keys};
use berth_sdk::SetOptions;
use berth_wire::maps::CollectMap as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::roles::FailedPromotion;
use crate::agent::AgentState;

/// Interval for rechecking this host's faults and for retrying a failed write of them to the store.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn report_faults(agent: Arc<AgentState>, mut promotion: watch::Receiver<Option<FailedPromotion>>) {
    let (mut strays, mut lag) = (agent.strays.subscribe(), agent.store.lag.subscribe());
    let mut write_errors = agent.store.write_errors.subscribe();
    let key = keys::document_key("faults", &agent.identity.id);
    let (mut images, mut unreachable) = (
        agent.fetching.failures.subscribe(),
        agent.engines.unreachable.subscribe(),
    );
    // Remember the faults last written to the store, since the cached cluster state may lag. A recurring
    // failure has a new expiry time, so it counts as a change and is written again.
    let mut written = (BTreeMap::new(), BTreeSet::new());
    loop {
        agent
            .store
            .wait_for_cached_state(Duration::MAX, |view| {
                view.hosts.contains_key(&agent.identity.id).then_some(())
            })
            .await;
        agent
            .fetching
            .failures
            .send_modify(|failures| failures.retain(|_, (expires, _)| *expires > Instant::now()));
        let current = (
            images.borrow_and_update().clone(),
            unreachable.borrow_and_update().clone(),
        );
        let faults = HostFaults {
            images: current
                .0
                .iter()
                .map(|(id, (_, error))| (id.clone(), error.clone()))
                .collect_map(),
            unreachable: current.1.clone(),
            strays: strays.borrow_and_update().clone(),
            has_failed_as_member: promotion.borrow_and_update().is_some(),
            write_errors: agent.store.write_errors.permanent(),
            is_behind: agent.store.lag.is_behind(),
        };
        let stored = agent.store.snapshot().faults.get(&agent.identity.id).cloned();
        let is_stored = current == written && stored.as_deref().unwrap_or(&HostFaults::default()) == &faults;
        if !is_stored {
            let value = serde_json::to_string(&faults).unwrap_or_default();
            match agent.store.writer.set(&key, &value, &SetOptions::default()).await {
                Ok(_) => written = current,
                Err(error) => agent.store.write_errors.record(&key, &error),
            }
        }
        forget_lost_hosts(&agent);
        // Also wake up if the stored fault report is replaced, because restoring a backup can bring back old faults.
        let index = stored.map(|stored| stored.index);
        let replaced = agent.store.wait_for_cached_state(Duration::MAX, |view| {
            let now = view.faults.get(&agent.identity.id)?;
            (Some(now.index) != index && **now != faults).then_some(())
        });
        tokio::select! {
            Some(()) = replaced => {}
            _ = images.changed() => {}
            _ = unreachable.changed() => {}
            _ = strays.changed() => {}
            _ = lag.changed() => {}
            _ = write_errors.changed() => {}
            Ok(()) = promotion.changed() => {}
            () = recheck_unreachable_hosts(&agent, &faults), if !is_stored || faults != HostFaults::default() => {}
        }
    }
}

fn forget_lost_hosts(agent: &AgentState) {
    let view = agent.store.snapshot();
    agent.engines.unreachable.send_if_modified(|hosts| {
        let before = hosts.len();
        hosts.retain(|host| view.is_host_ready(host));
        hosts.len() != before
    });
}

/// Waits for `POLL_INTERVAL`, then tries again to connect to the hosts that were unreachable.
async fn recheck_unreachable_hosts(agent: &AgentState, faults: &HostFaults) {
    sleep(POLL_INTERVAL).await;
    let mut probes = JoinSet::new();
    for host in &faults.unreachable {
        let (engines, host) = (Arc::clone(&agent.engines), host.clone());
        probes.spawn(boxed(async move { drop(engines.connect(&host).await) }));
    }
    probes.join_all().await;
}
