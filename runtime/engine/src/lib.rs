//! The container engine: images, life cycle, networks, volumes, logs, and records that survive it.
//!
//! One thread owns the state of all containers; everything that takes time runs outside of it and comes back as an input.
//! Others ask by an [`EngineHandle`]. The Docker Engine API is a crate of its own.
//!
//! There are four levels, and each knows only what is below it: `builder`, `service`, `host`, `model`.
#![forbid(unsafe_code)]

mod builder;
mod host;
mod model;
mod service;

pub use berth_exec::RelaySocket;
pub use berth_images::{
    Difference, DifferenceKind, History, Ignored, Image, ImageError, ImageErrorKind, Loaded, Reference,
    Removal, Removed, Saving, decode_text, is_own_platform, platform,
};
pub use berth_plan::{IdMap, IdRange, Protocol, RangeError, ServicePort, range_of};
pub use berth_registry::{
    Credentials, CredentialsError, Registries, RegistryErrorKind, RegistryOptions, Upload, WebFile,
    login_key, named_from_header, named_to_header, searched_registry,
};
pub use berth_relay::{Places, RelayPlaces};

pub use builder::BuildEvent;
pub use host::attached::{Attached, AttachedOutput};
pub use host::directories::Paths;
pub use host::dns::Residents;
pub use host::logs::{LogOptions, details as log_details};
pub use host::pieces::Pieces;
pub use host::relays::relay_port;
pub use host::stats::Sample;
pub use host::transfers::{Patience, TransferPlaces};
pub use host::volumes::Volume;
pub use model::address_pool::AddressPool;
pub use model::attachments::{Attachment, TargetAlias};
pub use model::build::{
    BuildFailure, BuildNeeds, BuildRequest, CONTEXTS, CONTEXTS_INDEX, FetchedImage, ImageSource, NamedContext,
};
pub use model::clock;
pub use model::config::EngineConfig;
pub use model::container::{Address, Container, NetworkState, PublishedAt, Run, Status};
pub use model::error::{EngineError, Failure, LaunchFailure, LaunchFailureKind, RecordError, Wrong};
pub use model::execs::{Exec, ExecState, FoundExec};
pub use model::health::{Health, HealthStatus};
pub use model::holdings::{OtherEngine, SECOND_ENGINE};
pub use model::image_names::{ImageNames, with_tag};
pub use model::inputs::{Change, Created, Found, Identity, NetworkRow, NetworkView};
pub use model::lifecycle::Grace;
pub use model::names::SHORT_ID;
pub use model::network_failure::NetworkFailure;
pub use model::networks::{Network, Network6, PSEUDO, pseudo};
pub use model::processes::ViewError;
pub use model::registration::{
    Confirmation, Confirmations, InstanceState, RegisteredPort, Registration, Registrations,
};
pub use model::services::{LinkedService, Services};
pub use model::start_gate::{StartGate, Verdict};
pub use model::subnet::{Subnet, SubnetError};
pub use service::engine::{Closed, Engine, ShutdownMode};
pub use service::engine_handle::{
    BegunExec, Commit, Condition, Containers, EngineHandle, Execs, Export, Files, Images, Import, LayerStage,
    Networks, ProcessTable, PullEvent, PullRequest, PushEvent, PushRequest, Volumes, Waiting,
};
pub use service::events::Events;
