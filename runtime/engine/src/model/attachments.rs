//! The networks that a container is in, as its record has them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::model::services::LinkedService;

/// The id of the engine's own network.
pub(crate) const BRIDGE_NETWORK_ID: &str = "6272696467650000000000000000000000000000000000000000000000000001";

/// The name of the engine's own network.
pub(crate) const BRIDGE: &str = "bridge";

/// A network that a container is in when it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its id; the word for it as long as there is no such network.
    pub network: String,
    /// Its name.
    pub name: String,
    /// Further names in it.
    pub aliases: Vec<String>,
    /// The address that was asked for.
    pub ipv4: Option<Ipv4Addr>,
    /// The IPv6 address that was asked for.
    pub ipv6: Option<Ipv6Addr>,
    /// The hardware address that was asked for.
    pub mac: Option<[u8; 6]>,
    /// Names that only this container has for others, as it wrote them: `NAME:ALIAS`.
    pub links: Vec<TargetAlias>,
    /// Further addresses, which nobody gives out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// Options of the driver. None of them means anything here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// Another container by a name that one container has for it. In a network of users that one may come later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetAlias {
    /// Its id, or its name if it was not there yet.
    pub target: String,
    /// What it is called.
    pub alias: String,
    /// As it was asked for.
    pub word: String,
    /// It is no container, but a service that runs elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<LinkedService>,
}

/// A container that says nothing is in the engine's own network.
pub(crate) fn own_bridge() -> Vec<Attachment> {
    vec![Attachment::plain(BRIDGE_NETWORK_ID, BRIDGE)]
}

impl Attachment {
    /// Without any wishes.
    pub(crate) fn plain(network: &str, name: &str) -> Self {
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
        }
    }

    /// The network is the engine's own.
    #[must_use]
    pub fn is_default_bridge(&self) -> bool {
        self.network == BRIDGE_NETWORK_ID
    }
}
