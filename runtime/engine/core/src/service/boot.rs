//! Starts containers at engine startup, in Compose dependency order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_wire::maps::CollectMap as _;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};

use crate::host::actions::Actions;
use crate::model::boot_order::{Dependencies, depends_on_other_containers};
use crate::model::error::Failure;
use crate::model::inputs::LifecycleOperation;
use crate::model::start_gate::ClusterStartControl;
use crate::service::handle::Handle;

/// How long a container waits for its dependencies at engine startup before it starts anyway, so that an
/// unhealthy dependency cannot block it forever.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(300);

/// How often dependencies are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of containers started at once. Concurrency helps because a start mostly waits for the disk
/// and the store.
const MAX_CONCURRENT_STARTS: usize = 4;

/// Starts containers at engine startup, oldest first. One that must wait for its dependencies or for the
/// cluster's permission does not hold up the rest.
pub(crate) async fn start_all(handle: Handle, ids: Vec<String>, actions: Actions) {
    let gate = actions.shared.gate.clone();
    let gate = gate.as_deref();
    let all = handle.list().await.unwrap_or_default();
    let dependencies: BTreeMap<&str, Dependencies> = all
        .iter()
        .map(|container| {
            (
                container.id.as_str(),
                Dependencies::for_container(container, all.iter().map(|other| &**other)),
            )
        })
        .collect_map();
    let due: BTreeSet<String> = ids.iter().cloned().collect();
    let with_data = all
        .iter()
        .filter(|one| due.contains(&one.id) && actions.checks_data_of(one));
    let with_data: BTreeSet<&String> = with_data.map(|container| &container.id).collect();
    // A start that waits must not keep a stopped engine alive.
    drop(actions);
    let peer = gate.map(|gate| gate.wait_for_peer().shared());
    let verdict = |id: &String| {
        let wait = peer.clone().filter(|_| with_data.contains(id));
        gate?.defer_start(id).or_else(|| Some(Box::pin(wait?.map(|()| true))))
    };
    let (unblocked, waiting): (Vec<_>, Vec<_>) = ids.iter().map(|id| (id, verdict(id))).partition(|(id, verdict)| {
        verdict.is_none() && dependencies.get(id.as_str()).is_none_or(Dependencies::is_empty)
    });
    let unblocked = async {
        let dependents = all.iter().filter(|container| depends_on_other_containers(container));
        let dependents: BTreeSet<&String> = dependents.map(|container| &container.id).collect();
        let unblocked: Vec<&String> = unblocked.into_iter().map(|(id, _)| id).collect();
        // Start containers in concurrent batches. One with links or shared namespaces begins a new batch, so
        // that the older containers it depends on start first.
        for batch in unblocked.chunk_by(|_, next| !dependents.contains(next)) {
            let starts = stream::iter(batch)
                .for_each_concurrent(MAX_CONCURRENT_STARTS, |id| autostart_container(&handle, id, gate));
            starts.await;
        }
    };
    let waiting = waiting.into_iter().map(|(id, verdict)| {
        let (handle, due, dependencies) = (&handle, &due, dependencies.get(id.as_str()));
        async move {
            if let Some(verdict) = verdict
                && !verdict.await
            {
                return gate.into_iter().for_each(|gate| gate.on_start_decided(id));
            }
            if let Some(dependencies) = dependencies {
                let met =
                    tokio::time::timeout(DEPENDENCY_TIMEOUT, wait_for_dependencies(handle, dependencies, due)).await;
                if met.is_err() {
                    tracing::warn!(container = id, "dependencies are not ready; starting anyway");
                }
            }
            autostart_container(handle, id, gate).await;
        }
    });
    tokio::join!(unblocked, join_all(waiting));
}

async fn autostart_container(handle: &Handle, id: &str, gate: Option<&dyn ClusterStartControl>) {
    match handle
        .apply_lifecycle_operation(id, LifecycleOperation::StartByPolicy)
        .await
    {
        Ok(_) => {}
        // The start is still due when the engine returns.
        Err(Failure::Stopping) => return,
        Err(error) => tracing::warn!(container = id, %error, "container was not started with the engine"),
    }
    if let Some(gate) = gate {
        gate.on_start_decided(id);
    }
}

/// Waits until a container's Compose dependencies are met or the engine stops.
async fn wait_for_dependencies(handle: &Handle, dependencies: &Dependencies, due: &BTreeSet<String>) {
    while let Ok(all) = handle.list().await {
        let all = all
            .iter()
            .map(|container| (container.id.as_str(), &**container))
            .collect_map();
        if dependencies.are_met(&all, due) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
