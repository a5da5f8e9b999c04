//! Peer protocol framing: length, checksum, kind, payload. Each kind has a size limit, checked before allocating.

use berth_replica::{MAX_MESSAGE_BYTES, Member};
use berth_store::CHUNK_BYTES;
use serde::{Deserialize, Serialize};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The supported range of peer protocol versions. Two peers use the highest common version, which also
/// determines the store commands that both understand ([`berth_store::Kind::feature_level`]). Every command needs at
/// most the lowest version, so any may be proposed.
pub(crate) const PROTOCOL_VERSION_RANGE: (u16, u16) = (4, 4);

/// Protocol identifier in the hello frame, to reject unrelated traffic.
const PROTOCOL_NAME: &str = "berth-peer";

/// Size limit for a handshake frame, large enough for the longest allowed member name and URLs.
const MAX_HELLO_BYTES: usize = 32 << 10;

/// Size limit for a member list frame, large enough for the most members with the longest allowed names and URLs.
const MAX_MEMBERSHIP_BYTES: usize = 1 << 20;

/// Size limit for rejection and failure messages.
const MAX_ERROR_MESSAGE_BYTES: usize = 1 << 10;

/// Size of a frame header: length (4 bytes), checksum (4) and kind (1).
pub(crate) const HEADER_BYTES: usize = 9;

/// The payload buffer grows in steps of this size as bytes arrive.
const BUFFER_GROWTH_BYTES: usize = 64 << 10;

/// The frame type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// The first frame of a connection: the caller's identity and the stream type.
    Hello,
    /// The handshake is accepted.
    Accept,
    /// The handshake is rejected, and the connection closes.
    Refuse,
    /// A liveness probe.
    Ping,
    /// The reply to a ping, echoing its payload.
    Pong,
    /// A Raft message.
    Message,
    /// Tells the receiver that it was removed from the cluster.
    Removed,
    /// Raft's snapshot message; the snapshot's chunks follow.
    Snapshot,
    /// A snapshot chunk, prefixed with its sequence number.
    Chunk,
    /// The end of a snapshot: the chunk count and overall checksum.
    End,
    /// The snapshot was received intact.
    Done,
    /// The snapshot was rejected or is incomplete.
    Failed,
    /// A request for the member list, sent as a connection's first frame instead of the peer handshake.
    Question,
    /// The response with the member list.
    ClusterInfo,
    /// A forwarded membership change request.
    MembershipChange,
    /// The outcome of a membership change.
    Verdict,
}

const FRAME_KIND_TABLE: [(FrameKind, u8, usize); 16] = [
    (FrameKind::Hello, 1, MAX_HELLO_BYTES),
    (FrameKind::Accept, 2, MAX_HELLO_BYTES),
    (FrameKind::Refuse, 3, MAX_HELLO_BYTES),
    (FrameKind::Ping, 4, 8),
    (FrameKind::Pong, 5, 8),
    (FrameKind::Message, 6, MAX_MESSAGE_BYTES),
    (FrameKind::Removed, 7, 0),
    (FrameKind::Snapshot, 8, MAX_MESSAGE_BYTES),
    (FrameKind::Chunk, 9, CHUNK_BYTES + 8),
    (FrameKind::End, 10, 12),
    (FrameKind::Done, 11, 0),
    (FrameKind::Failed, 12, MAX_ERROR_MESSAGE_BYTES),
    (FrameKind::Question, 13, MAX_ERROR_MESSAGE_BYTES),
    (FrameKind::ClusterInfo, 14, MAX_MEMBERSHIP_BYTES),
    (FrameKind::MembershipChange, 15, MAX_HELLO_BYTES),
    (FrameKind::Verdict, 16, MAX_ERROR_MESSAGE_BYTES),
];

impl FrameKind {
    fn byte(self) -> u8 {
        FRAME_KIND_TABLE
            .iter()
            .find(|(kind, ..)| *kind == self)
            .map_or(0, |(_, byte, _)| *byte)
    }
}

/// Why a frame cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("frame of kind {kind:?} with {bytes} bytes")]
    Size { kind: FrameKind, bytes: usize },
    #[error("frame checksum mismatch")]
    Checksum,
    #[error("expected a frame, got an HTTP request")]
    Http,
    #[error("invalid JSON payload")]
    Document(#[from] serde_json::Error),
    #[error("unexpected frame of kind {0:?}")]
    Unexpected(FrameKind),
}

