//! etcd's v3 API, over gRPC and the JSON gateway under `/v3/`.
//!
//! ```text
//!   grpc ─────┐                      ┌─► kv, watch, lease, concurrency
//!             ├─► services ─► call ──┤
//!   gateway ──┘                      └─► members, maintenance, snapshot, users
//! ```
//!
//! Handlers are transport-independent: they read messages from an [`inbound::RpcRequestBody`], and the call context
//! encodes their responses.

mod audit;
mod call;
mod compactor;
mod complexity;
mod concurrency;
mod failure;
pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod grpc_http1;
mod inbound;
mod kv;
mod lease;
mod listing;
mod maintenance;
mod members;
mod outbound;
pub(crate) mod services;
mod snapshot;
mod token;
mod users;
mod watch;

pub(crate) use compactor::run_auto_compaction;
