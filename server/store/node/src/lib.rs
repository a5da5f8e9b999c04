//! The store's server: it owns one replica, its disk and its HTTP port, and moves bytes between them.
//!
//! [`Node::start`] opens the data directory and returns once ready to serve; [`Node::shutdown`] stops the
//! node gracefully. All key and consensus logic lives in `berth-store` and `berth-replica`.

#![forbid(unsafe_code)]

mod address_limit;
mod api;
mod background_drop;
mod backlog;
mod backup;
mod bootstrap;
mod budget;
mod client;
mod clients;
mod clock;
mod config;
mod disk;
mod effects;
mod error;
mod event_loop;
mod forwarded_writes;
mod gateway_port;
mod handle;
mod holder;
mod host_access;
mod http;
mod json;
mod keys_render;
mod listen;
mod member_health;
mod membership;
mod metrics;
#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
mod node;
mod pages;
mod peers;
mod pending_writes;
mod private_keys;
mod proxy;
mod published;
mod random;
mod requests;
mod send_cost;
mod tls;
mod tls_setup;
mod token_expiry;
mod v2;
mod v3;
mod v3_shared;
mod version;
mod watch_hub;

pub use backup::{
    BackupError, BackupHeader, BackupVerifier, OpenedBackup, RestoreError, RestoreOptions, RestoredMember, restore,
};
pub use config::{
    AcceptedHostKeys, AutoCompaction, ClientLimits, HostInfoFuture, HostInfoHandler, HostsSettings, InitialCluster,
    InitialMember, LogLevel, LogLevelCallback, NodeConfig, V3Limits,
};
pub use disk::{DiskError, release_reserved_space};
pub use error::{BootstrapError, NodeError};
pub use gateway_port::{ClientStream, GatewayPort};
pub use member_health::{Fault, Health};
pub use node::{LocalState, Node};
pub use proxy::{Proxy, ProxyConfig, ProxyTls};
pub use tls::{ClientTlsSettings, FileFlag, NodeTls, TlsError, TlsProtocol, TlsSettings};
pub use token_expiry::TokenLifetime;
pub use version::COMPATIBLE_ETCD_VERSION as ETCD_VERSION;