/// Appends an encoded frame.
pub(crate) fn append_frame(out: &mut Vec<u8>, kind: FrameKind, payload: &[u8]) {
    // The fallback is never used, since payloads are limited to far below 4 GiB; the receiver would reject
    // such a length anyway.
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&checksum(kind.byte(), payload).to_be_bytes());
    out.push(kind.byte());
    out.extend_from_slice(payload);
}

/// Appends a frame with a JSON payload.
pub(crate) fn append_json_frame(out: &mut Vec<u8>, kind: FrameKind, document: &impl Serialize) {
    // Serializing strings and numbers cannot fail.
    append_frame(out, kind, &serde_json::to_vec(document).unwrap_or_default());
}

fn checksum(kind: u8, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload)
}

/// Reads the next frame into `payload`. Not cancel safe: after cancellation, the stream must not be read again.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin), payload: &mut Vec<u8>) -> Result<FrameKind, FrameError> {
    read_filtered(from, payload, |_| true).await
}

/// Reads the first frame of an inbound connection. Anything but a handshake or a cluster info request is
/// rejected before its payload is allocated. If the caller speaks HTTP, the bytes already read are left in
/// `payload`.
pub(crate) async fn read_first(
    from: &mut (impl AsyncRead + Unpin),
    payload: &mut Vec<u8>,
) -> Result<FrameKind, FrameError> {
    read_filtered(from, payload, |kind| {
        matches!(kind, FrameKind::Hello | FrameKind::Question)
    })
    .await
}

/// Reads a frame whose kind `is_allowed` accepts. Its kind and length are checked before the payload is read.
async fn read_filtered(
    from: &mut (impl AsyncRead + Unpin),
    payload: &mut Vec<u8>,
    is_allowed: impl Fn(FrameKind) -> bool,
) -> Result<FrameKind, FrameError> {
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header).await?;
    let [l0, l1, l2, l3, c0, c1, c2, c3, byte] = header;
    if header.starts_with(b"GET ") || header.starts_with(b"POST ") || header.starts_with(b"PUT ") {
        payload.clear();
        payload.extend_from_slice(&header);
        return Err(FrameError::Http);
    }

    let entry = FRAME_KIND_TABLE.iter().find(|(_, known, _)| *known == byte);
    let (kind, _, limit) = *entry.ok_or(FrameError::Kind(byte))?;
    if !is_allowed(kind) {
        return Err(FrameError::Unexpected(kind));
    }
    let length = usize::try_from(u32::from_be_bytes([l0, l1, l2, l3])).unwrap_or(usize::MAX);
    if length > limit {
        return Err(FrameError::Size { kind, bytes: length });
    }

    payload.clear();
    while payload.len() < length {
        let start = payload.len();
        payload.resize(length.min(start + BUFFER_GROWTH_BYTES), 0);
        from.read_exact(&mut payload[start..]).await?;
    }
    if checksum(byte, payload) != u32::from_be_bytes([c0, c1, c2, c3]) {
        return Err(FrameError::Checksum);
    }
    Ok(kind)
}

/// The purpose of a peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StreamKind {
    /// Heartbeats, votes, reads and responses: small messages that must not queue behind large ones.
    Control,
    /// The connection for large messages: Raft log appends and writes forwarded to the leader.
    Bulk,
    /// A connection that transfers a single Raft snapshot.
    #[serde(rename = "image")]
    Snapshot,
    /// A connection that forwards a single membership change to the leader.
    #[serde(rename = "wish")]
    MembershipChange,
}

/// A member's self-reported name and URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberAttributes {
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
}

impl MemberAttributes {
    pub(crate) fn from_member(member: &Member) -> MemberAttributes {
        MemberAttributes {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
        }
    }

    pub(crate) fn into_member(self, id: u64) -> Member {
        Member {
            id,
            name: self.name,
            peer_urls: self.peer_urls,
            client_urls: self.client_urls,
        }
    }
}

