//! Service discovery: registers containers in the store, and reads and watches the registrations. The DNS
//! server and ambassadors (local proxies for a service) use them to route clients to containers.
#![forbid(unsafe_code)]

pub mod ambassador;
pub mod announce;
pub mod catalog;
pub mod dns;
pub mod endpoints;
pub mod error_codes;
pub mod follow;
pub mod key_count;
pub mod layout;
pub mod network;
pub mod reachability;
pub mod remote_machines;
pub mod services;
