//! Key-value commands, and the locks and elections built on them.

#[cfg(target_os = "linux")]
pub(crate) mod elect;
pub(crate) mod etcdctl;
pub(crate) mod keyspaces;
pub(crate) mod kv;
#[cfg(target_os = "linux")]
pub(crate) mod lock;
#[cfg(target_os = "linux")]
pub(crate) mod store_module;
pub(crate) mod transfer;
mod v3;
