//! All documents and their keys, the cluster's version, the cached state, and transactions.

mod abridged;
mod agent;
pub(crate) mod alerts;
pub(crate) mod backups;
pub mod budget;
mod changes;
pub(crate) mod data;
mod documents;
mod error;
pub(crate) mod excerpt;
mod former_ids;
pub(crate) mod https;
pub mod keys;
pub(crate) mod network;
pub(crate) mod parts;
pub(crate) mod restores;
mod rule;
pub(crate) mod services;
pub(crate) mod sizes;
pub(crate) mod slot_volumes;
mod state;
mod unreadable;
pub mod version;
pub(crate) mod volumes;
mod writes;

pub use abridged::KEPT_LABELS;
pub use agent::Agent;
pub use changes::Changes;
pub use documents::*;
pub use error::CommandError;
pub use former_ids::{FORMER_IDS_ATTRIBUTE, former_ids};
pub use rule::{Rule, RuleError};
pub use state::{Container, ContainerState, State, Stored};
use state::{insert_or_remove, parse_document};
pub use unreadable::{DocumentError, Scope, UnreadableDocument};
pub(crate) use writes::{MAX_EVICTIONS, TransactionBuilder, to_json};
