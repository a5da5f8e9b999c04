//! Random bytes and IDs from `getrandom`.

use crate::model::names::id_from_random_bytes;

/// 32 random bytes.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    let mut filled = 0;
    while filled < bytes.len() {
        // Retry on error: only `EINTR` is expected, because the kernel's RNG is initialized before any daemon runs.
        filled += rustix::rand::getrandom(&mut bytes[filled..], rustix::rand::GetRandomFlags::empty()).unwrap_or(0);
    }
    bytes
}

/// A new random ID.
pub(crate) fn new_id() -> String {
    id_from_random_bytes(&random_bytes())
}
