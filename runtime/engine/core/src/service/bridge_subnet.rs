//! Selects the default bridge's subnet: the configured one, or one that the host does not use.

use std::collections::hash_map::DefaultHasher;
use std::fs;
use std::hash::{Hash, Hasher};
use std::io;

use berth_exec::netlink::{UsedSubnet, subnet_of_bridge, taken_subnets};
use berth_plan::ipam::overlap;
use berth_wire::address_pool::AddressPool;

use crate::host::atomic_write::write_atomically;
use crate::host::random::new_id;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::subnet::Subnet;

/// The file in the data directory that stores the selected subnet.
const SUBNET_FILE: &str = "subnet";

/// The subnet of a data directory that has been used, but does not record one.
const UNRECORDED_SUBNET: Subnet = Subnet {
    network: berth_upgrade::engine::FIXED_BRIDGE_NETWORK,
    prefix_len: 16,
};

/// Address pools searched in order for the default bridge's subnet. They avoid the subnets that Docker
/// allocates first. A /20 is ample: it has four times as many addresses as a Linux bridge can have ports.
const BRIDGE_SUBNET_POOLS: [AddressPool; 2] = [
    AddressPool::new([172, 24, 0, 0], 13, 20),
    AddressPool::new([192, 168, 0, 0], 16, 20),
];

/// Locations of the machine ID.
const MACHINE_ID_PATHS: [&str; 2] = ["/etc/machine-id", "/var/lib/dbus/machine-id"];

/// Length of a valid machine ID in hexadecimal digits. Used to reject the placeholder that a cloned disk has
/// before its first boot.
const MACHINE_ID_LEN: usize = 32;

/// The default bridge's subnet for this configuration. The data directory must exist.
pub(crate) fn bridge_subnet(config: &EngineConfig) -> Result<Subnet, EngineError> {
    if let Some(requested) = &config.subnet {
        return Ok(requested.parse()?);
    }
    let path = config.data_dir.join(SUBNET_FILE);
    let failed = |action: &'static str| {
        let path = path.clone();
        move |source| EngineError::Path { path, action, source }
    };
    let is_lost = match fs::read_to_string(&path) {
        // The subnet is then recovered from the existing bridge if possible.
        Ok(stored) if stored.trim().is_empty() => true,
        Ok(stored) => return Ok(stored.trim().parse()?),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("reading")(error)),
        Err(_) => false,
    };
    let has_run = !is_lost && config.data_dir.join(crate::service::records::VERSION_FILE).exists();
    let chosen = if has_run {
        UNRECORDED_SUBNET
    } else {
        select_initial_subnet(config, is_lost)?
    };
    write_atomically(&path, format!("{chosen}\n").as_bytes()).map_err(failed("writing"))?;
    Ok(chosen)
}

/// Reuses an existing bridge's subnet, or picks the first free one. Each host starts searching at its own
/// offset, so that container addresses tend to be unique across hosts.
fn select_initial_subnet(config: &EngineConfig, is_lost: bool) -> Result<Subnet, EngineError> {
    let failed = |error: berth_exec::NetworkError| EngineError::Host(error.into());
    if let Some(existing) = subnet_of_bridge(&config.bridge).map_err(failed)? {
        return Ok(Subnet {
            network: existing.address,
            prefix_len: existing.prefix_len,
        });
    }
    let taken = taken_subnets().map_err(failed)?;
    if is_lost && is_free(UNRECORDED_SUBNET, &taken) {
        return Ok(UNRECORDED_SUBNET);
    }
    let machine = MACHINE_ID_PATHS
        .iter()
        .find_map(|path| parse_machine_id(&fs::read_to_string(path).ok()?));
    // Without a machine ID, start from a random offset. The subnet is still stable, because it is saved.
    let start = subnet_search_offset(&machine.unwrap_or_else(new_id), &config.bridge);
    let pools = match &config.address_pools[..] {
        [] => &BRIDGE_SUBNET_POOLS[..],
        pools => pools,
    };
    Ok(choose_free_subnet(pools, &taken, start))
}

