//! Containers that start with the engine, in the order that compose projects ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use crate::model::boot_order::{Dependencies, uses_others};
use crate::model::inputs::Change;
use crate::model::start_gate::StartGate;
use crate::service::handle::Handle;

/// Longest wait for others: a service that does not become healthy must not keep the rest down, so they start then.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(300);

/// How often it is looked at whether they are ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts at the same time: one alone leaves the processors idle while it waits for disk and store.
const MAX_CONCURRENT_STARTS: usize = 4;

/// Starts them, the oldest first; those that need others, or that the gate holds, wait for that and not for the rest.
pub(crate) async fn start_all(handle: Handle, ids: Vec<String>, gate: Option<Arc<dyn StartGate>>) {
    let gate = gate.as_deref();
    let all = handle.list().await.unwrap_or_default();
    let dependencies: BTreeMap<&str, Dependencies> = all
        .iter()
        .map(|container| {
            (
                container.id.as_str(),
                Dependencies::of(container, all.iter().map(|other| &**other)),
            )
        })
        .collect();
    let due: BTreeSet<String> = ids.iter().cloned().collect();
    let (unblocked, waiting): (Vec<_>, Vec<_>) = ids
        .iter()
        .map(|id| (id, gate.and_then(|gate| gate.hold(id))))
        .partition(|(id, verdict)| {
            verdict.is_none() && dependencies.get(id.as_str()).is_none_or(Dependencies::is_empty)
        });
    let unblocked = async {
        let dependents = all.iter().filter(|container| uses_others(container));
        let dependents: BTreeSet<&String> = dependents.map(|container| &container.id).collect();
        let unblocked: Vec<&String> = unblocked.into_iter().map(|(id, _)| id).collect();
        // One that uses others begins a new batch, so the older ones run by then.
        for batch in unblocked.chunk_by(|_, next| !dependents.contains(next)) {
            let starts =
                stream::iter(batch).for_each_concurrent(MAX_CONCURRENT_STARTS, |id| start(&handle, id, gate));
            starts.await;
        }
    };
    let waiting = waiting.into_iter().map(|(id, verdict)| {
        let (handle, due, dependencies) = (&handle, &due, dependencies.get(id.as_str()));
        async move {
            if let Some(verdict) = verdict
                && !verdict.await
            {
                return gate.into_iter().for_each(|gate| gate.passed(id));
            }
            if let Some(dependencies) = dependencies {
                let met = tokio::time::timeout(
                    DEPENDENCY_TIMEOUT,
                    wait_for_dependencies(handle, dependencies, due),
                )
                .await;
                if met.is_err() {
                    tracing::warn!(
                        container = id,
                        "what it needs is not ready: it starts all the same"
                    );
                }
            }
            start(handle, id, gate).await;
        }
    });
    tokio::join!(unblocked, join_all(waiting));
}

async fn start(handle: &Handle, id: &str, gate: Option<&dyn StartGate>) {
    if let Err(error) = handle.change(id, Change::StartByPolicy).await {
        tracing::warn!(container = id, %error, "container was not started with the engine");
    }
    if let Some(gate) = gate {
        gate.passed(id);
    }
}

/// Returns when the others are ready, or when the engine ends.
async fn wait_for_dependencies(handle: &Handle, dependencies: &Dependencies, due: &BTreeSet<String>) {
    while let Ok(all) = handle.list().await {
        let all = all
            .iter()
            .map(|container| (container.id.as_str(), &**container))
            .collect();
        if dependencies.are_met(&all, due) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
