//! What the client can do only on Linux: netlink, and all that reads `/proc`. A build for macOS leaves this crate out,
//! so each of its users in `client/` says what happens without it.
#![forbid(unsafe_code)]

pub mod files;
pub mod identity;
pub mod netlink;
pub mod process_tree;
pub mod systemd;
