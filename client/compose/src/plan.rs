//! Plans: individual Engine API calls and the dependencies between them.

mod container;
mod engine_state;
mod existing;
mod one_off;
mod up;

use std::fmt;

use berth_wire::docker::{CreateRequest, NetworkCreate, VolumeCreate};

pub use engine_state::{ExistingResources, has_unknown_state, replica_number, service_name_of};
pub use existing::{ContainerAction, DownOptions, ImageRemoval};
pub use one_off::OneOffOptions;
pub use up::{RecreatePolicy, UpOptions};

use crate::mounts::FileUpload;

/// The steps to execute, topologically sorted so that they can also run sequentially.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The steps, in dependency order.
    pub steps: Vec<Step>,
    /// Warnings found while planning.
    pub warnings: Vec<String>,
}

/// One Engine API call in a plan.
#[derive(Debug, Clone)]
pub struct Step {
    /// The resource that this step affects, as shown in progress output, such as `Container shop-web-1`.
    pub subject: String,
    /// The API call to make.
    pub call: EngineCall,
    /// Indexes of the steps that must complete first.
    pub after: Vec<usize>,
    /// If set, a failure is reported but does not abort the plan.
    pub optional: bool,
}

/// An Engine API call, or a wait for a container state.
#[derive(Debug, Clone)]
pub enum EngineCall {
    /// Creates a network.
    CreateNetwork(Box<NetworkCreate>),
    /// Creates a volume.
    CreateVolume(Box<VolumeCreate>),
    /// Creates a container.
    CreateContainer {
        /// The container name.
        name: String,
        /// The container's configuration.
        request: Box<CreateRequest>,
    },
    /// Copies a file into a container before it starts.
    Upload {
        /// The container name.
        container: String,
        /// The file to copy.
        file: Box<FileUpload>,
    },
    /// Starts a container.
    Start(String),
    /// Stops a container.
    Stop(String),
    /// Restarts a container.
    Restart(String),
    /// Kills a container.
    Kill(String),
    /// Renames a container.
    Rename {
        /// The current name or ID.
        from: String,
        /// The new name.
        to: String,
    },
    /// Removes a stopped container.
    Remove {
        /// The container's name or ID.
        container: String,
        /// Also remove its anonymous volumes.
        volumes: bool,
    },
    /// Waits until a container is healthy. Fails if it has no health check.
    AwaitHealthy(String),
    /// Waits until a container is running, and healthy if it has a health check.
    AwaitRunning(String),
    /// Waits until a container exits, and fails on a non-zero exit code.
    AwaitCompleted(String),
    /// Removes a network.
    RemoveNetwork(String),
    /// Removes a volume.
    RemoveVolume(String),
    /// Removes or untags an image.
    RemoveImage(String),
}

impl EngineCall {
    /// The status labels shown while the call runs and after it completes.
    #[must_use]
    pub fn status_labels(&self) -> (&'static str, &'static str) {
        match self {
            Self::CreateNetwork(_) | Self::CreateVolume(_) | Self::CreateContainer { .. } => ("Creating", "Created"),
            Self::Upload { .. } => ("Copying", "Created"),
            Self::Start(_) => ("Starting", "Started"),
            Self::Stop(_) => ("Stopping", "Stopped"),
            Self::Restart(_) => ("Restarting", "Restarted"),
            Self::Kill(_) => ("Killing", "Killed"),
            Self::Rename { .. } => ("Recreating", "Recreated"),
            Self::Remove { .. } | Self::RemoveNetwork(_) | Self::RemoveVolume(_) | Self::RemoveImage(_) => {
                ("Removing", "Removed")
            }
            Self::AwaitHealthy(_) | Self::AwaitRunning(_) => ("Waiting", "Healthy"),
            Self::AwaitCompleted(_) => ("Waiting", "Exited"),
        }
    }
}

impl Plan {
    /// Adds a step and returns its index.
    pub(crate) fn add(&mut self, subject: impl Into<String>, call: EngineCall, after: Vec<usize>) -> usize {
        self.steps.push(Step {
            subject: subject.into(),
            call,
            after,
            optional: false,
        });
        self.steps.len() - 1
    }
}

/// Prints one line per step, with the indexes of its dependencies.
impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, step) in self.steps.iter().enumerate() {
            writeln!(
                out,
                "{at} {} {} {:?}",
                step.call.status_labels().0,
                step.subject,
                step.after
            )?;
        }
        Ok(())
    }
}
