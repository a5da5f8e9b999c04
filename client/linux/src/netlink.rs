//! Unprivileged, container-independent netlink support: messages, sockets and route lookups. The executor
//! builds its requests with it, and service discovery uses it to check whether an address is reachable.

pub mod message;
pub mod route_lookup;
pub mod socket;
pub mod tcp_owner;
