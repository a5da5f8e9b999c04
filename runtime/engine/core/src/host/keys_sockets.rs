//! Hands each running container's keys socket to the server, and keeps that informed about the container.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_access::{CallingContainer, KeysSocketServer, MaintenanceRequest, OwnPorts, SelfRegistrations};
use berth_futures::boxed;
use berth_plan::Network;
use berth_wire::access::{KEYS_ADDRESS, KeyScope};
use berth_wire::keys_labels::KEYS_LABEL;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::actions::send_to_event_loop;
use crate::model::build::BUILD_CONTAINER_LABEL;
use crate::model::container::{Address, Container, NetworkState};
use crate::model::inputs::{Command, Input};

/// The keys sockets of all running containers.
#[derive(Debug)]
pub(crate) struct KeysSockets {
    runtime: Runtime,
    inputs: mpsc::WeakSender<Input>,
    server: Option<Arc<dyn KeysSocketServer>>,
    running: Mutex<BTreeMap<String, ServedSocket>>,
}

#[derive(Debug)]
struct ServedSocket {
    caller: watch::Sender<Arc<CallingContainer>>,
    ports: watch::Receiver<OwnPorts>,
    task: AbortHandle,
}

impl KeysSockets {
    pub(crate) fn new(
        runtime: Runtime,
        inputs: mpsc::WeakSender<Input>,
        server: Option<Arc<dyn KeysSocketServer>>,
    ) -> Self {
        Self {
            runtime,
            inputs,
            server,
            running: Mutex::default(),
        }
    }

    fn lock_running(&self) -> MutexGuard<'_, BTreeMap<String, ServedSocket>> {
        // Poisoning is harmless: entries are only inserted or removed whole.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_server(&self) -> bool {
        self.server.is_some()
    }

    /// What the name of the keys API resolves to in a container; `None` if it gets no such name of its own.
    pub(crate) fn address_for(&self, container: &Container) -> Option<Ipv4Addr> {
        let labels = &container.config.labels;
        let is_off = labels.get(KEYS_LABEL).is_some_and(|value| value == "off");
        if self.server.is_none() || is_off || labels.contains_key(BUILD_CONTAINER_LABEL) {
            return None;
        }
        match container.spec.network {
            Network::Bridge => Some(KEYS_ADDRESS),
            Network::Host => Some(Ipv4Addr::LOCALHOST),
            Network::None | Network::Joined => None,
        }
    }

    /// Serves a container's socket until [`Self::stop`]. `started` is its new process; `None` if it is adopted.
    pub(crate) fn serve(&self, container: &Container, directory: &Path, listener: TcpListener, started: Option<i64>) {
        let Some(server) = &self.server else {
            return;
        };
        let (caller, receiver) = watch::channel(Arc::new(describe(container)));
        let _entered = self.runtime.enter();
        let (maintenance, requests) = mpsc::channel(1);
        let registrations = SelfRegistrations {
            ports: watch::Sender::default(),
            maintenance,
            directory: directory.to_owned(),
            is_adopted: started.is_none(),
            pid: started.unwrap_or(container.run.pid),
        };
        let ports = registrations.ports.subscribe();
        let serving = server.serve(receiver, listener, registrations);
        let reporting = report_changes(container.id.clone(), ports.clone(), self.inputs.clone());
        let maintaining = pass_on_maintenance(container.id.clone(), requests, self.inputs.clone());
        // Locked first, so that the event loop finds the ports on the first report.
        let mut running = self.lock_running();
        let task = self
            .runtime
            .spawn(boxed(async { tokio::join!(serving, reporting, maintaining) }))
            .abort_handle();
        if let Some(previous) = running.insert(container.id.clone(), ServedSocket { caller, ports, task }) {
            previous.task.abort();
        }
    }

    /// The ports that a container has registered itself.
    pub(crate) fn self_registered(&self, id: &str) -> OwnPorts {
        let running = self.lock_running();
        running
            .get(id)
            .map(|served| served.ports.borrow().clone())
            .unwrap_or_default()
    }

    /// Leaves new connections to the next engine.
    pub(crate) fn stop_accepting(&self) {
        self.server.iter().for_each(|server| server.stop_accepting());
    }

    /// Notifies the server if the container's name or networks have changed.
    pub(crate) fn update(&self, container: &Container) {
        if let Some(served) = self.lock_running().get(&container.id) {
            let current = describe(container);
            if **served.caller.borrow() != current {
                served.caller.send_replace(Arc::new(current));
            }
        }
    }

    /// Closes a container's socket and its connections, which would keep its network namespace alive.
    pub(crate) fn stop(&self, id: &str) {
        if let Some(served) = self.lock_running().remove(id) {
            served.task.abort();
        }
    }
}

async fn report_changes(id: String, mut ports: watch::Receiver<OwnPorts>, inputs: mpsc::WeakSender<Input>) {
    while ports.changed().await.is_ok() {
        send_to_event_loop(&inputs, Input::SelfRegistered { id: id.clone() }).await;
    }
}

async fn pass_on_maintenance(
    id: String,
    mut requests: mpsc::Receiver<MaintenanceRequest>,
    inputs: mpsc::WeakSender<Input>,
) {
    while let Some((reason, client)) = requests.recv().await {
        let (reference, (reply, result)) = (id.clone(), oneshot::channel());
        send_to_event_loop(
            &inputs,
            Input::Command(Command::Maintain {
                reference,
                reason,
                reply,
            }),
        )
        .await;
        if let Ok(result) = result.await {
            drop(client.send(result.map(drop).map_err(|failure| failure.to_string())));
        }
    }
}

/// The container as lookups know it.
pub(crate) fn describe(container: &Container) -> CallingContainer {
    let (name, identity) = (&container.name, container.keys.as_ref());
    let endpoints = || container.run.place.iter().flat_map(NetworkState::addresses);
    let no_keys = || KeyScope {
        name: name.clone(),
        ..KeyScope::default()
    };
    let labelled_project = || berth_upgrade::engine::labelled_project(name, &container.config.labels);

    CallingContainer {
        id: container.id.clone(),
        scope: identity.map_or_else(no_keys, |identity| identity.scope(name)),
        service_names: identity.map_or_else(Vec::new, |identity| identity.service_names(name)),
        addresses: endpoints().flat_map(Address::ip_addresses).collect(),
        hostname: container.spec.hostname.clone(),
        project: identity.map_or_else(labelled_project, |identity| identity.project.clone()),
        maintenance: container.run.maintenance.clone(),
    }
}
