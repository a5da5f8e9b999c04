//! Executes container launch plans: the keeper, the container setup process, netlink,
//! nftables and cgroups.

#![deny(unsafe_code)]

// Modules that the daemon calls directly.
mod apparmor;
mod confine;
mod detached;
mod devices;
mod error;
mod files;
mod firewall;
mod host_info;
pub mod https;
mod keeper_discovery;
pub mod kernel_tables;
mod launch;
mod mount_table;
mod propagation;
mod root;
pub mod timed_freeze;
mod userns;

// Host setup steps and their rollback.
mod conntrack;
mod dns_sockets;
mod endpoint_registry;
mod gate;
mod host;
mod keys_socket;
pub mod netlink;
pub mod nft;
pub mod ports;
mod published_ports;
mod rollback;
mod service_sockets;
pub mod tunnel;

// IPC between the daemon and the keeper.
mod channel;
mod memfd;
mod program_view;
mod protocol;

// The keeper and the code that sets up a container's first process.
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
mod stage;
mod sys;

#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

pub use apparmor::load_default_profile;
pub use confine::{close_inherited_fds, drop_privileges, install_seccomp_filter};
pub use devices::{all_devices, find_devices};
pub use dns_sockets::{DnsSockets, EMBEDDED_DNS_ADDRESS, open_dns_sockets};
pub use error::{ExecError, LaunchError, NotExecutable};
pub use files::PathMetadata;
pub use host::{CpuUsage, IoCount, Load, MemoryUsage, PendingNetwork, Usage, write_file};
pub use host_info::{detect_apparmor, detect_host_info};
pub use keeper_discovery::{RunningKeeper, running_keepers};
pub use launch::{
    AdoptedContainer, AttachStreams, AttachedSocket, ContainerExit, HostConfig, KeeperEvent, Launcher,
    NetworkRepairState, StartedProcess,
};
pub use log::{
    OldLines, count_lines, count_newlines as line_ends, disk_space_of, free_old_lines, freed_until,
    lines_in_earlier_files, log_reserve,
};
pub use mount_table::{Medium, Mount, MountTable};
pub use netlink::{BridgeConfig, NetworkError};
pub use nft::{ClusterRules, NetworkConfig};
pub use ports::RelaySocket;
pub use propagation::check_propagation;
pub use reap::oom_kill_count;
pub use root::{AccountFiles, RootLayers, RootfsMount, clear_volatile_marker, detach_subtree};
pub use rustix::fs::FileType;
pub use service_sockets::{ServiceSocket, open_service_sockets};
pub use sys::{
    exit_on_early_signals, release_free_memory, stop_exiting_on_signals, unmap_large_buffers, unread_socket_bytes,
};
#[cfg(any(test, fuzzing))]
pub use tunnel::fuzz::check as fuzz_tunnel;
pub use userns::UserRemap;
