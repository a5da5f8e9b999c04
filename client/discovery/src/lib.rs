//! How services stand in the store: keys and documents of containers are announced here, followed, and read. DNS and
//! ambassadors lead clients to them.
#![forbid(unsafe_code)]

pub mod ambassador;
pub mod announce;
pub mod dns;
pub mod endpoints;
pub mod error_codes;
pub mod follow;
pub mod layout;
pub mod reachability;
pub mod services;
