//! `berth compose`, as far as it is thinking: compose files become a project, and a project and what the engine has become a
//! plan of single Engine API calls.
//!
//! Nothing here reads a file or asks an engine: [`Around`] gives files and variables, and who calls carries plans out.
#![forbid(unsafe_code)]

mod document;
mod dotenv;
mod error;
mod fields;
mod forms;
mod interpolate;
mod load;
mod merge;
mod mounts;
pub mod names;
mod normal;
mod numbers;
mod paths;
mod plan;
mod project;
mod request;
mod service;
mod shared;
mod tree;
mod yaml;

pub use error::{ComposeError, Place};
pub use load::{Around, Asked};
pub use mounts::Upload;
pub use plan::{
    Call, DownOptions, Found, Images, OnExisting, OneOff, Plan, Recreate, Step, UpOptions, is_unknown,
    number_of, service_of,
};
pub use project::{Network, Project, Volume};
pub use service::{
    Build, BuildSecret, Condition, Need, OF_SERVICE, PullPolicy, SecretText, Service, split_words,
};
pub use yaml::LONGEST_FILE;
