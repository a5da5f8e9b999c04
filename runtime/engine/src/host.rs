//! What touches the machine: launches, mounts, networks, ports, names, logs and volumes. It knows the model, and tells the
//! event loop what came of things by the inputs that are defined there.

pub(crate) mod actions;
pub(crate) mod archive;
pub(crate) mod attached;
pub(crate) mod claims;
pub(crate) mod directories;
pub(crate) mod dns;
pub(crate) mod download;
pub(crate) mod locks;
pub(crate) mod logs;
pub(crate) mod mounted;
pub(crate) mod pieces;
pub(crate) mod proc;
pub(crate) mod random;
pub(crate) mod relays;
pub(crate) mod roots;
pub(crate) mod service_links;
pub(crate) mod sizes;
pub(crate) mod small_files;
pub(crate) mod starts;
pub(crate) mod stats;
mod stuck;
pub(crate) mod transfers;
pub(crate) mod upkeep;
pub(crate) mod users;
pub(crate) mod views;
pub(crate) mod volumes;
