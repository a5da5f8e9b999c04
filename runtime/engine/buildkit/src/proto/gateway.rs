//! `moby.buildkit.v1.frontend.LLBBridge`: the gateway API through which a client drives its build.

use std::collections::BTreeMap;

use prost::{Message, Oneof};

use super::control::{Definition, WorkerRecord};
use berth_grpc::RpcStatus;

/// A BuildKit API capability advertised to clients (`moby.buildkit.v1.apicaps.APICap`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Capability {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(bool, tag = "2")]
    pub(crate) enabled: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PongResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) frontend: Vec<Capability>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) operations: Vec<Capability>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) workers: Vec<WorkerRecord>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SolveRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) definition: Option<Definition>,
    #[prost(string, tag = "2")]
    pub(crate) frontend: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub(crate) options: BTreeMap<String, String>,
    #[prost(btree_map = "string, message", tag = "13")]
    pub(crate) inputs: BTreeMap<String, Definition>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SolveResponse {
    #[prost(message, optional, tag = "3")]
    pub(crate) result: Option<BuildResult>,
}

/// The result of a build.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BuildResult {
    #[prost(oneof = "BuildResultRef", tags = "1, 3")]
    pub(crate) made: Option<BuildResultRef>,
}

/// A single-platform build result in either of BuildKit's encodings: a plain ID string or a reference message.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum BuildResultRef {
    #[prost(string, tag = "1")]
    Name(String),
    #[prost(message, tag = "3")]
    Reference(Reference),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reference {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    /// An LLB definition of this build result, which the client can pass as input to another build.
    #[prost(message, optional, tag = "2")]
    pub(crate) definition: Option<Definition>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReturnRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) result: Option<BuildResult>,
    #[prost(message, optional, tag = "2")]
    pub(crate) error: Option<RpcStatus>,
}
