//! Registries of images, as a client sees them: which host a name means, who may ask there, manifests and blobs.
//!
//! It knows no disk but the certificates of hosts; whoever uses it says where bytes go.
#![forbid(unsafe_code)]

mod auth;
mod blobs;
mod connect;
mod credentials;
mod downloads;
mod error;
mod hosts;
mod repository;
mod requests;
mod search;
mod tokens;
mod trust;
mod uploads;

pub use credentials::{Credentials, CredentialsError, decode_map_header, encode_map_header};
pub use downloads::{WebFile, WebReader};
pub use error::{RegistryError, RegistryErrorKind};
pub use hosts::{RegistryOptions, RegistryOptionsError, login_key};
pub use repository::{FetchedManifest, Registries, Repository};
pub use search::searched_registry;
pub use uploads::UploadOutcome;
