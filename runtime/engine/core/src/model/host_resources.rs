//! An engine's host resources, and conflict detection between engines.

use std::fmt;

use berth_plan::ipam::overlap;
use serde::{Deserialize, Serialize};

use crate::model::subnet::Subnet;

/// Advice on the flags that a second engine on the same host needs.
pub const SECOND_ENGINE_HINT: &str = "a second engine on this host needs a --data-dir, --run-dir, --socket, --bridge, --table and --cgroup-parent of its own";

/// Hint added to the error when the subnet conflicts with another engine's.
pub(crate) const SUBNET_CONFLICT_HINT: &str = "choose other addresses with --subnet";

/// The host resources that an engine uses. Stored in its run directory, so that other engines can detect conflicts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostResources {
    pub(crate) process: u32,
    pub(crate) data_dir: String,
    pub(crate) bridge: String,
    pub(crate) table: String,
    pub(crate) cgroup_parent: String,
    pub(crate) subnet: String,
}

/// A resource claimed by two engines, and how to resolve that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceConflict {
    pub(crate) resource: String,
    pub(crate) advice: &'static str,
}

impl HostResources {
    /// The first resource that `other` also uses. Bridges, tables and subnets conflict only within a network
    /// namespace; cgroups are host-wide. Unknown values never conflict.
    pub(crate) fn conflict_with(&self, other: &Self, same_network: bool) -> Option<ResourceConflict> {
        let same = |kind: &str, own: &str, others: &str| {
            let (own, others) = (own.trim_matches('/'), others.trim_matches('/'));
            (!own.is_empty() && own == others).then(|| ResourceConflict {
                resource: format!("{kind} {own:?}"),
                advice: SECOND_ENGINE_HINT,
            })
        };
        let group = same("cgroup", &self.cgroup_parent, &other.cgroup_parent);
        if !same_network {
            return group;
        }
        same("bridge", &self.bridge, &other.bridge)
            .or_else(|| same("nftables table", &self.table, &other.table))
            .or(group)
            .or_else(|| self.subnet_conflict(other))
    }

    fn subnet_conflict(&self, other: &Self) -> Option<ResourceConflict> {
        let read = |text: &str| {
            text.parse()
                .ok()
                .map(|subnet: Subnet| (subnet.network, subnet.prefix_len))
        };
        let (own, others) = (read(&self.subnet)?, read(&other.subnet)?);
        overlap(own, others).then(|| ResourceConflict {
            resource: format!("subnet {}", other.subnet),
            advice: SUBNET_CONFLICT_HINT,
        })
    }
}

/// Describes another engine on this host in an error about a resource conflict.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherEngine {
    /// The data directory; empty if unknown.
    pub data_dir: String,
    /// The engine's PID.
    pub process: Option<u32>,
    /// The engine has exited, but its containers are still running.
    pub has_exited: bool,
}

impl fmt::Display for OtherEngine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.data_dir.is_empty() {
            formatter.write_str("another engine")?;
        } else {
            write!(formatter, "the engine with the data directory {}", self.data_dir)?;
        }
        match self.process {
            _ if self.has_exited => formatter.write_str(", which has exited but whose containers are still running"),
            Some(process) => write!(formatter, " (process {process})"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_host_resources(bridge: &str, table: &str, cgroup_parent: &str, subnet: &str) -> HostResources {
        HostResources {
            bridge: bridge.to_owned(),
            table: table.to_owned(),
            cgroup_parent: cgroup_parent.to_owned(),
            subnet: subnet.to_owned(),
            ..HostResources::default()
        }
    }

    #[test]
    fn shared_resources_conflict() {
        let first = test_host_resources("berth0", "berth", "berth", "172.29.0.0/16");
        let conflict = |bridge, table, group, subnet, same_network| {
            let second = test_host_resources(bridge, table, group, subnet);
            second
                .conflict_with(&first, same_network)
                .map(|conflict| conflict.resource)
        };
        assert_eq!(conflict("b1", "t1", "c1", "172.30.0.0/16", true), None);
        let bridge = conflict("berth0", "berth", "berth", "172.29.0.0/16", true);
        assert_eq!(bridge.as_deref(), Some("bridge \"berth0\""));
        let table = conflict("b1", "berth", "berth", "", true);
        assert_eq!(table.as_deref(), Some("nftables table \"berth\""));
        let group = Some("cgroup \"berth\"".to_owned());
        assert_eq!(conflict("b1", "t1", "/berth", "", true), group);
        let subnet = conflict("b1", "t1", "c1", "172.29.16.0/20", true);
        assert_eq!(subnet.as_deref(), Some("subnet 172.29.0.0/16"));
        // In separate network namespaces only cgroups can conflict.
        assert_eq!(conflict("berth0", "berth", "c1", "172.29.0.0/16", false), None);
        assert_eq!(conflict("berth0", "berth", "berth", "", false), group);
        // There is no conflict with an engine whose resources are unknown.
        let second = test_host_resources("berth0", "berth", "berth", "172.29.0.0/16");
        assert_eq!(second.conflict_with(&HostResources::default(), true), None);
    }

    #[test]
    fn other_engine_is_described() {
        let mut other = OtherEngine::default();
        assert_eq!(other.to_string(), "another engine");
        other.data_dir = "/data".to_owned();
        other.process = Some(7);
        let named = "the engine with the data directory /data";
        assert_eq!(other.to_string(), format!("{named} (process 7)"));
        other.has_exited = true;
        assert_eq!(
            other.to_string(),
            format!("{named}, which has exited but whose containers are still running")
        );
    }
}
