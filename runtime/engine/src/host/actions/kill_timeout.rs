//! Waiting for the end of what was killed.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_plan::{MountSource, UserMount};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Actions, report};
use crate::host::stuck::{self, StuckProcess};
use crate::model::container::{Container, RunState};
use crate::model::inputs::Input;

/// How long a killed process may wait for its storage before it counts as stuck.
const BLOCKED_IO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one may take to end that does not wait: it may have much memory to give back.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Between two looks, and the longest that one takes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Actions {
    /// Reports `Stuck` if a container that has been killed does not end.
    pub(crate) fn watch_killed(&self, container: &Arc<Container>, mut run: watch::Receiver<RunState>) {
        let (actions, container) = (self.clone(), Arc::clone(container));
        let exits = run.borrow().exits;
        self.shared.runtime.spawn(async move {
            let reason = tokio::select! {
                _exited = run.wait_for(|run| run.exits != exits) => return,
                reason = actions.stuck_reason(&container) => reason,
            };
            let id = container.id.clone();
            report(&actions.shared.inputs, Input::Stuck { id, exits, reason }).await;
        });
    }

    /// What keeps a container from ending; found out when it has had its time.
    async fn stuck_reason(&self, container: &Container) -> String {
        let started = Instant::now();
        sleep(BLOCKED_IO_TIMEOUT).await;
        loop {
            if let Some(process) = self.stuck_process(container).await {
                return describe(&process, &container.spec.mounts);
            }
            if started.elapsed() >= EXIT_TIMEOUT {
                return format!("it has had {} seconds for that", EXIT_TIMEOUT.as_secs());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The look itself may get stuck, too.
    async fn stuck_process(&self, container: &Container) -> Option<StuckProcess> {
        let (shared, group) = (Arc::clone(&self.shared), self.cgroup(container));
        let scan = self.blocking(move || stuck::find(&shared.launcher.processes(&group).unwrap_or_default()));
        timeout(POLL_INTERVAL, scan).await.ok()?.ok()?
    }
}

fn describe(process: &StuckProcess, mounts: &[UserMount]) -> String {
    let StuckProcess { pid, name, file } = process;
    let Some(file) = file else {
        return format!("process {pid} ({name}) waits for storage that does not answer");
    };
    let mount = describe_mount(file, mounts);
    let file = file.display();
    format!("process {pid} ({name}) waits for {file}{mount}; it ends when that storage answers")
}

/// What is mounted where the file is, by the name that the user gave it.
fn describe_mount(file: &Path, mounts: &[UserMount]) -> String {
    let containing = mounts.iter().filter(|mount| file.starts_with(&mount.target));
    match containing
        .max_by_key(|mount| mount.target.as_os_str().len())
        .map(|mount| &mount.source)
    {
        Some(MountSource::Volume(volume)) => format!(" in volume {}", volume.name),
        Some(MountSource::Host { path, .. }) => format!(" in {} of the host", path.display()),
        Some(MountSource::Tmpfs { .. }) | None => String::new(),
    }
}
