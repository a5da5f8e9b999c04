//! Commands on containers and images.

mod backups;
pub(crate) mod build;
pub(crate) mod cluster_network;
pub(crate) mod containers;
pub(crate) mod docker_config;
pub(crate) mod groups;
pub(crate) mod hints;
pub(crate) mod images;
pub(crate) mod output;
mod promote;
pub(crate) mod proxies;
pub(crate) mod prune;
pub(crate) mod registry;
pub(crate) mod run_request;
pub(crate) mod stats;
pub(crate) mod system;