fn parse_machine_id(text: &str) -> Option<String> {
    let id = text.trim();
    let is_valid = id.len() == MACHINE_ID_LEN && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| id.to_owned())
}

/// Where the search for a free subnet starts: a hash of the machine ID and the bridge name. Engines on one
/// host thus start at different offsets and avoid taking a stopped engine's subnet.
fn subnet_search_offset(machine: &str, bridge: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (machine, bridge).hash(&mut hasher);
    hasher.finish()
}

/// The first free subnet at or after `start`.
fn choose_free_subnet(pools: &[AddressPool], taken: &[UsedSubnet], start: u64) -> Subnet {
    let subnets = pools.iter().flat_map(|pool| pool.subnets(start));
    let mut subnets = subnets.map(|(network, prefix_len)| Subnet { network, prefix_len });
    let preferred = subnets.clone().next().unwrap_or(UNRECORDED_SUBNET);
    // If all subnets are in use, return the first anyway. Bridge setup then fails with an error that names
    // the conflicting interface.
    subnets.find(|subnet| is_free(*subnet, taken)).unwrap_or(preferred)
}

fn is_free(subnet: Subnet, taken: &[UsedSubnet]) -> bool {
    let own = (subnet.network, subnet.prefix_len);
    let mut all = taken.iter().map(|taken| (taken.address, taken.prefix_len));
    !all.any(|taken| overlap(own, taken))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn used_subnet(address: [u8; 4], prefix_len: u8) -> UsedSubnet {
        UsedSubnet {
            address: address.into(),
            prefix_len,
        }
    }

    fn chosen_subnet(taken: &[UsedSubnet], start: u64) -> String {
        choose_free_subnet(&BRIDGE_SUBNET_POOLS, taken, start).to_string()
    }

    #[test]
    fn the_first_free_subnet_is_taken() {
        assert_eq!(chosen_subnet(&[], 0), "172.24.0.0/20");
        assert_eq!(chosen_subnet(&[], 127), "172.31.240.0/20");
        assert_eq!(chosen_subnet(&[], 128 + 17), "172.25.16.0/20");
        let vpn = used_subnet([172, 24, 4, 7], 24);
        assert_eq!(chosen_subnet(&[vpn], 0), "172.24.16.0/20");
        // The search for a free subnet wraps around at the end of the address pool.
        assert_eq!(
            chosen_subnet(&[vpn, used_subnet([172, 31, 0, 0], 16)], 127),
            "172.24.16.0/20"
        );
        let old = used_subnet([172, 29, 0, 1], 16);
        assert_eq!(chosen_subnet(&[old], 5 * 16 + 3), "172.30.0.0/20");
        let office = used_subnet([172, 16, 0, 0], 12);
        assert_eq!(chosen_subnet(&[office], 18), "192.168.32.0/20");
        let all = [office, used_subnet([192, 168, 0, 0], 16)];
        assert_eq!(chosen_subnet(&all, 3), "172.24.48.0/20", "refused later");
    }

    #[test]
    fn start_offset_depends_on_host_and_bridge() {
        let machines = (0..64_u32).map(|number| format!("{number:032x}"));
        let chosen: BTreeSet<String> = machines
            .map(|id| chosen_subnet(&[], subnet_search_offset(&id, "berth0")))
            .collect();
        assert!(chosen.len() > 32, "{chosen:?}");
        let machine = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        assert_eq!(
            subnet_search_offset(machine, "berth0"),
            subnet_search_offset(machine, "berth0")
        );
        assert_ne!(
            subnet_search_offset(machine, "berth0"),
            subnet_search_offset(machine, "berth1")
        );
    }

    #[test]
    fn invalid_machine_ids_are_ignored() {
        let id = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        assert_eq!(parse_machine_id(&format!("{id}\n")).as_deref(), Some(id));
        for other in ["", "uninitialized\n", "3d12"] {
            assert_eq!(parse_machine_id(other), None);
        }
    }
}
