//! The secrets and configs that a create request at the cluster socket may ask for, as `compose run` does.

use serde::{Deserialize, Serialize};

use super::service::FileTarget;

/// The field of the request with a list of [`RequestedFiles`].
pub const FIELD: &str = "BerthFiles";

/// The key of the resolved files in the field `Berth` of a stored request.
pub const STORED_FIELD: &str = "Files";

/// Files that a container gets as a task does: from a tmpfs, read-only, and with an owner and a mode.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "source", rename_all = "lowercase")]
pub enum RequestedFiles {
    /// All secrets and configs of a service, in the versions that its spec was deployed with.
    Service {
        /// The service's ID.
        id: String,
        /// Whether the spec before the last update is meant.
        is_previous: bool,
    },
    /// The newest version of a secret.
    Secret {
        /// Its name.
        name: String,
        /// Its absolute path, owner and mode in the container.
        file: FileTarget,
    },
    /// The newest version of a config.
    Config {
        /// Its name.
        name: String,
        /// As for a secret.
        file: FileTarget,
    },
    /// Data for this container alone, which the cluster stores encrypted.
    Data {
        /// In base64.
        data: String,
        /// As for a secret.
        file: FileTarget,
    },
}
