//! Enables IP forwarding on demand. If Berth enabled it, an extra nftables table stops the host from routing
//! between physical interfaces.

use std::fs;
use std::path::Path;

use super::expression::Expression;
use super::transaction::{Hook, Transaction, open_netfilter_socket, our_tables, table_dropping_forwarded};
use crate::netlink::{NetworkError, Socket, get_setting, set_setting};

/// The forwarding sysctl of one IP family, and the nftables table that blocks routing between physical interfaces.
#[derive(Debug)]
pub(super) struct IpForwardingConfig {
    setting: &'static str,
    /// Name of the nftables table that blocks routing between physical interfaces, created when an engine
    /// enables forwarding. All engines on the host share it, and like the sysctl it stays until reboot.
    guard: &'static str,
    family: Expression,
}

pub(super) const IPV4_FORWARDING: IpForwardingConfig = IpForwardingConfig {
    setting: "net/ipv4/ip_forward",
    guard: "berth_forwarding",
    family: Expression::Ipv4,
};

pub(super) const IPV6_FORWARDING: IpForwardingConfig = IpForwardingConfig {
    setting: "net/ipv6/conf/all/forwarding",
    guard: "berth_forwarding6",
    family: Expression::Ipv6,
};

/// The directory of per-interface IPv6 sysctls.
const IPV6_CONF_DIR: &str = "/proc/sys/net/ipv6/conf";

const FORWARD_HOOK: Hook = Hook {
    kind: "filter",
    number: 2,
    priority: 0,
};

/// The file in the run directory that lists the nftables tables restricting IP forwarding. After a ruleset
/// flush it is the only evidence that Berth, not the administrator, enabled forwarding.
const STATE_FILE: &str = "forwarding";

/// The boot ID, used to detect a reboot, which resets forwarding.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Identifies the network namespace that the sysctls and tables belong to.
const NETNS_PATH: &str = "/proc/thread-self/ns/net";

/// The nftables tables that block routing between physical interfaces, one per IP family for which Berth
/// enabled forwarding.
#[derive(Debug, Default)]
pub(crate) struct ForwardingFilterTables(Vec<&'static IpForwardingConfig>);

impl PartialEq for ForwardingFilterTables {
    fn eq(&self, other: &Self) -> bool {
        self.names().eq(other.names())
    }
}

impl ForwardingFilterTables {
    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|forwarding| forwarding.guard)
    }

    /// Saves the names of the nftables tables that restrict IP forwarding, so that a restarted engine can restore them.
    pub(crate) fn save(&self, run_dir: &Path) {
        let lines = boot_and_netns_id()
            .into_iter()
            .chain(self.names().map(ToOwned::to_owned));
        let text = lines.collect::<Vec<_>>().join("\n");
        if let Err(error) = fs::write(run_dir.join(STATE_FILE), text) {
            tracing::debug!(%error, "cannot save the list of forwarding guard tables");
        }
    }

    /// Loads the saved list of nftables tables that restrict IP forwarding. Skips IP families for which
    /// forwarding is now off.
    pub(crate) fn load_saved(run_dir: &Path) -> Self {
        let text = fs::read_to_string(run_dir.join(STATE_FILE)).unwrap_or_default();
        let mut lines = text.lines();
        let saved_id = lines.next().map(ToOwned::to_owned);
        if saved_id.is_none() || saved_id != boot_and_netns_id() {
            return Self::default();
        }
        let kept: Vec<&str> = lines.collect();
        let is_on = |forwarding: &&IpForwardingConfig| {
            get_setting(forwarding.setting).is_ok_and(|found| found.as_deref() == Some("1"))
        };
        let both = [&IPV4_FORWARDING, &IPV6_FORWARDING].into_iter().filter(is_on);
        Self(both.filter(|forwarding| kept.contains(&forwarding.guard)).collect())
    }

    /// Lists Berth's existing nftables tables that restrict IP forwarding.
    pub(crate) fn find() -> Result<Self, NetworkError> {
        let listed =
            our_tables(&mut open_netfilter_socket()?).map_err(NetworkError::kernel("listing the nftables tables"))?;
        let both = [&IPV4_FORWARDING, &IPV6_FORWARDING].into_iter();
        Ok(Self(
            both.filter(|forwarding| listed.iter().any(|table| table == forwarding.guard))
                .collect(),
        ))
    }

    /// Recreates the nftables tables that restrict IP forwarding after a ruleset flush, since forwarding is still on.
    pub(crate) fn restore(&self) -> Result<(), NetworkError> {
        let mut socket = open_netfilter_socket()?;
        self.0
            .iter()
            .try_for_each(|forwarding| create_forwarding_filter(&mut socket, forwarding))
    }
}

