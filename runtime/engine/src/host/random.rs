//! Random bytes and IDs from `getrandom`.

use crate::model::names::id_from_random_bytes;

/// 32 random bytes.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    let mut filled = 0;
    while filled < bytes.len() {
        // The kernel's generator is ready by the time a daemon runs; an interrupted call is repeated.
        filled += rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty()).unwrap_or(0);
    }
    bytes
}

/// A new random ID.
pub(crate) fn new_id() -> String {
    id_from_random_bytes(&random_bytes())
}
