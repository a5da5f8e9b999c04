//! One version of a key, shared by the key index, the history and all readers.

use crate::key::SharedKey;
use berth_etcd3::kv::KeyValue;
use bytes::Bytes;
use triomphe::ThinArc;

/// Estimated bytes of memory per key version beyond the key and value, including its entry in the key index or history.
const OVERHEAD_BYTES: u64 = 200;

/// Minimum size for a value to be shared between two versions of a key. Smaller values are copied, because
/// sharing keeps the whole earlier version in memory.
const MIN_SHARED_BYTES: usize = 1 << 10;

/// A key's state at one revision; a tombstone if the key was deleted. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Version(ThinArc<Header, u8>);

#[derive(Debug)]
struct Header {
    fields: VersionFields,
    /// The earlier version of the key that stores the value bytes, if this version reuses its value.
    value_owner: Option<Version>,
}

impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        self.fields() == other.fields() && self.value() == other.value()
    }
}

impl Eq for Version {}

/// All fields of a version except the value, which follows in the same allocation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VersionFields {
    pub(crate) key: SharedKey,
    pub(crate) created: i64,
    pub(crate) modified: i64,
    pub(crate) number: i64,
    pub(crate) lease: i64,
    pub(crate) sub_revision: u32,
}

/// Lets [`Bytes`] reference a version's value without copying it.
struct ValueRef(Version);

impl AsRef<[u8]> for ValueRef {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

impl Version {
    pub(crate) fn new(fields: VersionFields, value: &[u8]) -> Version {
        Version(ThinArc::from_header_and_slice(
            Header {
                fields,
                value_owner: None,
            },
            value,
        ))
    }

    /// Creates a new version of the key with the same value, for a put with `ignore_value`. A large value is
    /// shared, so that a tiny request cannot cause a large copy.
    pub(crate) fn with_same_value(&self, fields: VersionFields) -> Version {
        if self.value().len() < MIN_SHARED_BYTES {
            return Version::new(fields, self.value());
        }
        let value_owner = Some(self.version_storing_value().clone());
        Version(ThinArc::from_header_and_slice(Header { fields, value_owner }, &[]))
    }

    fn version_storing_value(&self) -> &Version {
        self.0.header.header.value_owner.as_ref().unwrap_or(self)
    }

    fn fields(&self) -> &VersionFields {
        &self.0.header.header.fields
    }

    pub(crate) fn tombstone(key: SharedKey, modified: i64, order: u32) -> Version {
        let fields = VersionFields {
            key,
            created: 0,
            modified,
            number: 0,
            lease: 0,
            sub_revision: order,
        };
        Version::new(fields, &[])
    }

    /// The etcd key that this version belongs to.
    pub fn key(&self) -> &[u8] {
        self.fields().key.as_ref()
    }

    pub(crate) fn shared_key(&self) -> SharedKey {
        self.fields().key.clone()
    }

    /// The key's value in this version.
    pub fn value(&self) -> &[u8] {
        &self.version_storing_value().0.slice
    }

    /// The revision at which the key was created.
    pub fn create_revision(&self) -> i64 {
        self.fields().created
    }

    /// The revision at which this version was written.
    pub fn mod_revision(&self) -> i64 {
        self.fields().modified
    }

    /// etcd's sub revision: the zero-based position among the changes of one revision.
    pub fn sub_revision(&self) -> u32 {
        self.fields().sub_revision
    }

    /// etcd's `version` field: the number of writes to the key since it was created.
    pub fn version_number(&self) -> i64 {
        self.fields().number
    }

    /// The id of the attached lease, or 0.
    pub fn lease(&self) -> i64 {
        self.fields().lease
    }

    /// Whether this version records a delete.
    pub fn is_tombstone(&self) -> bool {
        self.fields().number == 0
    }

    /// The bytes that this version counts towards the quota.
    pub fn bytes(&self) -> u64 {
        (self.key().len() + self.value().len()) as u64 + OVERHEAD_BYTES
    }

    /// Converts to the protobuf `KeyValue` without copying the key or value.
    pub fn to_key_value(&self) -> KeyValue {
        KeyValue {
            value: Bytes::from_owner(ValueRef(self.clone())),
            ..self.to_key_value_without_value()
        }
    }

    pub(crate) fn to_key_value_without_value(&self) -> KeyValue {
        KeyValue {
            key: Bytes::from_owner(self.shared_key()),
            create_revision: self.fields().created,
            mod_revision: self.fields().modified,
            version: self.fields().number,
            value: Bytes::new(),
            lease: self.fields().lease,
        }
    }

    /// A hash that almost certainly differs between different versions.
    pub(crate) fn digest(&self) -> u64 {
        let numbers = [
            self.create_revision(),
            self.mod_revision(),
            self.version_number(),
            self.lease(),
        ];
        let hash = numbers
            .into_iter()
            .map(i64::cast_unsigned)
            .fold(self.sub_revision().into(), mix_into_hash);
        [self.key(), self.value()].into_iter().fold(hash, |hash, bytes| {
            let (words, rest) = bytes.as_chunks::<8>();
            let words = words.iter().map(|word| u64::from_le_bytes(*word));
            let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
            words.chain([rest, bytes.len() as u64]).fold(hash, mix_into_hash)
        })
    }
}

/// Mixes a `u64` into a hash. For comparing states only; not cryptographic.
pub(crate) fn mix_into_hash(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_add(1).wrapping_mul(0xd6e8_feb8_6659_fd93);
    product ^ (product >> 32)
}
