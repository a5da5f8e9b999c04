//! The subnet of the default bridge.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// Why a subnet cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("subnet {subnet:?}: {reason}")]
pub struct SubnetError {
    /// The rejected subnet string.
    pub subnet: String,
    /// Why the subnet is invalid.
    pub reason: &'static str,
}

/// A validated IPv4 subnet with space for the gateway and at least one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    /// The network address.
    pub network: Ipv4Addr,
    /// The length of the prefix, 8 to 29.
    pub prefix_len: u8,
}

impl Subnet {
    /// The address of the bridge itself: the first usable one.
    #[must_use]
    pub fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.network) + 1)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.network, self.prefix_len)
    }
}

impl FromStr for Subnet {
    type Err = SubnetError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |reason| SubnetError {
            subnet: text.to_owned(),
            reason,
        };
        let (network, length) = text
            .split_once('/')
            .ok_or_else(|| invalid("a prefix length is missing"))?;
        let network: Ipv4Addr = network
            .parse()
            .map_err(|_| invalid("the address is not an IPv4 address"))?;
        let prefix_len: u8 = length
            .parse()
            .map_err(|_| invalid("the prefix length is not a number"))?;
        if !(8..=29).contains(&prefix_len) {
            return Err(invalid("the prefix length must be from 8 to 29"));
        }
        if u32::from(network) & (u32::MAX >> prefix_len) != 0 {
            return Err(invalid("bits of the host part are set"));
        }
        Ok(Self { network, prefix_len })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_validates_subnets() {
        let check = |text: &str| match text.parse::<Subnet>() {
            Ok(subnet) => format!("{} gateway {}", subnet.prefix_len, subnet.gateway()),
            Err(error) => error.to_string(),
        };
        assert_eq!(check("172.29.0.0/16"), "16 gateway 172.29.0.1");
        assert_eq!(check("10.0.0.8/29"), "29 gateway 10.0.0.9");
        assert_eq!(
            check("10.0.0.1/24"),
            "subnet \"10.0.0.1/24\": bits of the host part are set"
        );
        assert_eq!(
            check("10.0.0.0/31"),
            "subnet \"10.0.0.0/31\": the prefix length must be from 8 to 29"
        );
        assert_eq!(check("x/16"), "subnet \"x/16\": the address is not an IPv4 address");
        assert_eq!(check("10.0.0.0"), "subnet \"10.0.0.0\": a prefix length is missing");
    }
}
