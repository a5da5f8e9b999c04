//! Validates the create request of an overlay, apart from what depends on the cluster.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use berth_wire::docker::{IpamConfig, NetworkCreate};
use berth_wire::network::{Cidr, Overlay};

use crate::schema::{CommandError, to_json};

/// Size limit of a request as JSON, since every host keeps every overlay. Larger ones are refused.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Prefix lengths of `--subnet`; others are refused.
const SUBNET_PREFIX_LENGTHS: RangeInclusive<u8> = 8..=29;

/// Whether a subnet is free of unspecified, loopback, link-local, multicast and reserved addresses.
pub(super) fn is_usable(subnet: Cidr) -> bool {
    let special = [(0, 0, 8), (127, 0, 8), (169, 254, 16), (224, 0, 3)];
    let mut special = special
        .into_iter()
        .map(|(first, second, length)| Cidr::new(Ipv4Addr::new(first, second, 0, 0), length));
    !special.any(|other| other.overlaps(subnet))
}

/// The number of addresses in a subnet.
pub(super) fn address_count(subnet: Cidr) -> u32 {
    u32::MAX
        .checked_shr(subnet.prefix_len.into())
        .unwrap_or(0)
        .saturating_add(1)
}

/// Whether an address is in the subnet, and neither its network nor its broadcast address.
pub(super) fn is_assignable(subnet: Cidr, address: Ipv4Addr) -> bool {
    subnet.contains(address) && address != subnet.address && address != subnet.nth(address_count(subnet) - 1)
}

/// Whether `-o encrypted` is set, with any value but false.
pub(super) fn requires_encryption(options: &BTreeMap<String, String>) -> bool {
    options
        .get("encrypted")
        .is_some_and(|value| !["false", "0"].contains(&value.as_str()))
}

pub(super) fn not_in_subnet(address: Ipv4Addr) -> CommandError {
    CommandError::invalid(format!(
        "invalid address {address}: It does not belong to any of this network's subnets"
    ))
}

fn invalid(option: &str, value: &str, reason: &str) -> CommandError {
    CommandError::invalid(format!("invalid {option}: {value:?}: {reason}"))
}

fn ipam_configs(request: &NetworkCreate) -> impl Iterator<Item = &IpamConfig> {
    let configs = request.ipam.iter().flat_map(|ipam| &ipam.config);
    configs.filter(|config| **config != IpamConfig::default())
}

/// Turns a request into an overlay. `allocate` supplies the subnet if the request has none.
pub(super) fn parse_request(
    id: &str,
    created: i64,
    request: &NetworkCreate,
    allocate: impl FnOnce() -> Result<Cidr, CommandError>,
) -> Result<Overlay, CommandError> {
    check_metadata(request)?;
    check_features(request)?;

    // `check_features` has refused a request with more than one IPAM configuration.
    let config = ipam_configs(request).next();
    let subnet = match config {
        Some(config) => parse_subnet(&config.subnet)?,
        None => allocate()?,
    };

    let mut overlay = Overlay {
        id: id.to_owned(),
        name: request.name.clone(),
        created,
        subnet,
        gateway: subnet.nth(1),
        ip_range: None,
        auxiliary: BTreeMap::new(),
        has_chosen_subnet: config.is_some(),
        internal: request.internal,
        options: request.options.clone(),
        labels: request.labels.clone(),
    };
    if let Some(config) = config {
        apply_addresses(&mut overlay, config)?;
    }
    Ok(overlay)
}

/// Gives an overlay the gateway, auxiliary addresses and IP range that a request has chosen within its subnet.
fn apply_addresses(overlay: &mut Overlay, config: &IpamConfig) -> Result<(), CommandError> {
    let subnet = overlay.subnet;
    let parse_address = |option: &str, text: &str| match text.parse() {
        Ok(address) if is_assignable(subnet, address) => Ok(address),
        Ok(address) => Err(not_in_subnet(address)),
        Err(_) => Err(invalid(option, text, "not an IPv4 address")),
    };

    if !config.gateway.is_empty() {
        overlay.gateway = parse_address("gateway", &config.gateway)?;
    }
    for (name, text) in &config.auxiliary_addresses {
        let address = parse_address("auxiliary address", text)?;
        overlay.auxiliary.insert(name.clone(), address);
    }

    if !config.ip_range.is_empty() {
        let is_part = |part: &Cidr| part.prefix_len >= subnet.prefix_len && subnet.contains(part.address);
        let Some(part) = config.ip_range.parse().ok().filter(is_part) else {
            return Err(invalid("ip-range", &config.ip_range, "it is not a part of the subnet"));
        };
        overlay.ip_range = Some(part);
    }
    Ok(())
}

