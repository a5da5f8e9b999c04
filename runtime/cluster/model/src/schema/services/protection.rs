//! The document of a protected project.

use serde::{Deserialize, Serialize};

/// Exists while its project is protected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {}
