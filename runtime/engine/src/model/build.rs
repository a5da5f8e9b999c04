//! What a build is asked for, what it tells, and in which order the stages of a Dockerfile are made. Pure.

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
use berth_wire::docker::HostConfig;

pub(crate) use contexts::parse_context_index;
pub use contexts::{CONTEXTS_INDEX, NAMED_CONTEXTS_DIR, NamedContext};
pub use requirements::BuildRequirements;
pub(crate) use stages::{Base, Stages};
pub(crate) use variables::Variables;

/// The label of containers that run a command of a build. What is left of one after a crash is nobody's.
pub(crate) const STEP_LABEL: &str = "berth.build.step";

/// What is to be built.
#[derive(Debug, Clone, Default)]
pub struct BuildRequest {
    /// Where the Dockerfile is, below the files of the build.
    pub dockerfile: String,
    /// The Dockerfile itself, when it is not among them. Then `.dockerignore` has been heeded, too.
    pub text: Option<String>,
    /// Name of the image.
    pub names: Vec<String>,
    /// Values of `ARG`; without one it is as if nobody had named it.
    pub arguments: BTreeMap<String, Option<String>>,
    /// Labels that the image gets.
    pub labels: BTreeMap<String, String>,
    /// The stage that is wanted; the last one if it is empty.
    pub target: String,
    /// Every step is done anew.
    pub no_cache: bool,
    /// Images are asked for at their registries, though they are here.
    pub pull: bool,
    /// Limits, network and further hosts of the commands that run.
    pub host_config: HostConfig,
    /// Who asks registries, by their names.
    pub credentials: BTreeMap<String, Credentials>,
    /// What `RUN --mount=type=secret` finds, by id.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Names that mean a folder or another image.
    pub contexts: BTreeMap<String, NamedContext>,
    /// Asked first for the images that the build names.
    pub image_source: Option<Arc<dyn ImageSource>>,
}

/// Images outside of this engine: those of the other hosts of a cluster.
pub trait ImageSource: Debug + Send + Sync {
    /// Brings the image that a name means into this engine, and returns its id. None if the name means no image.
    fn fetch<'a>(&'a self, name: &'a str) -> FetchedImage<'a>;
}

/// See [`ImageSource::fetch`]; an error is a message for the client.
pub type FetchedImage<'a> = Pin<Box<dyn Future<Output = Result<Option<String>, String>> + Send + 'a>>;

/// Why there is no image.
#[derive(Debug, thiserror::Error)]
pub enum BuildFailure {
    /// The Dockerfile is not among the files.
    #[error("Cannot locate specified Dockerfile: {0}")]
    NoDockerfile(String),
    /// A directory has its name.
    #[error("{0} is a directory, not a Dockerfile")]
    DirectoryForDockerfile(String),
    /// It is none.
    #[error("{0}: {1}")]
    Dockerfile(String, #[source] DockerfileError),
    /// What is to be left out of the build is not known.
    #[error("{0}: {1}")]
    Ignore(String, #[source] IgnoreError),
    /// It is written for something else.
    #[error("# syntax={0}: only docker/dockerfile is understood here")]
    Frontend(String),
    /// Another host has an image, and it could not be copied.
    #[error("{0}")]
    Fetch(String),
    /// No stage has this name.
    #[error("failed to reach build target {0} in Dockerfile")]
    NoTarget(String),
    /// Nobody has asked for these, so they are probably written wrong.
    #[error("[Warning] One or more build-args {0} were not consumed")]
    UnusedArguments(String),
    /// An instruction cannot be carried out.
    #[error("{file}:{line}: {keyword}: {reason}")]
    Step {
        /// The Dockerfile.
        file: String,
        /// The line of the instruction.
        line: usize,
        /// Which instruction.
        keyword: &'static str,
        /// Why.
        reason: String,
    },
    /// A command has failed.
    #[error("{file}:{line}: The command '{command}' returned a non-zero code: {code}")]
    Command {
        /// The Dockerfile.
        file: String,
        /// The line of the instruction.
        line: usize,
        /// What was run.
        command: String,
        /// How it ended.
        code: i64,
    },
}

impl BuildFailure {
    /// The failure of an instruction.
    pub(crate) fn at_instruction(file: &str, instruction: &Instruction, reason: impl ToString) -> Self {
        let (keyword, reason) = (instruction.keyword.as_str(), reason.to_string());
        // Some say it themselves.
        let plain = reason
            .strip_prefix(keyword)
            .and_then(|reason| reason.strip_prefix(": "));
        Self::Step {
            file: file.to_owned(),
            line: instruction.line,
            keyword,
            reason: plain.unwrap_or(&reason).to_owned(),
        }
    }

    /// What clients exit with, where a command says so.
    #[must_use]
    pub fn code(&self) -> Option<i64> {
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
