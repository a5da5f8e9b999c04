//! Sends commands to the event loop.

mod networks;

use std::sync::Arc;

use berth_plan::HostFeatures;
use berth_wire::docker::{CreateRequest, ExecConfig, ExecStart, HostConfig};
use tokio::sync::{mpsc, oneshot};

use crate::model::container::Container;
use crate::model::error::Failure;
use crate::model::execs::ExecHandle;
use crate::model::inputs::{
    Command, ContainerSnapshot, CreateSpec, CreatedContainer, ExecCommand, Input, LifecycleOperation, PendingExec,
    Reply,
};
use crate::model::lifecycle::Outcome;

/// Capacity of the event loop's input queue. When it is full, senders wait (backpressure).
pub(crate) const INPUT_QUEUE_CAPACITY: usize = 1024;

/// A cloneable handle to the event loop.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    inputs: mpsc::Sender<Input>,
    host_info: Arc<HostFeatures>,
}

impl Handle {
    pub(crate) fn new(inputs: mpsc::Sender<Input>, host_info: Arc<HostFeatures>) -> Self {
        Self { inputs, host_info }
    }

    /// The host's capabilities and resources.
    pub(crate) fn host_info(&self) -> &HostFeatures {
        &self.host_info
    }

    async fn call<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, Failure> {
        let (reply, response) = oneshot::channel();
        self.inputs
            .send(Input::Command(command(reply)))
            .await
            .map_err(|_| Failure::Stopping)?;
        response.await.map_err(|_| Failure::Stopping)?
    }

    pub(crate) async fn create(&self, spec: CreateSpec) -> Result<CreatedContainer, Failure> {
        self.call(|reply| Command::Create {
            spec: Box::new(spec),
            reply,
        })
        .await
    }

    pub(crate) async fn apply_lifecycle_operation(
        &self,
        reference: &str,
        change: LifecycleOperation,
    ) -> Result<Outcome, Failure> {
        self.call(|reply| Command::Change {
            reference: reference.to_owned(),
            change,
            reply,
        })
        .await
    }

    pub(crate) async fn maintain(&self, reference: &str, reason: Option<String>) -> Result<Outcome, Failure> {
        let reference = reference.to_owned();
        self.call(|reply| Command::Maintain {
            reference,
            reason,
            reply,
        })
        .await
    }

    pub(crate) async fn rename(&self, reference: &str, name: &str) -> Result<(), Failure> {
        self.call(|reply| Command::Rename {
            reference: reference.to_owned(),
            name: name.to_owned(),
            reply,
        })
        .await
    }

    pub(crate) async fn find(&self, reference: &str) -> Result<ContainerSnapshot, Failure> {
        self.call(|reply| Command::Find {
            reference: reference.to_owned(),
            reply,
        })
        .await
    }

    pub(crate) async fn create_exec(&self, reference: &str, config: ExecConfig) -> Result<String, Failure> {
        self.call(|reply| {
            Command::Exec(ExecCommand::Create {
                reference: reference.to_owned(),
                config: Box::new(config),
                reply,
            })
        })
        .await
    }

    pub(crate) async fn begin_exec(&self, id: &str, start: ExecStart) -> Result<PendingExec, Failure> {
        self.call(|reply| {
            Command::Exec(ExecCommand::Start {
                id: id.to_owned(),
                start,
                reply,
            })
        })
        .await
    }

    pub(crate) async fn find_exec(&self, id: &str) -> Result<ExecHandle, Failure> {
        self.call(|reply| {
            Command::Exec(ExecCommand::Find {
                id: id.to_owned(),
                reply,
            })
        })
        .await
    }

    pub(crate) async fn update(&self, reference: &str, changes: HostConfig) -> Result<(), Failure> {
        self.call(|reply| Command::Update {
            reference: reference.to_owned(),
            changes: Box::new(changes),
            reply,
        })
        .await
    }

    /// Replaces a container's `HostConfig` before a start. With `sets_networks`, also replaces its networks and links.
    pub(crate) async fn replace_host_config(
        &self,
        reference: &str,
        request: CreateRequest,
        sets_networks: bool,
    ) -> Result<(), Failure> {
        self.call(|reply| Command::Configure {
            reference: reference.to_owned(),
            request: Box::new(request),
            moves: sets_networks,
            reply,
        })
        .await
    }

    pub(crate) async fn list(&self) -> Result<Vec<Arc<Container>>, Failure> {
        self.call(|reply| Command::List { reply }).await
    }

    /// Stops the event loop; later commands fail.
    pub(crate) async fn halt(&self) {
        // Ignore a send error: the event loop may have stopped already.
        drop(self.inputs.send(Input::Halt).await);
    }

    pub(crate) async fn begin_shutdown(&self) -> Result<Vec<String>, Failure> {
        self.call(|reply| Command::Close { reply }).await
    }
}
