//! Forwarding of a family: switched on when it is needed, and guarded where it was us who did it.

use std::fs;
use std::path::Path;

use super::expression::Expression;
use super::transaction::{Hook, Transaction, open, our_tables};
use crate::netlink::{NetworkError, Socket, get_setting, set_setting};

/// The setting of a family.
#[derive(Debug)]
pub(super) struct Forwarding {
    setting: &'static str,
    /// The table that stands where an engine switched the setting on. All engines of the host share it, and it stays with the
    /// setting until the host starts again.
    guard: &'static str,
    family: Expression,
}

pub(super) const IPV4: Forwarding = Forwarding {
    setting: "net/ipv4/ip_forward",
    guard: "berth_forwarding",
    family: Expression::Ipv4,
};

pub(super) const IPV6: Forwarding = Forwarding {
    setting: "net/ipv6/conf/all/forwarding",
    guard: "berth_forwarding6",
    family: Expression::Ipv6,
};

/// The interfaces with their IPv6 settings.
const IPV6_CONF_DIR: &str = "/proc/sys/net/ipv6/conf";

const FORWARD: Hook = Hook {
    kind: "filter",
    number: 2,
    priority: 0,
};

/// The file in an engine's run directory that has the guards it saw last. Nothing else tells afterwards who switched forwarding on.
const STATE_FILE: &str = "forwarding";

/// Another one after each start of the host, which switches forwarding off.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// The network that the settings and tables are those of.
const NETNS_PATH: &str = "/proc/thread-self/ns/net";

/// The guards that the host has.
#[derive(Debug, Default)]
pub(crate) struct ForwardingGuards(Vec<&'static Forwarding>);

impl PartialEq for ForwardingGuards {
    fn eq(&self, other: &Self) -> bool {
        self.names().eq(other.names())
    }
}

impl ForwardingGuards {
    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|forwarding| forwarding.guard)
    }

    /// Writes them down for the next engine.
    pub(crate) fn save(&self, run_dir: &Path) {
        let lines = boot_and_netns_id()
            .into_iter()
            .chain(self.names().map(ToOwned::to_owned));
        let text = lines.collect::<Vec<_>>().join("\n");
        if let Err(error) = fs::write(run_dir.join(STATE_FILE), text) {
            tracing::debug!(%error, "the guards of forwarding are not written down");
        }
    }

    /// Those that an engine of this directory saw last, as far as the host still forwards.
    pub(crate) fn saved(run_dir: &Path) -> Self {
        let text = fs::read_to_string(run_dir.join(STATE_FILE)).unwrap_or_default();
        let mut lines = text.lines();
        let saved_id = lines.next().map(ToOwned::to_owned);
        if saved_id.is_none() || saved_id != boot_and_netns_id() {
            return Self::default();
        }
        let kept: Vec<&str> = lines.collect();
        let is_on = |forwarding: &&Forwarding| {
            get_setting(forwarding.setting).is_ok_and(|found| found.as_deref() == Some("1"))
        };
        let both = [&IPV4, &IPV6].into_iter().filter(is_on);
        Self(
            both.filter(|forwarding| kept.contains(&forwarding.guard))
                .collect(),
        )
    }

    /// Those that are there.
    pub(crate) fn find() -> Result<Self, NetworkError> {
        let listed = our_tables(&mut open()?).map_err(NetworkError::kernel("listing the nftables tables"))?;
        let both = [&IPV4, &IPV6].into_iter();
        Ok(Self(
            both.filter(|forwarding| listed.iter().any(|table| table == forwarding.guard))
                .collect(),
        ))
    }

    /// Makes them again after somebody has removed all tables of the host: forwarding is still on.
    pub(crate) fn restore(&self) -> Result<(), NetworkError> {
        let mut socket = open()?;
        self.0
            .iter()
            .try_for_each(|forwarding| create_guard(&mut socket, forwarding))
    }
}

/// This start of the host, and this network of it.
fn boot_and_netns_id() -> Option<String> {
    let boot = fs::read_to_string(BOOT_ID_PATH).ok()?;
    let network = fs::read_link(NETNS_PATH).ok()?;
    Some(format!("{} {}", boot.trim(), network.display()))
}

/// Switches forwarding on, for good: others on the host may rely on it from then on. If it was off, the host goes on to
/// route nothing between its devices; what comes from a bridge or a tunnel, or goes there, is for their owners to judge.
pub(super) fn enable(socket: &mut Socket, forwarding: &Forwarding) -> Result<(), NetworkError> {
    let listed = our_tables(socket).map_err(NetworkError::kernel("listing the nftables tables"))?;
    let guarded = listed.iter().any(|table| table == forwarding.guard);
    let is_on = get_setting(forwarding.setting)?.as_deref() == Some("1");
    if is_on && !guarded {
        return Ok(());
    }
    create_guard(socket, forwarding)?;
    if is_on {
        return Ok(());
    }
    if forwarding.setting == IPV6.setting {
        keep_accepting_ra()?;
    }
    set_setting(forwarding.setting, "1")
}

fn create_guard(socket: &mut Socket, forwarding: &Forwarding) -> Result<(), NetworkError> {
    let mut guard = Transaction::new(forwarding.guard);
    guard.table();
    // A device without a kind ends the rule at the comparison.
    guard.chain(
        "forward",
        FORWARD,
        &[
            vec![Expression::InputIsVirtual, Expression::Accept],
            vec![Expression::OutputIsVirtual, Expression::Accept],
            vec![forwarding.family.clone(), Expression::Drop],
        ],
    );
    guard.commit(socket).map_err(NetworkError::kernel(format!(
        "making the nftables table {:?}",
        forwarding.guard
    )))
}

/// A host that forwards believes no router advertisement any more, unless its interfaces say so with a 2, which means the
/// same as 1 for one that does not: without this it would lose its own default route.
fn keep_accepting_ra() -> Result<(), NetworkError> {
    for entry in std::fs::read_dir(IPV6_CONF_DIR).into_iter().flatten().flatten() {
        let setting = format!("net/ipv6/conf/{}/accept_ra", entry.file_name().to_string_lossy());
        if get_setting(&setting)?.as_deref() == Some("1") {
            set_setting(&setting, "2")?;
        }
    }
    Ok(())
}
