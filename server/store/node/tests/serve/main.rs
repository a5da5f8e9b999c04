//! Integration tests against an in-process node, over real sockets.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod admin;
mod callers;
mod client;
mod consul;
mod fast_path;
mod fuzz;
mod grpc;
mod identities;
mod keys;
mod lifecycle;
mod limits;
mod locks;
mod ordinary_users;
mod routes;
mod watches;
