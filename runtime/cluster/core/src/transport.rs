//! Connections between hosts, to their engines, and to servers outside the cluster.

pub(crate) mod client_frame;
pub(crate) mod engine_api;
pub(crate) mod engines;
pub(crate) mod first_request;
pub(crate) mod forwarded_head;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod http;
pub(crate) mod outbound;
pub(crate) mod relay;
pub(crate) mod tls;
mod turns;
