//! Detects containers that do not exit after `SIGKILL`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use berth_plan::{MountSource, UserMount};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Actions, send_to_event_loop};
use crate::host::stuck::{self, StuckProcess};
use crate::model::container::{Container, RunState};
use crate::model::inputs::Input;

/// How long a killed process may be blocked on storage before it counts as stuck.
const BLOCKED_IO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a killed process may take to exit if it is not in uninterruptible sleep. Generous, because
/// freeing a lot of memory is slow.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between checks for a stuck process in a killed container. Also the timeout of each check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Actions {
    /// Notifies the event loop (`Stuck`) if a killed container does not exit.
    pub(crate) fn watch_for_kill_timeout(&self, container: &Arc<Container>, mut run: watch::Receiver<RunState>) {
        let (actions, container) = (self.clone(), Arc::clone(container));
        let exits = run.borrow().exits;
        self.shared.runtime.spawn(boxed(async move {
            let reason = tokio::select! {
                _exited = run.wait_for(|run| run.exits != exits) => return,
                reason = actions.stuck_reason(&container) => reason,
            };
            let id = container.id.clone();
            send_to_event_loop(&actions.shared.inputs, Input::Stuck { id, exits, reason }).await;
        }));
    }

    /// Waits for the timeout, then returns why the container has not exited.
    async fn stuck_reason(&self, container: &Container) -> String {
        let started = Instant::now();
        sleep(BLOCKED_IO_TIMEOUT).await;
        loop {
            if let Some(process) = self.stuck_process(container).await {
                return describe_stuck_process(&process, &container.spec.mounts);
            }
            if started.elapsed() >= EXIT_TIMEOUT {
                return format!("timed out after {} seconds", EXIT_TIMEOUT.as_secs());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds a container process in uninterruptible sleep. The scan has a timeout, because reading `/proc`
    /// can hang too.
    async fn stuck_process(&self, container: &Container) -> Option<StuckProcess> {
        let (shared, group) = (Arc::clone(&self.shared), self.cgroup_path(container));
        let scan = self
            .run_blocking(move || stuck::find_stuck_process(&shared.launcher.processes(&group).unwrap_or_default()));
        timeout(POLL_INTERVAL, scan).await.ok()?.ok()?
    }
}

fn describe_stuck_process(process: &StuckProcess, mounts: &[UserMount]) -> String {
    let StuckProcess { pid, name, file } = process;
    let Some(file) = file else {
        return format!("process {pid} ({name}) waits for storage that is not responding");
    };
    let mount = describe_mount(file, mounts);
    let file = file.display();
    format!("process {pid} ({name}) waits for {file}{mount}; it will exit when that storage responds")
}

/// Names the volume or bind mount that contains a file.
fn describe_mount(file: &Path, mounts: &[UserMount]) -> String {
    let containing = mounts.iter().filter(|mount| file.starts_with(&mount.target));
    match containing
        .max_by_key(|mount| mount.target.as_os_str().len())
        .map(|mount| &mount.source)
    {
        Some(MountSource::Volume(volume)) => format!(" in volume {}", volume.name),
        Some(MountSource::Host { path, .. }) => format!(" in {} of the host", path.display()),
        Some(MountSource::Image(_) | MountSource::Tmpfs { .. }) | None => String::new(),
    }
}
