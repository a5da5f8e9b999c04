//! Starts exec processes.

use std::sync::Arc;

use berth_exec::RootfsMount;
use berth_plan::{ExecPlanInputs, ExecSpec};

use super::interpreter::explain_exec_failure;
use super::launch::{failure_from_host_error, failure_from_plan_error};
use super::{Actions, send_to_event_loop};
use crate::model::container::Container;
use crate::model::error::{Failure, LaunchFailure, LaunchFailureKind};
use crate::model::inputs::Input;

impl Actions {
    /// Starts an exec process and also reports the result to the event loop.
    pub(crate) async fn launch_exec(&self, container: &Arc<Container>, spec: ExecSpec) -> Result<(), Failure> {
        let (actions, container) = (self.clone(), Arc::clone(container));
        let id = spec.id.clone();
        let (container_id, pid) = (container.id.clone(), container.run.pid);
        let launched = self
            .run_blocking(move || actions.launch_exec_blocking(&container, &spec))
            .await?;
        let result = match &launched {
            Ok(pid) => Ok(*pid),
            Err(failure) => Err(exec_exit_code(failure.kind)),
        };
        send_to_event_loop(&self.shared.inputs, Input::ExecLaunched { id, result }).await;
        launched.map(drop).map_err(|failure| {
            // The exec may have failed because the container just exited and the engine has not noticed yet.
            // Report that as "not running".
            if failure.kind == LaunchFailureKind::Host && has_exited(pid) {
                Failure::ContainerNotRunning { id: container_id }
            } else {
                Failure::Launch(failure)
            }
        })
    }

    fn launch_exec_blocking(&self, container: &Container, spec: &ExecSpec) -> Result<i64, LaunchFailure> {
        let shared = &self.shared;
        let _guard = self.exclude_freezes(container);
        // PID reuse is harmless here: if the container has exited, the keeper rejects the exec.
        let root = RootfsMount::from_pid(u32::try_from(container.run.pid).unwrap_or_default())
            .map_err(failure_from_host_error)?;
        let accounts = root.account_files().map_err(failure_from_host_error)?;
        let placement = ExecPlanInputs {
            passwd: accounts.passwd,
            group: accounts.group,
            cgroup_parent: shared.cgroup_parent.clone(),
        };
        let plan = berth_plan::plan_exec(&container.spec, &shared.current_host_info(), spec, &placement);
        let plan = plan.map_err(failure_from_plan_error)?;
        let directory = spec.working_dir.as_ref().unwrap_or(&container.spec.working_dir);
        let started = shared.launcher.exec(&plan);
        let started = started.map_err(|error| explain_exec_failure(error, &plan, directory, &root))?;
        Ok(i64::from(started.pid))
    }

    /// Reports to the event loop that a pending exec cannot be launched.
    pub(crate) async fn report_exec_failure(&self, id: &str) {
        let result = Err(exec_exit_code(LaunchFailureKind::Host));
        let id = id.to_owned();
        send_to_event_loop(&self.shared.inputs, Input::ExecLaunched { id, result }).await;
    }
}

/// Whether a process is gone or a zombie.
fn has_exited(pid: i64) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(')').map_or("", |(_, rest)| rest.trim_start());
    state.is_empty() || state.starts_with(['Z', 'X'])
}

/// Docker's exit code for an exec that failed to start: 126 or 127.
fn exec_exit_code(kind: LaunchFailureKind) -> i64 {
    match kind {
        LaunchFailureKind::CommandNotFound => 127,
        LaunchFailureKind::CommandNotExecutable
        | LaunchFailureKind::BadRequest
        | LaunchFailureKind::Conflict
        | LaunchFailureKind::Host => 126,
    }
}
