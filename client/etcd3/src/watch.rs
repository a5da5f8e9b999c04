//! Messages of the etcd v3 `Watch` service.

use crate::ResponseHeader;
use crate::kv::KeyValue;

enumerations! {
    /// The type of a watch event.
    EventType { Put "PUT", Delete "DELETE" }
    /// Event types to filter out of a watch.
    Filter { NoPut "NOPUT", NoDelete "NODELETE" }
}

messages! {
    /// A change of a key.
    Event { 1 kind as "type": (named EventType), 2 kv: (one KeyValue), 3 prev_kv: (one KeyValue), }

    /// A create, cancel or progress request on a watch stream.
    WatchRequest {
        1 create_request: (one WatchCreateRequest), 2 cancel_request: (one WatchCancelRequest),
        3 progress_request: (one WatchProgressRequest),
    }

    /// Creates a watch.
    WatchCreateRequest {
        1 key: bytes, 2 range_end: bytes, 3 start_revision: int64, 4 progress_notify: bool,
        5 filters: (many named Filter), 6 prev_kv: bool, 7 watch_id: int64, 8 fragment: bool,
    }

    /// Cancels a watch.
    WatchCancelRequest { 1 watch_id: int64, }

    /// Requests the revision up to which all watches on the stream have received their events.
    WatchProgressRequest {}

    /// Watch events, or a created, canceled or progress notification.
    WatchResponse {
        1 header: (one ResponseHeader), 2 watch_id: int64, 3 created: bool, 4 canceled: bool, 5 compact_revision: int64,
        6 cancel_reason: string, 7 fragment: bool, 11 events: (many Event),
    }
}
