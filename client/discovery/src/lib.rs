//! Service discovery: registers containers in the store, and reads and watches the registrations. DNS and
//! ambassadors route clients to them.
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
