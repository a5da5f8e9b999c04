//! Protobuf messages of the standard gRPC health service, `grpc.health.v1.Health`.

use prost::Message;

/// The `SERVING` status of the gRPC health protocol.
pub(crate) const SERVING: i32 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct HealthResponse {
    #[prost(int32, tag = "1")]
    pub(crate) status: i32,
}
