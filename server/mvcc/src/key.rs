//! The bytes of a key, which its versions, the map of keys and its lease share.

use std::borrow::Borrow;
use std::cmp::Ordering;
use triomphe::ThinArc;

/// A key; a clone is cheap and takes one word.
#[derive(Clone, Debug)]
pub(crate) struct SharedKey(ThinArc<(), u8>);

impl From<&[u8]> for SharedKey {
    fn from(bytes: &[u8]) -> SharedKey {
        SharedKey(ThinArc::from_header_and_slice((), bytes))
    }
}

impl AsRef<[u8]> for SharedKey {
    fn as_ref(&self) -> &[u8] {
        &self.0.slice
    }
}

impl Borrow<[u8]> for SharedKey {
    fn borrow(&self) -> &[u8] {
        self.as_ref()
    }
}

// The order is that of the bytes alone, as `Borrow` demands.
impl Ord for SharedKey {
    fn cmp(&self, other: &SharedKey) -> Ordering {
        self.as_ref().cmp(other.as_ref())
    }
}

impl PartialOrd for SharedKey {
    fn partial_cmp(&self, other: &SharedKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SharedKey {
    fn eq(&self, other: &SharedKey) -> bool {
        self.as_ref() == other.as_ref()
    }
}

impl Eq for SharedKey {}
