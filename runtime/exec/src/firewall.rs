//! The host's own firewall. Where its chain of forwarded packets drops what it does not know, as with ufw or beside docker,
//! nothing would get out of a container or into one: a packet passes only when every table lets it. So that chain gets a
//! rule that leaves the packets of our bridges to our own table. `iptables` writes it, the program that everybody else who
//! uses the chain has too, in whichever of its two ways this host works.

use std::collections::BTreeSet;
use std::io;
use std::process::Command;

use crate::netlink::NetworkError;
use crate::nft::{self, NetworkConfig};

/// The chains of one family.
#[derive(Debug, Clone, Copy)]
struct Family {
    program: &'static str,
    /// The kernel's list of tables that the older way has.
    legacy_tables: &'static str,
    /// The kernel's number for it.
    number: u8,
}

const IPV4: Family = Family {
    program: "iptables",
    legacy_tables: "/proc/thread-self/net/ip_tables_names",
    number: 2,
};

const IPV6: Family = Family {
    program: "ip6tables",
    legacy_tables: "/proc/thread-self/net/ip6_tables_names",
    number: 10,
};

/// What speaks with firewalld, and its zone that lets everything through: our own table judges what comes from there.
const FIREWALLD: &str = "firewall-cmd";
const FIREWALLD_TABLE: &str = "firewalld";
const ZONE: &str = "trusted";

/// How long it may wait for others who change rules, in seconds.
const LOCK_TIMEOUT_SECONDS: &str = "10";

/// The chain of forwarded packets, and the one for rules of the host's owner, which is to have the first word.
const FORWARD: &str = "FORWARD";
const USER_CHAIN: &str = "DOCKER-USER";

/// Longest name of a chain.
const MAX_CHAIN_NAME_LEN: usize = 28;

/// Has the host's firewall let the packets of these networks through. Without such a firewall nothing is done.
pub(crate) fn allow_networks(table: &str, networks: &[NetworkConfig]) -> Result<(), NetworkError> {
    add_to_trusted_zone(networks)?;
    IPV4.allow_networks(table, &networks.iter().collect::<Vec<_>>())?;
    let ipv6_networks: Vec<&NetworkConfig> =
        networks.iter().filter(|network| network.ipv6.is_some()).collect();
    if ipv6_networks.is_empty() {
        return Ok(());
    }
    IPV6.allow_networks(table, &ipv6_networks)
}

/// Takes back what [`allow_networks`] has added. What firewalld was told goes with the bridges.
pub(crate) fn remove_rules(table: &str) -> Result<(), NetworkError> {
    IPV4.remove_rules(table)?;
    IPV6.remove_rules(table)
}

/// Puts the bridges into firewalld's zone, where it runs. One that its owner has put into another zone stays there.
pub(crate) fn add_to_trusted_zone(networks: &[NetworkConfig]) -> Result<(), NetworkError> {
    let Some(rules) = nft::TableRules::read(FIREWALLD_TABLE)? else {
        return Ok(());
    };
    for network in networks {
        let name = &network.bridge.name;
        if !rules.mentions(name) {
            let interface = format!("--change-interface={name}");
            run(FIREWALLD, &[&format!("--zone={ZONE}"), &interface])?;
        }
    }
    Ok(())
}

impl Family {
    fn allow_networks(self, table: &str, networks: &[&NetworkConfig]) -> Result<(), NetworkError> {
        if !self.has_filter_table()? {
            return Ok(());
        }
        let forward = self.call(&["-S", FORWARD])?;
        let rules: Vec<&str> = forward.lines().filter(|line| line.starts_with("-A ")).collect();
        if rules.is_empty() && forward.contains("-P FORWARD ACCEPT") {
            return Ok(());
        }
        let chain = chain(table);
        let rule = |direction: &str, network: &NetworkConfig| {
            format!("-A {chain} {direction} {} -j ACCEPT", network.bridge.name)
        };
        let wanted: Vec<String> = networks
            .iter()
            .flat_map(|network| [rule("-i", network), rule("-o", network)])
            .collect();
        let existing = match self.call(&["-S", &chain]) {
            Ok(existing) => existing,
            Err(_) => match self.call(&["-N", &chain]) {
                Ok(_) => String::new(),
                // It is there: the list could not be had while somebody else changed it.
                Err(error) => self.call(&["-S", &chain]).map_err(|_| error)?,
            },
        };
        // All of them accept: their order does not matter.
        let existing: BTreeSet<&str> = existing.lines().filter(|line| line.starts_with("-A ")).collect();
        let wanted: BTreeSet<&str> = wanted.iter().map(String::as_str).collect();
        for rule in existing.difference(&wanted) {
            let args = rule.split(' ').skip(1);
            self.call(&std::iter::once("-D").chain(args).collect::<Vec<_>>())?;
        }
        for rule in wanted.difference(&existing) {
            self.call(&rule.split(' ').collect::<Vec<_>>())?;
        }
        self.position_jump(&rules, &chain)
    }

    /// Has the chain asked behind that of the host's owner.
    fn position_jump(self, rules: &[&str], chain: &str) -> Result<(), NetworkError> {
        let place = |target: &str| {
            let jump = format!("-A {FORWARD} -j {target}");
            rules.iter().position(|rule| *rule == jump)
        };
        let (ours, user_jump) = (place(chain), place(USER_CHAIN));
        if ours.is_some() && ours > user_jump {
            return Ok(());
        }
        if ours.is_some() {
            self.call(&["-D", FORWARD, "-j", chain])?;
        }
        // Rules are counted from one. What was before the owner's has moved up if it was ours.
        let rule_number = user_jump.map_or(1, |index| index + 2 - usize::from(ours.is_some()));
        self.call(&["-I", FORWARD, &rule_number.to_string(), "-j", chain])
            .map(drop)
    }

    fn remove_rules(self, table: &str) -> Result<(), NetworkError> {
        let chain = chain(table);
        if !self.has_filter_table()? || self.call(&["-S", &chain]).is_err() {
            return Ok(());
        }
        if self.call(&["-C", FORWARD, "-j", &chain]).is_ok() {
            self.call(&["-D", FORWARD, "-j", &chain])?;
        }
        self.call(&["-F", &chain])?;
        self.call(&["-X", &chain]).map(drop)
    }

    /// Whether the host has such a chain at all: to ask the program would make one.
    fn has_filter_table(self) -> Result<bool, NetworkError> {
        let old = std::fs::read_to_string(self.legacy_tables).unwrap_or_default();
        Ok(old.lines().any(|table| table == "filter") || nft::has_filter(self.number)?)
    }

    fn call(self, arguments: &[&str]) -> Result<String, NetworkError> {
        run(self.program, &[&["-w", LOCK_TIMEOUT_SECONDS], arguments].concat())
    }
}

fn chain(table: &str) -> String {
    let name = table.to_uppercase();
    let name = if name == "BERTH" {
        name
    } else {
        format!("BERTH-{name}")
    };
    name.chars().take(MAX_CHAIN_NAME_LEN).collect()
}

fn run(program: &str, arguments: &[&str]) -> Result<String, NetworkError> {
    let failed = || NetworkError::kernel(format!("{program} {}", arguments.join(" ")));
    let output = Command::new(program).args(arguments).output().map_err(failed())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(failed()(io::Error::other(stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
