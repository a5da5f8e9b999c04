//! The layout and limits of a build context, on which its sender and the engine agree.

/// Maximum Dockerfile size, in bytes.
pub const MAX_DOCKERFILE_BYTES: usize = 4 << 20;

/// Directory in the main context that carries the named contexts, in numbered subdirectories.
pub const NAMED_CONTEXTS_DIR: &str = ".berth.build.contexts";

/// JSON file in [`NAMED_CONTEXTS_DIR`] that maps each name to its [`NamedContext`]. It describes the named
/// build contexts that the build request itself does not list.
pub const CONTEXTS_INDEX: &str = "index.json";

/// The source of a named build context.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NamedContext {
    /// The build context is the image with this reference.
    Image(String),
    /// A numbered subdirectory of [`NAMED_CONTEXTS_DIR`].
    Folder(String),
}
