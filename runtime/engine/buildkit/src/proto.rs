//! Hand-written protobuf messages. Field numbers and types match BuildKit's `.proto` files; unused fields are omitted.

pub(crate) mod control;
pub(crate) mod gateway;
pub(crate) mod health;
mod operations;
pub(crate) mod session;

use std::time::{SystemTime, UNIX_EPOCH};

use prost::Message;

/// The standard protobuf timestamp, `google.protobuf.Timestamp`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Timestamp {
    #[prost(int64, tag = "1")]
    pub(crate) seconds: i64,
    #[prost(int32, tag = "2")]
    pub(crate) nanoseconds: i32,
}

impl Timestamp {
    pub(crate) fn now() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
            nanoseconds: i32::try_from(since.subsec_nanos()).unwrap_or(0),
        }
    }
}

/// A message without fields.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Empty {}
