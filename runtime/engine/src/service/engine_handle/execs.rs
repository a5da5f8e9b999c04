//! What is asked about further processes in containers.

use std::time::Duration;

use berth_exec::AttachStreams;
use berth_wire::docker::{ExecConfig, ExecStart};

use super::EngineHandle;
use crate::host::attached::Attached;
use crate::model::error::Failure;
use crate::model::execs::ExecHandle;
use crate::model::inputs::PendingExec;

/// How long a new size waits for a process that is being started.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The execs of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Execs<'a>(pub(super) &'a EngineHandle);

/// An exec that is to be launched now: it can be done once.
#[derive(Debug)]
pub struct ClaimedExec {
    engine: EngineHandle,
    pending: PendingExec,
}

impl Execs<'_> {
    /// Makes one in a running container; returns its id.
    ///
    /// # Errors
    /// When the container does not run, or what is asked for cannot be.
    pub async fn create(self, container: &str, config: ExecConfig) -> Result<String, Failure> {
        self.0.handle.create_exec(container, config).await
    }

    /// One by its id.
    ///
    /// # Errors
    /// When there is none.
    pub async fn find(self, id: &str) -> Result<ExecHandle, Failure> {
        self.0.handle.find_exec(id).await
    }

    /// Takes the one chance to launch it.
    ///
    /// # Errors
    /// When it was taken before, or the container does not run.
    pub async fn claim(self, id: &str, start: ExecStart) -> Result<ClaimedExec, Failure> {
        Ok(ClaimedExec {
            pending: self.0.handle.begin_exec(id, start).await?,
            engine: self.0.clone(),
        })
    }

    /// Sets the size of its terminal.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn resize(self, id: &str, rows: u16, columns: u16) -> Result<(), Failure> {
        let mut found = self.find(id).await?;
        // The client tells the size as soon as it has its answer, which may be before the process is there.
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
    /// What was asked for, and what becomes of it.
    #[must_use]
    pub fn handle(&self) -> &ExecHandle {
        &self.pending.handle
    }

    /// The ends of its input and output. Whether output comes in frames is what the start says, also where the creation
    /// said otherwise.
    ///
    /// # Errors
    /// When the keeper refuses; the exec has ended then.
    pub async fn attach(&self, raw: bool) -> Result<Attached, Failure> {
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
            self.engine.actions.exec_failed(&exec.id).await;
        }
        attached
    }

    /// Starts its process.
    ///
    /// # Errors
    /// When that does not start.
    pub async fn launch(self) -> Result<(), Failure> {
        let PendingExec { container, spec, .. } = self.pending;
        self.engine.actions.launch_exec(&container, spec).await
    }
}
