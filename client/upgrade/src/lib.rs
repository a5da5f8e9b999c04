//! All that Berth knows about its earlier releases. The other crates know only today's
//! ([why](../../../docs/adr/0049-one-version.md)).
//!
//! Data of an earlier format is converted here, when it is loaded. The functions are pure, and work on JSON, so
//! that this crate needs no type of those that call it.
#![forbid(unsafe_code)]

pub mod build_digests;
pub mod clients;
pub mod cluster;
pub mod engine;
pub mod https;
pub mod running_hosts;
