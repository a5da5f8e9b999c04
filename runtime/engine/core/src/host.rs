//! Side effects on the host: launches, mounts, networks, ports, DNS, logs and volumes. Depends on the model,
//! and reports results to the event loop as `Input`s.

pub(crate) mod actions;
pub(crate) mod archive;
pub(crate) mod atomic_write;
pub(crate) mod attached;
pub(crate) mod chunk_reader;
pub(crate) mod claims;
pub(crate) mod directories;
pub(crate) mod dns;
pub(crate) mod docker_data;
pub(crate) mod download;
pub(crate) mod etc_files;
pub(crate) mod freezes;
pub(crate) mod keys_sockets;
pub(crate) mod locks;
pub(crate) mod logs;
pub(crate) mod memory_kills;
pub(crate) mod meter;
pub(crate) mod proc;
pub(crate) mod random;
pub(crate) mod reconcile;
pub(crate) mod relays;
pub(crate) mod rootfs_locks;
pub(crate) mod roots;
pub(crate) mod service_links;
pub(crate) mod sizes;
pub(crate) mod start_priority;
pub(crate) mod stats;
mod stuck;
pub(crate) mod transfers;
pub(crate) mod users;
pub(crate) mod volumes;
