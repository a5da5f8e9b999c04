//! A cluster of hosts: one store for all of them, and one view of all their containers.
//!
//! ```text
//!   docker, berth ──► router (cluster.sock) ──► the engine's socket, here or on the host that has the container
//!                                                      ▲
//!   another host ──► peer server (port 2377, TLS) ─────┤    ALPN selects the service:
//!                                                      ├──► joining and certificates
//!                                                      ├──► incoming volumes
//!                                                      └──► the store, for gateways
//! ```
//!
//! Each module depends only on those listed below it:
//!
//! | module | job |
//! |---|---|
//! | `api` | Docker's Swarm routes, and Berth's own |
//! | `cluster` | `up`, `join` and `leave`; the access ports; starts and stops the loops below |
//! | `router` | the cluster socket |
//! | `membership` | the heartbeat, admitting hosts, the peer server, the roles of stores |
//! | `https` | runs this host's proxy, and orders certificates |
//! | `network` | this host's part in the cluster network |
//! | `agent` | runs the containers and tasks that are placed on this host, and moves its volumes |
//! | `repository` | saves and lists the snapshots of backups |
//! | `secrets` | encrypts secrets and configs, and writes them to a tmpfs for tasks |
//! | `transport` | TLS and HTTP between hosts, calls of engines, the gateway's relay |
//! | `schedule` | runs this host's scheduler |
//! | `identity` | this host's id, certificates and files |
//! | `state` | the cluster's documents in the store |
//! | `local_engine` | the calls of this host's engine that the Docker API lacks |
//!
//! `schedule`, `agent` and `network` only carry out what [`berth_cluster_model`] decides.
//!
//! The router proxies a container request as raw bytes, on a dedicated connection. Re-encoding HTTP would
//! require handling every way in which Docker clients hijack a connection.
#![forbid(unsafe_code)]

mod agent;
mod api;
mod caller;
mod cluster;
mod error;
mod https;
mod identity;
mod local_engine;
mod membership;
#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
mod network;
mod remedies;
mod repository;
mod router;
mod schedule;
mod secrets;
mod state;
mod transport;

pub use api::{Api, check_label};
pub use berth_cluster_model::keys::quorum_recovery as quorum_recovery_key;
pub use berth_cluster_model::problems::MemberFault;
pub use berth_cluster_model::volumes::backups::written::{DataMount, DataUser};
pub use berth_cluster_model::volumes::mover::Mark;
pub use berth_cluster_model::{restore_warnings, writes_after_restore};
pub use berth_exec::https::HttpsConfig;
pub use berth_services::key_count::KeyCount;
pub use berth_volumes::restic;
pub use berth_volumes::{Thaw, VolumeSettings};
pub use cluster::problems::{problems_of_engine, problems_of_store};
pub use cluster::{Cluster, ClusterSettings, Ownership, check_running_peers, is_cloned_host, startup_store_role};
pub use error::ClusterError;
pub use https::run_proxy;
pub use identity::local_host::{CA_KEY_FILE, LocalHostConfig, read_host_config};
pub use local_engine::{
    EngineBackups, EngineContainers, EngineFuture, EngineImages, EngineVolumeMoves, EngineVolumes, LocalEngine,
    VolumeUsers,
};
pub use membership::roles::{
    ClusterFuture, ClusterRegistration, DaemonControl, LocalMember, MemberHealth, MemberSettings, MemberState,
    StoreBackup, StoreClientControl, StoreControl, StoreFiles, StoreRole, StoreRoleControl,
};
pub use membership::store_flags::ClientPorts;
pub use repository::all_snapshots;
#[cfg(any(test, fuzzing))]
pub use router::fuzz::check as fuzz_router;
pub use router::variants::BaseImage;
pub use secrets::detach_task_files;
#[cfg(any(test, fuzzing))]
pub use transport::fuzz::check as fuzz_transport;
pub use transport::relay::{RelayHandle, in_process_client};
