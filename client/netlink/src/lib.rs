//! Netlink without rights and without containers: messages, sockets, and which way the kernel sends packets. The executor builds
//! its requests with it, and readers of services ask it whether an address is reached from here.
#![forbid(unsafe_code)]

pub mod message;
pub mod route_lookup;
pub mod socket;