fn parse_subnet(text: &str) -> Result<Cidr, CommandError> {
    let reason = match text.parse::<Cidr>() {
        Err(_) if text.is_empty() => "every ip-range or gateway must have a corresponding subnet",
        Err(_) => "not in CIDR notation",
        Ok(subnet) if !SUBNET_PREFIX_LENGTHS.contains(&subnet.prefix_len) => "the prefix length must be from 8 to 29",
        Ok(subnet) if !is_usable(subnet) => "not a usable subnet for containers",
        Ok(subnet) => return Ok(subnet),
    };
    Err(invalid("subnet", text, reason))
}

/// Checks the request's size, name, scope and driver options.
fn check_metadata(request: &NetworkCreate) -> Result<(), CommandError> {
    if to_json(request).len() > MAX_REQUEST_BYTES {
        return Err(CommandError::invalid(
            "name, labels and options of a network are over the limit of 16 KiB",
        ));
    }

    let name = request.name.as_str();
    if name.trim().is_empty() || name.chars().any(|letter| letter.is_control() || letter == '/') {
        return Err(invalid("network name", name, "it is blank or has a slash in it"));
    }
    if ["bridge", "default", "host", "none"].contains(&name) {
        return Err(CommandError::forbidden(format!(
            "operation is not permitted on predefined {name} network"
        )));
    }

    if !["", "swarm", "global"].contains(&request.scope.as_str()) {
        return Err(invalid(
            "scope",
            &request.scope,
            "an overlay network has the scope swarm",
        ));
    }

    for (key, value) in &request.options {
        if key.starts_with("com.docker.network.bridge.") {
            return Err(invalid(
                "network option",
                key,
                "an overlay network takes no options of the bridge driver",
            ));
        }
        if key == "com.docker.network.internal" && !request.internal && !matches!(value.as_str(), "false" | "0") {
            return Err(invalid("network option", key, "only --internal isolates a network"));
        }
        // 68 bytes is the smallest MTU that IPv4 allows.
        if key == "com.docker.network.driver.mtu" && !matches!(value.parse::<u16>(), Ok(68..)) {
            return Err(invalid("MTU", value, "not a number of bytes from 68 to 65535"));
        }
    }
    Ok(())
}

/// Refuses what Docker's API can ask of a network, but Berth's overlays do not implement.
fn check_features(request: &NetworkCreate) -> Result<(), CommandError> {
    let ipam = request.ipam.as_ref();
    if let Some(ipam) = ipam.filter(|ipam| !["", "default"].contains(&ipam.driver.as_str())) {
        return Err(CommandError::not_found(format!("plugin {:?} not found", ipam.driver)));
    }

    let has_config_source = request
        .config_from
        .as_ref()
        .is_some_and(|from| !from.network.is_empty());
    let has_ipv6_subnet = ipam_configs(request).any(|config| config.subnet.contains(':'));
    let ipam_options = ipam.and_then(|ipam| ipam.options.as_ref());
    let unsupported = [
        (request.ingress, "an ingress network"),
        (
            request.config_only || has_config_source,
            "a config-only network (ConfigOnly, ConfigFrom)",
        ),
        (
            request.enable_ipv4 == Some(false),
            "a network without IPv4 (EnableIPv4)",
        ),
        (
            request.enable_ipv6 == Some(true) || has_ipv6_subnet,
            "IPv6 in an overlay network",
        ),
        (
            ipam_configs(request).count() > 1,
            "more than one IPv4 subnet of a network",
        ),
        (
            ipam_options.is_some_and(|options| !options.is_empty()),
            "an option of the IPAM driver",
        ),
    ];

    match unsupported.into_iter().find(|(is_requested, _)| *is_requested) {
        Some((_, feature)) => Err(CommandError::invalid(format!("not supported: {feature}"))),
        None => Ok(()),
    }
}
