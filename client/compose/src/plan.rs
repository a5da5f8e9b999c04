//! Plans: single calls of the Engine API, each with those that must have been done before it.

mod container;
mod engine_state;
mod existing;
mod one_off;
mod up;

use std::fmt;

use berth_wire::docker::{CreateRequest, NetworkCreate, VolumeCreate};

pub use engine_state::{ExistingResources, is_unknown, number_of, service_of};
pub use existing::{ContainerAction, DownOptions, ImageRemoval};
pub use one_off::OneOff;
pub use up::{Recreate, UpOptions};

use crate::mounts::Upload;

/// What is to be done, in an order that works one after the other, too.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The calls.
    pub steps: Vec<Step>,
    /// What was noticed and is no failure.
    pub warnings: Vec<String>,
}

/// One call.
#[derive(Debug, Clone)]
pub struct Step {
    /// What it is about, such as `Container shop-web-1`.
    pub subject: String,
    /// The call.
    pub call: Call,
    /// Steps that must have been done, by their places in the plan.
    pub after: Vec<usize>,
    /// A failure of it is told and ends nothing.
    pub optional: bool,
}

/// A call of the Engine API, or a state that is waited for by some.
#[derive(Debug, Clone)]
pub enum Call {
    /// Makes a network.
    CreateNetwork(Box<NetworkCreate>),
    /// Makes a volume.
    CreateVolume(Box<VolumeCreate>),
    /// Makes a container.
    CreateContainer {
        /// Its name.
        name: String,
        /// Of what.
        request: Box<CreateRequest>,
    },
    /// Puts a file into a container that does not run yet.
    Upload {
        /// Its name.
        container: String,
        /// The file.
        file: Box<Upload>,
    },
    /// Starts a container.
    Start(String),
    /// Stops a container.
    Stop(String),
    /// Stops a container and starts it.
    Restart(String),
    /// Kills a container.
    Kill(String),
    /// Gives a container another name.
    Rename {
        /// Its name.
        from: String,
        /// The other one.
        to: String,
    },
    /// Removes a container that does not run.
    Remove {
        /// Its name or id.
        container: String,
        /// With its volumes that have no name.
        volumes: bool,
    },
    /// Waits until a container is healthy; one without a health check fails.
    AwaitHealthy(String),
    /// Waits until a container runs, and is healthy if it can be.
    AwaitRunning(String),
    /// Waits until a container has ended, which must have been well.
    AwaitCompleted(String),
    /// Removes a network.
    RemoveNetwork(String),
    /// Removes a volume.
    RemoveVolume(String),
    /// Removes an image, or its name.
    RemoveImage(String),
}

impl Call {
    /// Words for what goes on, and for what is done.
    #[must_use]
    pub fn status_labels(&self) -> (&'static str, &'static str) {
        match self {
            Self::CreateNetwork(_) | Self::CreateVolume(_) | Self::CreateContainer { .. } => {
                ("Creating", "Created")
            }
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
    /// Adds a step, and gives its place.
    pub(crate) fn add(&mut self, subject: impl Into<String>, call: Call, after: Vec<usize>) -> usize {
        self.steps.push(Step {
            subject: subject.into(),
            call,
            after,
            optional: false,
        });
        self.steps.len() - 1
    }
}

/// One line for each step, with the places of those before it.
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
