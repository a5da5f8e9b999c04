//! One version of a key, shared by the map of keys, the history and every reader.

use berth_etcd3::kv::KeyValue;
use bytes::Bytes;
use std::sync::Arc;

/// What a version costs in memory beside its key and value, its place in the map or the history included.
const OVERHEAD_BYTES: u64 = 200;

/// A key as one revision left it; a clone is cheap. The version of a deleted key is a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version(Arc<Fields>);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fields {
    pub(crate) key: Arc<[u8]>,
    pub(crate) value: Box<[u8]>,
    pub(crate) created: i64,
    pub(crate) modified: i64,
    pub(crate) number: i64,
    pub(crate) lease: i64,
    pub(crate) order: u32,
}

/// Lends a value to [`Bytes`].
struct ValueOf(Version);

impl AsRef<[u8]> for ValueOf {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

impl Version {
    pub(crate) fn new(fields: Fields) -> Version {
        Version(Arc::new(fields))
    }

    pub(crate) fn tombstone(key: Arc<[u8]>, modified: i64, order: u32) -> Version {
        Version::new(Fields {
            key,
            value: Box::default(),
            created: 0,
            modified,
            number: 0,
            lease: 0,
            order,
        })
    }

    /// Whether both are clones of one version.
    pub(crate) fn is_same(&self, other: &Version) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.0.key
    }

    pub(crate) fn shared_key(&self) -> Arc<[u8]> {
        Arc::clone(&self.0.key)
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        &self.0.value
    }

    /// `create_revision`.
    pub fn created(&self) -> i64 {
        self.0.created
    }

    /// `mod_revision`.
    pub fn modified(&self) -> i64 {
        self.0.modified
    }

    /// Its place among the changes of its revision, from 0: etcd's sub revision.
    pub fn order(&self) -> u32 {
        self.0.order
    }

    /// `version`: how often the key was written since it was created.
    pub fn number(&self) -> i64 {
        self.0.number
    }

    /// The lease that it hangs on, or 0.
    pub fn lease(&self) -> i64 {
        self.0.lease
    }

    /// Whether it stands for a delete.
    pub fn is_tombstone(&self) -> bool {
        self.0.number == 0
    }

    /// What it counts towards the quota, in bytes.
    pub fn bytes(&self) -> u64 {
        (self.0.key.len() + self.0.value.len()) as u64 + OVERHEAD_BYTES
    }

    /// As clients see it. Key and value are not copied.
    pub fn message(&self) -> KeyValue {
        KeyValue {
            value: Bytes::from_owner(ValueOf(self.clone())),
            ..self.message_without_value()
        }
    }

    pub(crate) fn message_without_value(&self) -> KeyValue {
        KeyValue {
            key: Bytes::from_owner(self.shared_key()),
            create_revision: self.0.created,
            mod_revision: self.0.modified,
            version: self.0.number,
            value: Bytes::new(),
            lease: self.0.lease,
        }
    }

    /// Different, all but certainly, for different versions.
    pub(crate) fn digest(&self) -> u64 {
        let Fields { key, value, .. } = &*self.0;
        let numbers = [self.created(), self.modified(), self.number(), self.lease()];
        let hash = numbers
            .into_iter()
            .map(i64::cast_unsigned)
            .fold(self.order().into(), mix);
        [&key[..], value].into_iter().fold(hash, |hash, bytes| {
            let (words, rest) = bytes.as_chunks::<8>();
            let words = words.iter().map(|word| u64::from_le_bytes(*word));
            let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
            words.chain([rest, bytes.len() as u64]).fold(hash, mix)
        })
    }
}

/// A hash with one more word: to compare states, not to resist an enemy.
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_add(1).wrapping_mul(0xd6e8_feb8_6659_fd93);
    product ^ (product >> 32)
}
