//! The container engine: images, lifecycle, networks, volumes, logs and persistent state.
//!
//! One event loop thread owns all container state; slow work runs elsewhere and reports back as an input.
//! Callers use an [`EngineHandle`]. The Docker Engine API is a separate crate.
//!
//! Four layers, each depending only on those after it: `builder`, `service`, `host`, `model`.
#![forbid(unsafe_code)]

mod builder;
mod host;
mod model;
mod service;

pub use berth_exec::RelaySocket;
pub use berth_images::{
    BuildCacheEntry, DiffEntry, DiffKind, IgnoreRules, Image, ImageError, ImageErrorKind, ImageHistoryEntry,
    LoadedImage, PreparedSave, PruneLimits, Reference, RemoveImageOptions, RemovedImageItem, is_host_platform,
    parse_platform, path_digest, path_state,
};
pub use berth_plan::{IdMap, IdRange, Protocol, ServicePort, SubidRangeError, find_subid_range};
pub use berth_registry::{
    Credentials, CredentialsError, FileDownload, RegistryErrorKind, RegistryOptions, UploadOutcome, decode_map_header,
    login_key,
};
pub use berth_relay::{RelaySlots, SlotPool};

pub use builder::BuildEvent;
pub use host::actions::backups::FrozenVolumes;
pub use host::actions::cluster_network::saved_network_peers;
pub use host::atomic_write::write_atomically;
pub use host::attached::{AttachedOutput, AttachedStdio};
pub use host::chunk_reader::ChunkReader;
pub use host::directories::ContainerPaths;
pub use host::dns::ContainerAddresses;
pub use host::logs::{KeptLogs, LogOptions, log_details_prefix as log_details};
pub use host::relays::register_proxy_socket;
pub use host::stats::Sample;
pub use host::transfers::{StallPolicy, TransferSlots};
pub use host::volumes::{Lineage, MoveMark, Volume};
pub use model::attachments::{Attachment, ContainerLink};
pub use model::build::{
    BuildDeployer, BuildFailure, BuildRequest, BuildRequirements, FetchedImage, ImageSource, SharedImage,
};
pub use model::clock;
pub use model::config::EngineConfig;
pub use model::container::{Address, Container, ContainerRun, NetworkState, PortMapping, Status};
pub use model::error::{EngineError, Failure, InvalidRequest, LaunchFailure, LaunchFailureKind, RecordError};
pub use model::execs::{Exec, ExecHandle, ExecState};
pub use model::health::{Health, HealthStatus};
pub use model::host_resources::{OtherEngine, SECOND_ENGINE_HINT};
pub use model::image_names::ImageNames;
pub use model::inputs::{
    AssignedIds, ConnectedContainer, ContainerSnapshot, CreatedContainer, LifecycleOperation, NetworkWithContainers,
};
pub use model::lifecycle::StopGracePeriod;
pub use model::names::SHORT_ID_LEN;
pub use model::network_failure::NetworkFailure;
pub use model::networks::{Ipv6NetworkConfig, Network, PSEUDO_NETWORKS, find_pseudo_network};
pub use model::ownership::{Owner, Owners, OwnersFuture};
pub use model::processes::PsFormatError;
pub use model::registration::{
    InstanceState, RegisteredPort, Registration, RegistrationAckChannel, RegistrationAcker, Registrations,
};
pub use model::services::{LinkedService, RemoteServices};
pub use model::start_gate::{ClusterHooks, ContainerHooks, DataHooks, PruneHooks, StartDecision, StartHooks};
pub use model::subnet::{Subnet, SubnetError};
pub use service::engine::{ClosedEngine, Engine, ShutdownMode};
pub use service::engine_handle::{
    ClaimedExec, ContainerCommitOptions, ContainerWaitCondition, Containers, EngineHandle, Execs, ExitWaiter, Files,
    ImageImportOptions, Images, LayerStage, Networks, ProcessTable, PullEvent, PullRequest, PushEvent, PushRequest,
    RootfsExport, Volumes,
};
pub use service::events::Events;
