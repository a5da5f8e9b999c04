//! Copies the files of volumes to another host, most of them while they are in use (ADR 30).
//!
//! ```text
//!   sender                                            receiver
//!   offer ──────────────────────────────────────────► creates the volumes
//!   2 to 5 live passes: the changed blocks by inode ► objects/NUMBER
//!                     (the users of the volumes stop)
//!   last pass: the same, and names and attributes ──► links the objects into _data
//!   digest of the tree ◄────────── equal? ──────────► digest of the tree, after syncfs
//! ```
//!
//! Live passes know no names, so renames, links and changes of type cannot confuse them. Both sides are blocking code
//! over `Read + Write`; [`Connection`] joins them to the network. Any error ends the copy.
#![forbid(unsafe_code)]

mod attributes;
mod blocks;
mod connection;
mod contents;
mod control;
mod digest;
mod encoding;
pub mod pause;
mod protocol;
mod receiver;
mod sender;
mod staging;
mod walk;

pub use connection::Connection;
pub use control::Control;
pub use protocol::{Offer, VolumeSettings};
pub use receiver::Receiver;
pub use sender::Sender;
pub use staging::check_space;

#[cfg(test)]
mod tests;
