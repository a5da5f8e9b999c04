//! Converts exec instances to Docker API response objects.

use berth_engine::ExecHandle;
use berth_wire::docker::{ExecInspect, ExecProcess};

/// Builds the exec inspect response.
pub(crate) fn exec_inspect(found: &ExecHandle) -> ExecInspect {
    let (exec, state) = (&found.exec, found.state.borrow());
    let args = exec.config.cmd.clone().unwrap_or_default().0;
    ExecInspect {
        id: exec.id.clone(),
        running: state.running,
        exit_code: state.exit_code,
        process_config: ExecProcess {
            tty: exec.config.tty,
            entrypoint: args.first().cloned().unwrap_or_default(),
            arguments: args.get(1..).unwrap_or_default().to_vec(),
            privileged: exec.config.privileged,
            user: exec.config.user.clone(),
        },
        open_stdin: exec.config.attach_stdin,
        open_stderr: exec.config.attach_stderr,
        open_stdout: exec.config.attach_stdout,
        can_remove: false,
        container_id: exec.container_id.clone(),
        detach_keys: exec.config.detach_keys.clone(),
        pid: state.pid,
    }
}
