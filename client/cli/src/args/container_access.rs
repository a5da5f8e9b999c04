//! Flags of `berth access containers`.

use clap::Args;

/// Show or set whether containers can use the keys API at keys.berth.internal:2379
///
/// The setting applies to all hosts, and is on in a new store.
#[derive(Debug, Args)]
pub(crate) struct ContainerAccessArgs {
    /// The new setting; off also closes the containers' connections
    #[arg(value_parser = ["on", "off"])]
    pub(crate) setting: Option<String>,
    /// Turn it on even if keys exist under /projects/ or /containers/
    #[arg(long, requires = "setting")]
    pub(crate) force: bool,
}
