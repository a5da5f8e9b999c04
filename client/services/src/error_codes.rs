//! The etcd v2 error codes that service discovery code checks for.

/// The key does not exist.
pub const KEY_NOT_FOUND: u16 = 100;
/// The key does not match `prevValue` or `prevIndex`.
pub const COMPARE_FAILED: u16 = 101;
/// The key to be created already exists.
pub const KEY_EXISTS: u16 = 105;
/// The caller lacks permission.
pub const UNAUTHORIZED: u16 = 110;
/// The watch index is older than the store's event history.
pub const HISTORY_CLEARED: u16 = 401;
/// Codes from this one up mean that the store failed to process the request, not that it rejected it.
pub const FIRST_RAFT_ERROR: u16 = 300;
