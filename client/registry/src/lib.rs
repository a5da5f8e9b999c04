//! An image registry client: host resolution, authentication, manifests and blobs.
//!
//! Its only disk access is reading certificates; the caller decides where data is stored.
#![forbid(unsafe_code)]

mod auth;
mod blobs;
mod connect;
mod credentials;
mod downloads;
mod error;
mod fence;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod hosts;
#[cfg(test)]
#[path = "../../../tests/fuzz/mutate.rs"]
mod mutate;
mod repository;
mod requests;
mod search;
#[cfg(test)]
mod tests;
mod tokens;
mod trust;
mod uploads;

pub use credentials::{Credentials, CredentialsError, decode_map_header, encode_map_header};
pub use downloads::{DownloadReader, FileDownload};
pub use error::{RegistryError, RegistryErrorKind};
pub use fence::Fence;
#[cfg(any(test, fuzzing))]
pub use fuzz::check as fuzz_challenge;
pub use hosts::{RegistryOptions, RegistryOptionsError, login_key};
pub use repository::{FetchedManifest, Registries, Repository};
pub use search::searched_registry;
pub use uploads::UploadOutcome;
