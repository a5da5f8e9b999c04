//! A node in this process, spoken to over its sockets.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod admin;
mod client;
mod fast_path;
mod fuzz;
mod grpc;
mod keys;
mod lifecycle;
mod limits;
mod locks;
mod routes;
mod watches;
