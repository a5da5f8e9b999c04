//! Numbers of the keys API's errors, as far as commands act on them.

/// The store has no such key, or no longer.
pub const KEY_NOT_FOUND: u16 = 100;
/// The key has another value or index than the write wants.
pub const COMPARE_FAILED: u16 = 101;
/// A key that was to be new is there.
pub const KEY_EXISTS: u16 = 105;
/// The history of the store no longer reaches back to where a watch went on.
pub const HISTORY_CLEARED: u16 = 401;
/// From this number on the store says that it could not carry a request out, not that it refuses it.
pub const FIRST_RAFT_ERROR: u16 = 300;
