//! Build requests, build errors and the order of Dockerfile stages. No I/O.

mod contexts;
mod requirements;
mod stages;
mod variables;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;

use berth_images::{DockerfileError, IgnoreError, Instruction};
use berth_registry::Credentials;
use berth_wire::build_context::NamedContext;
use berth_wire::docker::HostConfig;
use berth_wire::message::{Fragment, Message};

pub(crate) use contexts::parse_context_index;
pub use requirements::BuildRequirements;
pub(crate) use requirements::secret_id;
pub(crate) use stages::{StageBase, Stages};
pub(crate) use variables::Variables;

/// Label of intermediate build containers. Any that remain after a crash are orphans.
pub(crate) const BUILD_CONTAINER_LABEL: &str = "berth.build.step";

/// The parameters of a build.
#[derive(Debug, Clone, Default)]
pub struct BuildRequest {
    /// Path of the Dockerfile in the build context.
    pub dockerfile: String,
    /// The Dockerfile's contents, if it is not in the context. `.dockerignore` has then already been applied.
    pub text: Option<String>,
    /// Tags for the image.
    pub names: Vec<String>,
    /// Build arguments; one without a value counts as unset.
    pub arguments: BTreeMap<String, Option<String>>,
    /// Labels to add to the image.
    pub labels: BTreeMap<String, String>,
    /// The target stage; the last one if empty.
    pub target: String,
    /// Ignore the build cache.
    pub no_cache: bool,
    /// Pull base images even if they exist locally.
    pub pull: bool,
    /// Resource limits, network and extra hosts for `RUN` steps.
    pub host_config: HostConfig,
    /// Credentials by registry name.
    pub credentials: BTreeMap<String, Credentials>,
    /// Secrets for `RUN --mount=type=secret`, by ID.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Named build contexts: directories or images.
    pub contexts: BTreeMap<String, NamedContext>,
    /// Source of images from other cluster hosts, tried first for the images that the build references.
    pub image_source: Option<Arc<dyn ImageSource>>,
    /// Set if a deployer has asked for the build.
    pub deployer: Option<BuildDeployer>,
}

/// Whom a deployer's build is for. It uses only that project's images and caches.
#[derive(Debug, Clone)]
pub struct BuildDeployer {
    /// The project of the image's names.
    pub project: String,
    /// All projects of the grant.
    pub projects: berth_wire::grants::Projects,
}

impl BuildRequest {
    /// The key of a cached step or a cache mount, which is another for each deployer's project.
    pub(crate) fn cache_key(&self, key: &str) -> String {
        match &self.deployer {
            Some(BuildDeployer { project, .. }) => format!("\0{project}\0{key}"),
            None => key.to_owned(),
        }
    }
}

/// Provides images from the other hosts of a cluster.
pub trait ImageSource: Debug + Send + Sync {
    /// Finds the image with this name or ID; `None` if there is no such image.
    fn fetch_image<'a>(&'a self, name: &'a str) -> FetchedImage<'a>;
}

/// An image that an [`ImageSource`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedImage {
    /// This engine has the image now.
    Here {
        /// The image's ID.
        id: String,
    },
    /// The name was pulled, but only for another architecture. The image is copied if it is requested by its ID.
    Foreign {
        /// The image's ID.
        id: String,
    },
}

/// See [`ImageSource::fetch_image`]; an error is a message for the client.
pub type FetchedImage<'a> = Pin<Box<dyn Future<Output = Result<Option<SharedImage>, Message>> + Send + 'a>>;

/// Why a build failed.
#[derive(Debug, thiserror::Error)]
pub enum BuildFailure {
    /// The Dockerfile is not in the build context.
    #[error("Cannot locate specified Dockerfile: {0}")]
    NoDockerfile(String),
    /// The Dockerfile path is a directory.
    #[error("{0} is a directory, not a Dockerfile")]
    DirectoryForDockerfile(String),
    /// The Dockerfile cannot be parsed.
    #[error("{0}: {1}")]
    Dockerfile(String, #[source] DockerfileError),
    /// The `.dockerignore` file cannot be parsed.
    #[error("{0}: {1}")]
    Ignore(String, #[source] IgnoreError),
    /// The Dockerfile requires an unsupported frontend.
    #[error("# syntax={0}: only docker/dockerfile is supported")]
    Frontend(String),
    /// An image could not be copied from another host.
    #[error("{}", .0.text())]
    Fetch(Message),
    /// No stage has this name.
    #[error("failed to reach build target {0} in Dockerfile")]
    NoTarget(String),
    /// No `ARG` uses these build arguments, so they are probably misspelled.
    #[error("[Warning] One or more build-args {0} were not consumed")]
    UnusedArguments(String),
    /// An instruction failed.
    #[error("{file}:{line}: {keyword}: {}", reason.text())]
    Step {
        /// The Dockerfile's name.
        file: String,
        /// The line of the instruction.
        line: usize,
        /// The instruction's keyword.
        keyword: &'static str,
        /// The error message.
        reason: Box<Message>,
    },
    /// A `RUN` command exited with a non-zero code.
    #[error("{file}:{line}: The command '{command}' returned a non-zero code: {code}")]
    Command {
        /// The Dockerfile's name.
        file: String,
        /// The line of the instruction.
        line: usize,
        /// The command line.
        command: String,
        /// Exit code of the failed `RUN` command.
        code: i64,
    },
}

impl Fragment for BuildFailure {
    fn to_message(&self) -> Message {
        match self {
            Self::Fetch(message) => message.clone(),
            Self::Step { reason, .. } => reason.to_message().with_text(self.to_string()),
            Self::NoDockerfile(..)
            | Self::DirectoryForDockerfile(..)
            | Self::Dockerfile(..)
            | Self::Ignore(..)
            | Self::Frontend(..)
            | Self::NoTarget(..)
            | Self::UnusedArguments(..)
            | Self::Command { .. } => self.to_string().into(),
        }
    }
}

impl BuildFailure {
    /// Creates the error for a failed Dockerfile instruction.
    pub(crate) fn at_instruction(file: &str, instruction: &Instruction, reason: impl Fragment) -> Self {
        let keyword = instruction.keyword.as_str();
        let reason = reason.to_message();

        // Strip a leading instruction keyword such as `COPY: ` from the reason, so that it does not appear twice.
        let plain = reason
            .text()
            .strip_prefix(keyword)
            .and_then(|reason| reason.strip_prefix(": "));
        let text = plain.unwrap_or(reason.text()).to_owned();
        Self::Step {
            file: file.to_owned(),
            line: instruction.line,
            keyword,
            reason: Box::new(reason.with_text(text)),
        }
    }

    /// The failed command's exit code, which clients use as their own.
    #[must_use]
    pub fn exit_code(&self) -> Option<i64> {
        match self {
            Self::Command { code, .. } => Some(*code),
            Self::NoDockerfile(_)
            | Self::DirectoryForDockerfile(_)
            | Self::Dockerfile(..)
            | Self::Ignore(..)
            | Self::Fetch(_)
            | Self::Frontend(_)
            | Self::NoTarget(_)
            | Self::UnusedArguments(_)
            | Self::Step { .. } => None,
        }
    }
}
