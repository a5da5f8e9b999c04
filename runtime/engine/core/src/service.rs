//! The running engine: the event loop that owns all containers, their persistence, and the public handle.

pub(crate) mod boot;
mod bridge_subnet;
mod cluster_network;
pub(crate) mod engine;
pub(crate) mod engine_handle;
pub(crate) mod engine_id;
pub(crate) mod event_loop;
pub(crate) mod events;
pub(crate) mod handle;
mod log_rotation;
pub(crate) mod records;
pub(crate) mod recover;
mod restore;
mod startup_claims;
