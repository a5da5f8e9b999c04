//! The server processes: store, engine, both combined, and gateway. This is the only module that wires the
//! store and the engine together.

pub(crate) mod ambassador;
pub(crate) mod announcer_manager;
pub(crate) mod backup;
mod cleanup;
pub(crate) mod config;
mod container_keys;
pub(crate) mod discovery_adapters;
pub(crate) mod dns;
pub(crate) mod etcd;
pub(crate) mod hosts;
pub(crate) mod inodes;
pub(crate) mod links;
mod local_engine;
pub(crate) mod log;
mod mounted_sockets;
pub(crate) mod process_store;
mod project_sockets;
pub(crate) mod proxy;
pub(crate) mod serve;
mod store_directories;
mod store_route;
pub(crate) mod systemd;
pub(crate) mod tls;
pub(crate) mod userns;
