//! etcd's v3 API, over gRPC and as JSON below `/v3/`.
//!
//! ```text
//!   grpc ─────┐                      ┌─► kv, watch, lease, concurrency
//!             ├─► services ─► call ──┤
//!   gateway ──┘                      └─► members, maintenance, snapshot, users
//! ```
//!
//! A handler does not know how its request came: it reads messages from an [`inbound::Inbound`], and the call encodes its answers.

mod call;
mod compactor;
mod complexity;
mod concurrency;
mod failure;
pub(crate) mod gateway;
pub(crate) mod grpc;
mod inbound;
mod kv;
mod lease;
mod listing;
mod maintenance;
mod members;
mod outbound;
mod services;
mod snapshot;
mod token;
mod users;
mod watch;

pub(crate) use compactor::run_auto_compaction;
