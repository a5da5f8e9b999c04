//! Messages of the services that the client provides on its session connection: files (`fsutil.types`,
//! `moby.filesync.v1`), credentials and secrets.

use std::collections::BTreeMap;

use prost::Message;

/// Packet types of BuildKit's file transfer protocol (`fsutil.types.Packet.PacketType`).
pub(crate) const PACKET_STAT: i32 = 0;
pub(crate) const PACKET_REQUEST: i32 = 1;
pub(crate) const PACKET_DATA: i32 = 2;
pub(crate) const PACKET_FINISH: i32 = 3;
pub(crate) const PACKET_ERROR: i32 = 4;

/// A message of BuildKit's file transfer protocol (`fsutil.types.Packet`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct FileTransferPacket {
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
    #[prost(message, optional, tag = "2")]
    pub(crate) stat: Option<Stat>,
    #[prost(uint32, tag = "3")]
    pub(crate) id: u32,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: bytes::Bytes,
}

/// `fsutil.types.Stat`. `mode` uses Go's `os.FileMode` bits.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Stat {
    /// The file's path, as bytes because file names need not be valid UTF-8.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) path: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(crate) mode: u32,
    #[prost(uint32, tag = "3")]
    pub(crate) uid: u32,
    #[prost(uint32, tag = "4")]
    pub(crate) gid: u32,
    #[prost(int64, tag = "5")]
    pub(crate) size: i64,
    /// The file's modification time, in Unix nanoseconds.
    #[prost(int64, tag = "6")]
    pub(crate) modified: i64,
    #[prost(bytes = "vec", tag = "7")]
    pub(crate) link: Vec<u8>,
    #[prost(int64, tag = "8")]
    pub(crate) major: i64,
    #[prost(int64, tag = "9")]
    pub(crate) minor: i64,
    #[prost(btree_map = "string, bytes", tag = "10")]
    pub(crate) attributes: BTreeMap<String, Vec<u8>>,
}

/// A chunk of raw bytes: the `BytesMessage` type that several BuildKit services use.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BytesChunk {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) data: bytes::Bytes,
}

/// Asks the client for a registry's credentials (`moby.filesync.v1.CredentialsRequest`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CredentialsRequest {
    #[prost(string, tag = "1")]
    pub(crate) host: String,
}

/// The client's credentials for a registry (`moby.filesync.v1.CredentialsResponse`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CredentialsResponse {
    #[prost(string, tag = "1")]
    pub(crate) username: String,
    #[prost(string, tag = "2")]
    pub(crate) secret: String,
}

/// Asks the client for a build secret (`moby.buildkit.secrets.v1.GetSecretRequest`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct GetSecretRequest {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
}

/// The contents of a build secret (`moby.buildkit.secrets.v1.GetSecretResponse`).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct GetSecretResponse {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) data: Vec<u8>,
}
