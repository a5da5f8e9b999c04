//! Freezing and thawing containers.

use std::path::PathBuf;
use std::sync::Arc;

use super::Actions;
use crate::model::container::Container;
use crate::model::inputs::Input;
use crate::model::lifecycle::Ticket;

impl Actions {
    /// Freezes the container's cgroup, then notifies the event loop (`Froze`).
    pub(crate) fn freeze(&self, container: &Arc<Container>, ticket: Ticket) {
        let (id, group) = (container.id.clone(), self.cgroup_path(container));
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            actions.shared.freezes.interrupt(&id);
            let _guard = actions.exclude_freezes(&container);
            let frozen = actions.shared.launcher.freeze(&group);
            let done = frozen.inspect_err(|error| {
                tracing::warn!(container = id, %error, "the container was not paused");
            });
            Input::Froze {
                done: done.is_ok(),
                id,
                ticket,
            }
        });
    }

    /// Thaws the container's cgroup, then notifies the event loop (`Thawed`).
    pub(crate) fn thaw(&self, container: &Arc<Container>, ticket: Option<Ticket>) {
        let (id, group) = (container.id.clone(), self.cgroup_path(container));
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            actions.shared.freezes.interrupt(&id);
            let _guard = actions.exclude_freezes(&container);
            let thawed = actions.shared.launcher.thaw(&group);
            let done = thawed.inspect_err(|error| {
                tracing::warn!(container = id, %error, "the container was not unpaused");
            });
            Input::Thawed {
                done: done.is_ok(),
                id,
                ticket,
            }
        });
    }

    /// Whether a running container is frozen. May block.
    pub(crate) fn is_frozen(&self, container: &Container) -> bool {
        self.shared.launcher.is_frozen(&self.cgroup_path(container))
    }

    /// The container's cgroup path, relative to the cgroup mounts.
    pub(crate) fn cgroup_path(&self, container: &Container) -> PathBuf {
        berth_plan::container_cgroup_path(&container.spec, &self.shared.cgroup_parent)
    }
}
