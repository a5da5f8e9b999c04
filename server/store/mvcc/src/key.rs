//! Reference-counted key bytes, shared by the key's versions, the key index and its lease.

use std::borrow::Borrow;
use std::cmp::Ordering;
use triomphe::ThinArc;

/// A reference-counted key: pointer-sized and cheap to clone.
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

// Compare only the key bytes: `Borrow` requires the same ordering as the borrowed form.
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
