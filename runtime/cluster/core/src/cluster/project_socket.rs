//! Decides which containers get a project socket in place of the engine's, and serves its connections.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_wire::ids::{ContainerId, TaskId};
use berth_wire::labels::{ALIAS_LABEL, COMPOSE_PROJECT_LABEL, ONE_OFF_LABEL};
use tokio::net::UnixStream;

use super::Cluster;
use crate::local_engine::EngineFuture;
use crate::router::project::Caller;

/// The container label that overrides what a mounted engine socket shows: `host` or `project`.
const SOCKET_LABEL: &str = "berth.socket";
/// A global service that publishes one of these is a proxy. Any other one is taken for an agent of its host.
const PROXY_PORTS: [u16; 2] = [80, 443];

/// A global task has its host's ID in its name, so this needs no store.
fn is_global(labels: &BTreeMap<String, String>) -> bool {
    let [name, host] = ["task.name", "node.id"].map(|name| labels.get(&format!("com.docker.swarm.{name}")));
    name.zip(host)
        .is_some_and(|(name, host)| name.split('.').nth(1) == Some(host.as_str()))
}

fn publishes_proxy_port(state: &State, id: &TaskId) -> Option<bool> {
    let task = state.services.tasks.get(id)?;
    let ingress = &state.services.all.get(&task.service)?.current.settings.ingress;
    let mut ports = ingress
        .iter()
        .chain(&state.services.revision(&task.revision)?.spec.host_ports);
    Some(ports.any(|port| PROXY_PORTS.contains(&port.published)))
}

impl Cluster {
    /// The project that a local container sees on all hosts if it mounts the engine's socket.
    pub async fn visible_project(&self, id: &str, labels: &BTreeMap<String, String>) -> Option<String> {
        let joined = self
            .joined()
            .filter(|_| self.is_task(id) || self.is_cluster_scheduled(id))?;
        let project = labels.get(COMPOSE_PROJECT_LABEL)?;
        let sees_project = match labels.get(SOCKET_LABEL) {
            Some(scope) => scope == "project",
            None if is_global(labels) => {
                joined.store.wait_for_initial_sync().await;
                publishes_proxy_port(&joined.store.snapshot(), &TaskId::new(id)) == Some(true)
            }
            // An image that Compose has built passes its project on to every container.
            None => [ONE_OFF_LABEL, ALIAS_LABEL]
                .iter()
                .any(|name| labels.contains_key(*name)),
        };
        sees_project.then(|| project.clone())
    }

    /// Serves a connection to a container's project socket. Outside a cluster, the engine serves it.
    pub fn serve_project(
        self: Arc<Self>,
        container: String,
        project: String,
        client: UnixStream,
    ) -> EngineFuture<'static, ()> {
        let container = ContainerId::new(&container);
        // Boxed because an `async fn` is compiled in the crate that awaits it, and this one has the whole router.
        Box::pin(async move { self.serve_caller(Caller { container, project }, client).await })
    }

    async fn serve_caller(&self, caller: Caller, mut client: UnixStream) -> io::Result<()> {
        let Some(joined) = self.joined() else {
            let mut engine = UnixStream::connect(&self.settings.engine).await?;
            return tokio::io::copy_bidirectional(&mut client, &mut engine).await.map(drop);
        };
        tokio::select! {
            served = Box::pin(joined.router.serve_connection(client, Some(&caller))) => served,
            // This returns when the host leaves the cluster.
            _ = joined.store.wait_for_cached_state(Duration::MAX, |_| None::<()>) => Ok(()),
        }
    }
}
