//! Parses JSON with little generic code (`docs/adr/0039-less-generic-code.md`).

use serde::Deserialize;

use crate::docker::{ContainerInspect, ContainerSummary, CreateRequest, ImageInspect, SystemInfo};

/// Like [`serde_json::from_str`], which compiles a second parser for each type that is also read from bytes.
pub fn from_str<'a, T: Deserialize<'a>>(text: &'a str) -> serde_json::Result<T> {
    serde_json::from_slice(text.as_bytes())
}

type Parser<T> = fn(&[u8]) -> serde_json::Result<T>;

/// The parsers of the largest documents. A crate reuses generic code that one of its dependencies has compiled, so
/// naming them here saves a copy in each crate that reads them.
#[derive(Debug)]
pub struct SharedParsers(
    pub Parser<ContainerInspect>,
    pub Parser<Vec<ContainerSummary>>,
    pub Parser<CreateRequest>,
    pub Parser<ImageInspect>,
    pub Parser<SystemInfo>,
    pub Parser<serde_json::Value>,
);

/// See [`SharedParsers`].
pub static SHARED_PARSERS: SharedParsers = SharedParsers(
    |bytes| serde_json::from_slice(bytes),
    |bytes| serde_json::from_slice(bytes),
    |bytes| serde_json::from_slice(bytes),
    |bytes| serde_json::from_slice(bytes),
    |bytes| serde_json::from_slice(bytes),
    |bytes| serde_json::from_slice(bytes),
);
