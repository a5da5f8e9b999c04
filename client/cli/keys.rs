//! Commands on the store's keys, and what is built on them: locks and elections.

pub(crate) mod elect;
pub(crate) mod etcdctl;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod store_module;
pub(crate) mod transfer;