/// The first frame of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) protocol: String,
    /// Lowest and highest protocol version that the caller supports.
    pub(crate) versions: (u16, u16),
    pub(crate) cluster: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Random ID of the caller's data directory. It changes if the member loses its data.
    pub(crate) birth: u64,
    pub(crate) stream: StreamKind,
    pub(crate) about: MemberAttributes,
    /// Whether the caller's cluster has a leader, and thus a quorum.
    #[serde(default)]
    pub(crate) led: bool,
}

impl Hello {
    pub(crate) fn protocol_name() -> String {
        PROTOCOL_NAME.to_owned()
    }

    /// The highest protocol version both sides support, if any.
    pub(crate) fn common_version(&self) -> Option<u16> {
        let highest = self.versions.1.min(PROTOCOL_VERSION_RANGE.1);
        let is_supported = self.protocol == PROTOCOL_NAME && highest >= self.versions.0.max(PROTOCOL_VERSION_RANGE.0);
        is_supported.then_some(highest)
    }
}

/// The response to an accepted peer handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeAccepted {
    pub(crate) version: u16,
    pub(crate) birth: u64,
    pub(crate) about: MemberAttributes,
}

/// Why a peer handshake was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RejectReason {
    #[error("no common protocol version")]
    Version,
    #[error("it belongs to another cluster (another --initial-cluster or --initial-cluster-token)")]
    Cluster,
    #[error("the peer has an unexpected member ID")]
    Address,
    #[error("this member has left the cluster permanently")]
    Removed,
    #[error("this member came back with another data directory; remove it and add it again")]
    OtherData,
    #[error("it has too many connections")]
    Busy,
}

/// The response to a rejected peer handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandshakeRejected {
    pub(crate) reason: RejectReason,
}

#[cfg(test)]
mod tests {
    use super::{FRAME_KIND_TABLE, FrameError, FrameKind, append_frame, read};

    fn read_frame_from_bytes(bytes: &[u8]) -> Result<(FrameKind, Vec<u8>), FrameError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            let mut payload = Vec::new();
            let kind = read(&mut &*bytes, &mut payload).await?;
            Ok((kind, payload))
        })
    }

    #[test]
    fn frames_round_trip_and_corruption_is_detected() {
        for (kind, _, limit) in FRAME_KIND_TABLE {
            let payload = vec![7; limit.min(70_000)];
            let mut bytes = Vec::new();
            append_frame(&mut bytes, kind, &payload);
            assert!(matches!(read_frame_from_bytes(&bytes), Ok(found) if found == (kind, payload)));
            for at in [0, 4, 8, bytes.len() - 1] {
                let mut damaged = bytes.clone();
                damaged[at] ^= 0x40;
                assert!(
                    read_frame_from_bytes(&damaged).is_err(),
                    "{kind:?} with a flipped bit at {at}"
                );
            }
            assert!(read_frame_from_bytes(&bytes[..bytes.len() - 1]).is_err());
        }
    }

    #[test]
    fn first_frame_must_be_hello_or_info_request() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime");
        for (kind, ..) in FRAME_KIND_TABLE {
            let mut bytes = Vec::new();
            append_frame(&mut bytes, kind, &[]);
            // Declare a payload but omit it: an unexpected frame kind must be rejected from the header alone.
            bytes[0..4].copy_from_slice(&8_u32.to_be_bytes());
            let mut payload = Vec::new();
            let read = runtime.block_on(super::read_first(&mut &*bytes, &mut payload));
            let refused = matches!(read, Err(FrameError::Unexpected(found)) if found == kind);
            assert_eq!(
                refused,
                !matches!(kind, FrameKind::Hello | FrameKind::Question),
                "{kind:?}: {read:?}"
            );
        }
    }

    #[test]
    fn oversized_frame_is_rejected_before_allocation() {
        let mut bytes = u32::MAX.to_be_bytes().to_vec();
        bytes.extend_from_slice(&[0, 0, 0, 0, 6]);
        assert!(matches!(
            read_frame_from_bytes(&bytes),
            Err(FrameError::Size {
                kind: FrameKind::Message,
                ..
            })
        ));
        assert!(matches!(
            read_frame_from_bytes(b"GET / HTTP/1.1\r\n"),
            Err(FrameError::Http)
        ));
    }
}
