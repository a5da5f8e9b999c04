//! Registers services in the store, follows their registrations, and resolves them for a caller. Commands, the
//! engine's daemon and the servers in `server/discovery` all use it.
#![forbid(unsafe_code)]

pub mod ambassador;
pub mod announce;
pub mod catalog;
pub mod endpoints;
pub mod error_codes;
pub mod follow;
pub mod key_count;
pub mod layout;
pub mod network;
pub mod reachability;
pub mod registrations;
