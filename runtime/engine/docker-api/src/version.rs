//! Supported Engine API versions.

/// The newest supported API version.
pub(crate) const API_VERSION: &str = "1.44";

/// The oldest supported API version.
pub(crate) const MIN_API_VERSION: &str = "1.12";

/// Minor number of `API_VERSION`.
pub(crate) const API_MINOR: u32 = 44;
/// Minor number of `MIN_API_VERSION`.
pub(crate) const MIN_API_MINOR: u32 = 12;
