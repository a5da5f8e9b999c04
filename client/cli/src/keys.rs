//! Key-value commands, and the locks and elections built on them.

pub(crate) mod elect;
pub(crate) mod etcdctl;
pub(crate) mod keyspaces;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod store_module;
pub(crate) mod transfer;
mod v3;
