//! The addresses of an engine's own bridge: those that were asked for, or a subnet that the host does not use.

use std::collections::hash_map::DefaultHasher;
use std::fs;
use std::hash::{Hash, Hasher};
use std::io;
use std::net::Ipv4Addr;

use berth_exec::netlink::{UsedSubnet, subnet_of_bridge, taken_subnets};
use berth_plan::ipam::overlap;

use crate::host::atomic_write::write_atomically;
use crate::host::random::new_id;
use crate::model::address_pool::AddressPool;
use crate::model::config::EngineConfig;
use crate::model::error::EngineError;
use crate::model::subnet::Subnet;

/// Where the choice is kept, in the data directory.
const FILE: &str = "subnet";

/// What engines had before they chose.
const LEGACY_SUBNET: Subnet = Subnet {
    network: Ipv4Addr::new(172, 29, 0, 0),
    prefix_len: 16,
};

/// Where a new engine looks for a subnet, one after the other. Docker begins elsewhere. Each subnet has room for four times the
/// containers that the kernel connects to one bridge.
const POOLS: [AddressPool; 2] = [
    AddressPool::new([172, 24, 0, 0], 13, 20),
    AddressPool::new([192, 168, 0, 0], 16, 20),
];

/// Where hosts keep the number that no other host has.
const MACHINE_ID_PATHS: [&str; 2] = ["/etc/machine-id", "/var/lib/dbus/machine-id"];

/// Its length in hexadecimal digits. Before the first boot of a copied disk there is another word.
const MACHINE_ID_LEN: usize = 32;

/// The subnet of the engine with this configuration. Its data directory is there.
pub(crate) fn bridge_subnet(config: &EngineConfig) -> Result<Subnet, EngineError> {
    if let Some(requested) = &config.subnet {
        return Ok(requested.parse()?);
    }
    let path = config.data_dir.join(FILE);
    let failed = |action: &'static str| {
        let path = path.clone();
        move |source| EngineError::Path { path, action, source }
    };
    let is_lost = match fs::read_to_string(&path) {
        // A full disk or a power cut has taken it from an older berth: the bridge may tell.
        Ok(stored) if stored.trim().is_empty() => true,
        Ok(stored) => return Ok(stored.trim().parse()?),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("reading")(error)),
        Err(_) => false,
    };
    let has_run = !is_lost
        && config
            .data_dir
            .join(crate::service::records::VERSION_FILE)
            .exists();
    let chosen = if has_run {
        LEGACY_SUBNET
    } else {
        first_subnet(config, is_lost)?
    };
    write_atomically(&path, format!("{chosen}\n").as_bytes()).map_err(failed("writing"))?;
    Ok(chosen)
}

/// That of a bridge of this name which an engine has left, or the first free one from a place that is another on another host:
/// addresses of containers travel, and should mean one container.
fn first_subnet(config: &EngineConfig, is_lost: bool) -> Result<Subnet, EngineError> {
    let failed = |error: berth_exec::NetworkError| EngineError::Host(error.into());
    if let Some(existing) = subnet_of_bridge(&config.bridge).map_err(failed)? {
        return Ok(Subnet {
            network: existing.address,
            prefix_len: existing.prefix_len,
        });
    }
    let taken = taken_subnets().map_err(failed)?;
    // Only those berths could lose it that took this one first, and had no pools.
    if is_lost && is_free(LEGACY_SUBNET, &taken) {
        return Ok(LEGACY_SUBNET);
    }
    let machine = MACHINE_ID_PATHS
        .iter()
        .find_map(|path| machine_id(&fs::read_to_string(path).ok()?));
    // The choice is kept, so that any will do once.
    let start = start_offset(&machine.unwrap_or_else(new_id), &config.bridge);
    let pools = match &config.address_pools[..] {
        [] => &POOLS[..],
        pools => pools,
    };
    Ok(choose(pools, &taken, start))
}

fn machine_id(text: &str) -> Option<String> {
    let id = text.trim();
    let is_valid = id.len() == MACHINE_ID_LEN && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| id.to_owned())
}

/// Where to begin. Engines beside each other have bridges of other names: one that is away finds its subnet free again.
fn start_offset(machine: &str, bridge: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (machine, bridge).hash(&mut hasher);
    hasher.finish()
}

/// The first free one from this place on.
fn choose(pools: &[AddressPool], taken: &[UsedSubnet], start: u64) -> Subnet {
    let subnets = pools.iter().flat_map(|pool| pool.subnets(start));
    let mut subnets = subnets.map(|(network, prefix_len)| Subnet { network, prefix_len });
    let preferred = subnets.clone().next().unwrap_or(LEGACY_SUBNET);
    // Where all are taken the usual one is as good as any, and is refused with the name of an interface that has it.
    subnets
        .find(|subnet| is_free(*subnet, taken))
        .unwrap_or(preferred)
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

    fn taken(address: [u8; 4], prefix_len: u8) -> UsedSubnet {
        UsedSubnet {
            address: address.into(),
            prefix_len,
        }
    }

    fn chosen(taken: &[UsedSubnet], start: u64) -> String {
        choose(&POOLS, taken, start).to_string()
    }

    #[test]
    fn the_first_free_subnet_is_taken() {
        assert_eq!(chosen(&[], 0), "172.24.0.0/20");
        assert_eq!(chosen(&[], 127), "172.31.240.0/20");
        assert_eq!(chosen(&[], 128 + 17), "172.25.16.0/20");
        let vpn = taken([172, 24, 4, 7], 24);
        assert_eq!(chosen(&[vpn], 0), "172.24.16.0/20");
        // After the last one comes the first.
        assert_eq!(chosen(&[vpn, taken([172, 31, 0, 0], 16)], 127), "172.24.16.0/20");
        let old = taken([172, 29, 0, 1], 16);
        assert_eq!(chosen(&[old], 5 * 16 + 3), "172.30.0.0/20");
        let office = taken([172, 16, 0, 0], 12);
        assert_eq!(chosen(&[office], 18), "192.168.32.0/20");
        let all = [office, taken([192, 168, 0, 0], 16)];
        assert_eq!(chosen(&all, 3), "172.24.48.0/20", "refused later");
    }

    #[test]
    fn start_offset_depends_on_host_and_bridge() {
        let machines = (0..64_u32).map(|number| format!("{number:032x}"));
        let chosen: BTreeSet<String> = machines
            .map(|id| chosen(&[], start_offset(&id, "berth0")))
            .collect();
        assert!(chosen.len() > 32, "{chosen:?}");
        let machine = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        assert_eq!(start_offset(machine, "berth0"), start_offset(machine, "berth0"));
        assert_ne!(start_offset(machine, "berth0"), start_offset(machine, "berth1"));
    }

    #[test]
    fn invalid_machine_ids_are_ignored() {
        let id = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        assert_eq!(machine_id(&format!("{id}\n")).as_deref(), Some(id));
        for other in ["", "uninitialized\n", "3d12"] {
            assert_eq!(machine_id(other), None);
        }
    }
}
