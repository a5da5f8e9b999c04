//! Hosts that belong together: one store for all of them, and one view of all their containers.
//!
//! ```text
//!   docker, berth ──► door (cluster.sock) ──► the engine's socket, here or on the host that has the container
//!                                                   ▲
//!   another host ──► entrance (port 2377, TLS) ─────┤    the protocol that the caller names says who answers:
//!                                                   ├──► joining: a certificate for a token, and new certificates
//!                                                   └──► the store, for hosts whose own store is only a gateway
//! ```
//!
//! Every host writes its own documents to the store and follows those of all (`state.rs`). Whose store is a member, each host works
//! out for itself. One host at a time schedules (`schedule.rs`), and the agent of each has its engine run what was placed there
//! (`copies.rs`); both only carry out what [`berth_scheduler`] decides.
//!
//! A request for a container goes to the engine of its host as the client sent it, byte by byte, with a connection of its own.
//! Reading and writing HTTP anew was the alternative; it would have to know each way in which docker's clients turn a connection into
//! a stream.
#![forbid(unsafe_code)]

mod agent;
mod authority;
mod cluster;
mod copies;
mod door;
mod engines;
mod entrance;
mod exchange;
mod join;
mod machines;
mod own_host;
mod page;
mod refusal;
mod relay;
mod roles;
mod schedule;
mod singles;
mod state;
mod status;
mod steering;
mod swarm;
mod token;
mod ways;

pub use cluster::{Cluster, ClusterSettings, is_duplicate, role_of};
pub use own_host::{OwnHost, own_host};
pub use refusal::Refusal;
pub use relay::Relay;
pub use roles::{Advertised, MemberSettings, StoreHalf, StoreRole, Working};
pub use steering::check_label;
pub use swarm::SwarmAnswer;
