//! Undoing what the host holds of ended containers, and taking over what runs.

use std::sync::Arc;

use berth_exec::{ExecError, Launcher};
use berth_plan::Plan;

use super::Actions;
use crate::model::container::{Address, Container, NetworkState, Status};
use crate::model::inputs::Input;

const SIGKILL: i32 = 9;

impl Actions {
    /// Undoes what the host holds of an ended run: `Cleaned` comes back. Its network takes a little longer, and nobody
    /// has to wait for that: `Disconnected` comes when its address may be given away.
    pub(crate) fn clean(&self, container: &Arc<Container>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            // Its sockets keep its network there.
            actions.shared.resolvers.stop(&container.id);
            actions.shared.service_links.stop(&container.id);
            actions.shared.relays.stop(&container.id);
            actions.undo(&container, Launcher::release);
            let shared = &actions.shared;
            shared.roots.schedule_close(&container.id, &shared.runtime);
            let attached = container.run.place.iter().flat_map(NetworkState::addresses);
            let addresses: Vec<Address> = attached.cloned().collect();
            if !addresses.is_empty() {
                actions.disconnect(&container, addresses);
            }
            Input::Cleaned {
                id: container.id.clone(),
            }
        });
    }

    fn disconnect(&self, container: &Arc<Container>, addresses: Vec<Address>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let disconnected = container
                .run
                .plan
                .as_ref()
                .map(|plan| actions.shared.launcher.disconnect(plan));
            if let Some(Err(error)) = disconnected {
                tracing::error!(container = container.id, %error, "the host still holds the network of an ended container");
            }
            Input::Disconnected { addresses }
        });
    }

    /// Also called for containers whose end nobody saw.
    pub(crate) fn clean_blocking(&self, container: &Container) {
        self.undo(container, Launcher::cleanup);
    }

    fn undo(&self, container: &Container, undo: fn(&Launcher, &Plan) -> Result<(), ExecError>) {
        let id = &container.id;
        if let Some(plan) = &container.run.plan
            && let Err(error) = undo(&self.shared.launcher, plan)
        {
            tracing::error!(container = id, %error, "the host still holds parts of an ended container");
        }
        if let Err(error) = self.shared.launcher.forget(id) {
            tracing::warn!(container = id, %error, "the keeper did not forget an ended container");
        }
        self.shared.volumes.release(id);
    }

    /// Takes the files of a container out of sight; `Hidden` comes back. Whoever looks at them now is waited for, and whoever
    /// wants to waits for that news.
    pub(crate) fn hide(&self, container: &Arc<Container>) {
        let (actions, id) = (self.clone(), container.id.clone());
        let has_run = container.run.started_at != 0;
        self.shared.runtime.spawn_blocking(move || {
            let shared = &actions.shared;
            let rootfs_lock = shared.runtime.block_on(shared.views.lock_exclusive(&id));
            let done = actions.hide_blocking(&id, has_run);
            actions.report_blocking(Input::Hidden { id, done });
            drop(rootfs_lock);
        });
    }

    fn hide_blocking(&self, id: &str, has_run: bool) -> bool {
        if let Err(error) = self.shared.launcher.disconnect_clients(id, has_run) {
            tracing::debug!(container = id, %error, "the keeper did not know the container");
        }
        let hidden = self.shared.directories.hide(id);
        if let Err(error) = &hidden {
            tracing::error!(container = id, %error, "the files of a container could not be removed");
        }
        hidden.is_ok()
    }

    /// Erases files that are out of sight. As long as a record tells of their container a sign of its removal is left.
    pub(crate) fn erase(&self, id: &str, recorded: bool) {
        let (shared, id) = (Arc::clone(&self.shared), id.to_owned());
        self.shared.runtime.spawn_blocking(move || {
            if let Err(error) = shared.directories.erase(&id, recorded) {
                tracing::error!(container = id, %error, "the files of a removed container stay until the next start of the engine");
            }
        });
    }

    /// Takes the ports and network elements of a running container again.
    pub(crate) fn readopt(&self, id: &str, plan: &Plan) {
        if let Err(error) = self.shared.launcher.restore_ports(plan) {
            tracing::error!(container = id, %error, "a running container was not taken over completely");
        }
    }

    /// Ends a container that nobody knows.
    pub(crate) fn kill_stray(&self, id: &str, runs: bool) {
        let killed = if runs {
            self.shared.launcher.signal(id, SIGKILL)
        } else {
            Ok(())
        };
        if let Err(error) = killed.and_then(|()| self.shared.launcher.forget(id)) {
            tracing::error!(container = id, %error, "a stray container could not be ended");
        }
    }

    /// Lets go of the host; tears down what was made of it when asked to, and ends these containers if they run.
    pub(crate) fn shutdown(&self, teardown: bool, containers: &[Arc<Container>]) -> Result<(), ExecError> {
        if teardown {
            for container in containers {
                self.shared.launcher.thaw_if_frozen(&self.cgroup(container));
            }
        }
        let running = containers
            .iter()
            .filter(|container| !teardown && container.run.status == Status::Running);
        running.for_each(|container| self.switch_nameservers(container, false));
        self.stop_bridge_resolver();
        self.shared.launcher.shutdown(!teardown)?;
        if teardown {
            self.shared.launcher.teardown()
        } else {
            Ok(())
        }
    }
}
