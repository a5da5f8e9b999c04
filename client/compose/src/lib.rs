//! `berth compose`, as far as it is thinking: compose files become a project, and a project and what the engine has become a
//! plan of single Engine API calls.
//!
//! Nothing here reads a file or asks an engine: [`LoadEnvironment`] gives files and variables, and who calls carries plans out.
#![forbid(unsafe_code)]

mod document;
mod dotenv;
mod error;
mod fields;
mod formats;
mod interpolate;
mod load;
mod merge;
mod mounts;
pub mod names;
mod normalize;
mod numbers;
mod paths;
mod plan;
mod project;
mod request;
mod service;
mod top_level;
mod tree;
mod yaml;

pub use error::{ComposeError, SourceLocation};
pub use load::{LoadEnvironment, LoadOptions};
pub use mounts::Upload;
pub use plan::{
    Call, ContainerAction, DownOptions, ExistingResources, ImageRemoval, OneOff, Plan, Recreate, Step,
    UpOptions, is_unknown, number_of, service_of,
};
pub use project::{Network, Project, Volume};
pub use service::{
    Build, BuildSecret, BuildSecretSource, Condition, Dependency, PullPolicy, SERVICE_CONTEXT_PREFIX,
    Service, shell_split,
};
pub use yaml::MAX_FILE_BYTES;