/// Identifies the current boot and network namespace.
fn boot_and_netns_id() -> Option<String> {
    let boot = fs::read_to_string(BOOT_ID_PATH).ok()?;
    let network = fs::read_link(NETNS_PATH).ok()?;
    Some(format!("{} {}", boot.trim(), network.display()))
}

/// Enables IP forwarding and never disables it, since other software may come to rely on it. If it was off,
/// adds an nftables table that still blocks routing between physical interfaces; bridge and tunnel traffic is
/// left to other rules.
pub(super) fn enable_ip_forwarding(socket: &mut Socket, forwarding: &IpForwardingConfig) -> Result<(), NetworkError> {
    let listed = our_tables(socket).map_err(NetworkError::kernel("listing the nftables tables"))?;
    let guarded = listed.iter().any(|table| table == forwarding.guard);
    let is_on = get_setting(forwarding.setting)?.as_deref() == Some("1");
    if is_on && !guarded {
        return Ok(());
    }
    create_forwarding_filter(socket, forwarding)?;
    if is_on {
        return Ok(());
    }
    if forwarding.setting == IPV6_FORWARDING.setting {
        keep_accepting_ra()?;
    }
    set_setting(forwarding.setting, "1")
}

/// Describes a setting of the host that certainly stops all IPv4 forwarding; `None` also if that cannot be read.
#[must_use]
pub fn forwarding_obstacle() -> Option<String> {
    if get_setting(IPV4_FORWARDING.setting).ok()?? == "0" {
        return Some("IP forwarding is off: run sysctl -w net.ipv4.ip_forward=1".to_owned());
    }
    let table = table_dropping_forwarded(&mut open_netfilter_socket().ok()?).ok()??;
    Some(format!(
        "the nftables table {table:?} drops all forwarded packets: accept those of containers there"
    ))
}

fn create_forwarding_filter(socket: &mut Socket, forwarding: &IpForwardingConfig) -> Result<(), NetworkError> {
    let mut guard = Transaction::new(forwarding.guard);
    guard.ensure_table();
    // Accept traffic from or to a virtual interface and drop the rest. A physical device has no link type, so
    // it does not count as virtual.
    guard.replace_chain(
        "forward",
        FORWARD_HOOK,
        &[
            vec![Expression::InputIsVirtual, Expression::Accept],
            vec![Expression::OutputIsVirtual, Expression::Accept],
            vec![forwarding.family.clone(), Expression::Drop],
        ],
    );
    guard.commit(socket).map_err(NetworkError::kernel(format!(
        "creating the nftables table {:?}",
        forwarding.guard
    )))
}

/// Changes `accept_ra` from 1 to 2. Otherwise enabling forwarding makes the host ignore router advertisements
/// and lose its default route. Without forwarding, 2 behaves like 1.
fn keep_accepting_ra() -> Result<(), NetworkError> {
    for entry in std::fs::read_dir(IPV6_CONF_DIR).into_iter().flatten().flatten() {
        let setting = format!("net/ipv6/conf/{}/accept_ra", entry.file_name().to_string_lossy());
        if get_setting(&setting)?.as_deref() == Some("1") {
            set_setting(&setting, "2")?;
        }
    }
    Ok(())
}
