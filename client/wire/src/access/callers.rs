//! What an engine tells the catalog of services about the containers that look services up.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::KeyScope;

/// A container that looks services up, or registers itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallingContainer {
    /// The full container ID.
    pub id: String,
    /// Its name, and its project's keys with those of its labels.
    pub scope: KeyScope,
    /// The names that it may register under; none if its record has none.
    pub service_names: Vec<String>,
    /// Its own addresses, starting with the one in its first network.
    pub addresses: Vec<IpAddr>,
    /// The host name inside it.
    pub hostname: String,
    /// Its stack or Compose project.
    pub project: Option<String>,
    /// The reason, while it is in maintenance.
    pub maintenance: Option<String>,
}

impl CallingContainer {
    /// The container's own spelling of a name that it may register under. As in lookups, case does not count.
    #[must_use]
    pub fn service_name(&self, name: &str) -> Option<&str> {
        let names = || self.service_names.iter().map(String::as_str);
        let exact = names().find(|own| *own == name);
        exact.or_else(|| names().find(|own| own.eq_ignore_ascii_case(name)))
    }
}

/// What an engine knows about its containers, which are given by their full IDs. No call blocks.
pub trait LocalEngine: Debug + Send + Sync {
    /// The container that has this address, in any network.
    fn container_at(&self, address: IpAddr) -> Option<String>;

    /// A running container.
    fn describe(&self, container: &str) -> Option<Arc<CallingContainer>>;

    /// Whether the container is in the default network, and not only to serve its published ports.
    fn is_on_default_network(&self, container: &str) -> bool;

    /// The address at which the container reaches `target` with this transport protocol, if it does.
    fn reachable_address(&self, container: &str, target: SocketAddr, protocol: &str) -> Option<SocketAddr>;

    /// Whether the container's project has a service or container of this lowercase name, even a stopped one.
    fn defines(&self, container: &str, name: &str) -> bool;
}
