//! Exec operations.

use std::time::Duration;

use berth_exec::AttachStreams;
use berth_wire::docker::{ExecConfig, ExecStart};

use super::EngineHandle;
use crate::host::attached::AttachedStdio;
use crate::model::error::Failure;
use crate::model::execs::ExecHandle;
use crate::model::inputs::PendingExec;

/// How long a resize waits for the exec's process to start.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The execs of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Execs<'a>(pub(super) &'a EngineHandle);

/// The exclusive right to launch an exec instance, which can be started only once.
#[derive(Debug)]
pub struct ClaimedExec {
    engine: EngineHandle,
    pending: PendingExec,
}

impl Execs<'_> {
    /// Creates an exec in a running container and returns its ID.
    ///
    /// # Errors
    /// If the container is not running or the request is invalid.
    pub async fn create(self, container: &str, config: ExecConfig) -> Result<String, Failure> {
        self.0.handle.create_exec(container, config).await
    }

    /// Finds an exec by ID.
    ///
    /// # Errors
    /// If there is no such exec.
    pub async fn find(self, id: &str) -> Result<ExecHandle, Failure> {
        self.0.handle.find_exec(id).await
    }

    /// Marks an exec as started, so that only this caller can launch it.
    ///
    /// # Errors
    /// If it was already started or the container is not running.
    pub async fn claim(self, id: &str, start: ExecStart) -> Result<ClaimedExec, Failure> {
        Ok(ClaimedExec {
            pending: self.0.handle.begin_exec(id, start).await?,
            engine: self.0.clone(),
        })
    }

    /// Resizes an exec's TTY.
    ///
    /// # Errors
    /// If the exec is not running.
    pub async fn resize(self, id: &str, rows: u16, columns: u16) -> Result<(), Failure> {
        let mut found = self.find(id).await?;
        // Wait for the exec process to launch: clients resize as soon as they get the start response, which
        // may be before it exists.
        let settled = found
            .state
            .wait_for(|state| !state.was_started || state.pid != 0 || !state.running);
        drop(tokio::time::timeout(LAUNCH_TIMEOUT, settled).await);
        if !found.state.borrow().running {
            return Err(Failure::ExecNotRunning(id.to_owned()));
        }
        self.0.actions.resize(id, rows, columns).await
    }
}

impl ClaimedExec {
    /// The exec's configuration and live state.
    #[must_use]
    pub fn handle(&self) -> &ExecHandle {
        &self.pending.handle
    }

    /// Attaches to the exec's stdio. `raw` turns off output multiplexing; it comes from the exec start
    /// request and overrides the create request.
    ///
    /// # Errors
    /// If the keeper rejects the attach; the exec is then marked as failed.
    pub async fn attach(&self, raw: bool) -> Result<AttachedStdio, Failure> {
        let exec = &self.pending.handle.exec;
        let config = &exec.config;
        let attach = AttachStreams {
            stdin: config.attach_stdin,
            stdout: config.attach_stdout,
            stderr: config.attach_stderr && !config.tty,
            raw,
        };
        let attached = self.engine.actions.attach(&exec.id, attach).await;
        if attached.is_err() {
            self.engine.actions.report_exec_failure(&exec.id).await;
        }
        attached
    }

    /// Starts the exec's process.
    ///
    /// # Errors
    /// If the launch fails.
    pub async fn launch(self) -> Result<(), Failure> {
        let PendingExec { container, spec, .. } = self.pending;
        self.engine.actions.launch_exec(&container, spec).await
    }
}
