//! etcd's v2 API: keys, members, users, statistics, and the modules for locks and leaders.

pub(crate) mod auth;
pub(crate) mod feed;
pub(crate) mod keys;
pub(crate) mod keys_parse;
pub(crate) mod leader;
pub(crate) mod lock;
pub(crate) mod members;
pub(crate) mod stats;
pub(crate) mod transaction;
pub(crate) mod watch;
