//! A container's stored network attachments.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::model::services::LinkedService;

/// ID of the default bridge network.
pub(crate) const BRIDGE_NETWORK_ID: &str = "6272696467650000000000000000000000000000000000000000000000000001";

/// Name of the default bridge network.
pub(crate) const BRIDGE_NETWORK_NAME: &str = "bridge";

/// A network that a container joins when it starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The network ID, or the client's reference while the network does not exist.
    pub network: String,
    /// The network name.
    pub name: String,
    /// The container's DNS aliases on this network.
    pub aliases: Vec<String>,
    /// The requested static IPv4 address.
    pub ipv4: Option<Ipv4Addr>,
    /// The requested static IPv6 address.
    pub ipv6: Option<Ipv6Addr>,
    /// The requested MAC address.
    pub mac: Option<[u8; 6]>,
    /// Links (`NAME:ALIAS`), which only this container can resolve.
    pub links: Vec<ContainerLink>,
    /// Additional link-local addresses, not managed by IPAM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// Driver options; stored but ignored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// Of the networks that are not internal, the one with the highest has the default route and the published ports.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gw_priority: i64,
    /// The address that the cluster has assigned in an overlay, kept until the container leaves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claimed: Option<Ipv4Addr>,
}

/// A link: one container's alias for another. On a user-defined network the target may be created later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerLink {
    /// ID of the container that the alias refers to, or its name if it did not exist yet.
    pub target: String,
    /// The alias that resolves to the `target` container.
    pub alias: String,
    /// The link as the client wrote it.
    pub word: String,
    /// Set if the link points to a remote service instead of a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<LinkedService>,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// The default attachment: the default bridge network.
pub(crate) fn default_attachments() -> Vec<Attachment> {
    vec![Attachment::without_options(BRIDGE_NETWORK_ID, BRIDGE_NETWORK_NAME)]
}

impl Attachment {
    /// An attachment with no options.
    pub(crate) fn without_options(network: &str, name: &str) -> Self {
        Self {
            network: network.to_owned(),
            name: name.to_owned(),
            aliases: Vec::new(),
            ipv4: None,
            ipv6: None,
            mac: None,
            links: Vec::new(),
            link_local: Vec::new(),
            options: BTreeMap::new(),
            gw_priority: 0,
            claimed: None,
        }
    }

    /// Whether this is the default bridge network.
    #[must_use]
    pub fn is_default_bridge(&self) -> bool {
        self.network == BRIDGE_NETWORK_ID
    }
}
