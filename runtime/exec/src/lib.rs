//! Carries out start plans: the keeper, the stage, netlink, nftables and cgroups.

#![deny(unsafe_code)]

// What the daemon calls.
mod apparmor;
mod confine;
mod devices;
mod error;
mod facts;
mod files;
mod firewall;
mod keepers;
mod launch;
mod propagation;
mod root;
mod users;

// Host steps and their reverse.
mod conntrack;
mod dns_sockets;
mod gate;
mod host;
pub mod netlink;
pub mod nft;
mod places;
pub mod ports;
mod published_ports;
mod rollback;
mod service_sockets;

// What travels.
mod channel;
mod memfd;
mod protocol;

// The keeper, and the first process of a container.
mod in_root;
pub mod init;
pub mod keeper;
mod log;
mod lsm;
mod pidns_fork;
mod prepare;
mod reap;
mod reexec;
mod run_step;
mod spawn;
mod stage;
mod sys;

pub use apparmor::load_default_profile;
pub use confine::{close_others, filter_calls, give_up_root};
pub use devices::{all_devices, find_devices};
pub use dns_sockets::{NameSockets, RESOLVER, open_names};
pub use error::{ExecError, LaunchError, Unusable};
pub use facts::{apparmor, facts};
pub use files::Look;
pub use host::{CpuUsage, IoCount, MemoryUsage, NewNetwork, Usage, write_file};
pub use keepers::{LivingKeeper, living_keepers};
pub use launch::{Adopted, Attach, AttachedSocket, Exit, HostConfig, LastLook, Launcher, Report, Started};
pub use log::{ends as line_ends, lines_before, lines_of};
pub use netlink::{BridgeConfig, NetworkError};
pub use nft::NetworkConfig;
pub use ports::RelaySocket;
pub use propagation::check_propagation;
pub use root::{AccountFiles, Root, RootLayers, forget_volatile};
pub use rustix::fs::FileType;
pub use service_sockets::{ServiceSocket, open_services};
pub use spawn::UnblockedCommand;
pub use sys::{unmap_large_buffers, unread};
pub use users::Users;
