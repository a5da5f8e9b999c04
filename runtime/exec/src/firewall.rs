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
    old_tables: &'static str,
    /// The kernel's number for it.
    number: u8,
}

const IPV4: Family = Family {
    program: "iptables",
    old_tables: "/proc/thread-self/net/ip_tables_names",
    number: 2,
};

const IPV6: Family = Family {
    program: "ip6tables",
    old_tables: "/proc/thread-self/net/ip6_tables_names",
    number: 10,
};

/// What speaks with firewalld, and its zone that lets everything through: our own table judges what comes from there.
const FIREWALLD: &str = "firewall-cmd";
const FIREWALLD_TABLE: &str = "firewalld";
const ZONE: &str = "trusted";

/// How long it may wait for others who change rules, in seconds.
const PATIENCE: &str = "10";

/// The chain of forwarded packets, and the one for rules of the host's owner, which is to have the first word.
const FORWARD: &str = "FORWARD";
const OF_OWNER: &str = "DOCKER-USER";

/// Longest name of a chain.
const NAME_LIMIT: usize = 28;

/// Has the host's firewall let the packets of these networks through. Without such a firewall nothing is done.
pub(crate) fn admit(table: &str, networks: &[NetworkConfig]) -> Result<(), NetworkError> {
    trust(networks)?;
    IPV4.admit(table, &networks.iter().collect::<Vec<_>>())?;
    let six: Vec<&NetworkConfig> = networks.iter().filter(|network| network.ipv6.is_some()).collect();
    if six.is_empty() {
        return Ok(());
    }
    IPV6.admit(table, &six)
}

/// Takes back what [`admit`] has added. What firewalld was told goes with the bridges.
pub(crate) fn retire(table: &str) -> Result<(), NetworkError> {
    IPV4.retire(table)?;
    IPV6.retire(table)
}

/// Puts the bridges into firewalld's zone, where it runs. One that its owner has put into another zone stays there.
pub(crate) fn trust(networks: &[NetworkConfig]) -> Result<(), NetworkError> {
    let Some(rules) = nft::OtherRules::of(FIREWALLD_TABLE)? else {
        return Ok(());
    };
    for network in networks {
        let name = &network.bridge.name;
        if !rules.name(name) {
            let interface = format!("--change-interface={name}");
            run(FIREWALLD, &[&format!("--zone={ZONE}"), &interface])?;
        }
    }
    Ok(())
}

impl Family {
    fn admit(self, table: &str, networks: &[&NetworkConfig]) -> Result<(), NetworkError> {
        if !self.is_there()? {
            return Ok(());
        }
        let forward = self.call(&["-S", FORWARD])?;
        let rules: Vec<&str> = forward.lines().filter(|line| line.starts_with("-A ")).collect();
        if rules.is_empty() && forward.contains("-P FORWARD ACCEPT") {
            return Ok(());
        }
        let chain = chain(table);
        let rule = |way: &str, network: &NetworkConfig| {
            format!("-A {chain} {way} {} -j ACCEPT", network.bridge.name)
        };
        let wanted: Vec<String> = networks
            .iter()
            .flat_map(|network| [rule("-i", network), rule("-o", network)])
            .collect();
        let there = match self.call(&["-S", &chain]) {
            Ok(there) => there,
            Err(_) => match self.call(&["-N", &chain]) {
                Ok(_) => String::new(),
                // It is there: the list could not be had while somebody else changed it.
                Err(error) => self.call(&["-S", &chain]).map_err(|_| error)?,
            },
        };
        // All of them accept: their order does not matter.
        let there: BTreeSet<&str> = there.lines().filter(|line| line.starts_with("-A ")).collect();
        let wanted: BTreeSet<&str> = wanted.iter().map(String::as_str).collect();
        for rule in there.difference(&wanted) {
            let words = rule.split(' ').skip(1);
            self.call(&std::iter::once("-D").chain(words).collect::<Vec<_>>())?;
        }
        for rule in wanted.difference(&there) {
            self.call(&rule.split(' ').collect::<Vec<_>>())?;
        }
        self.place(&rules, &chain)
    }

    /// Has the chain asked behind that of the host's owner.
    fn place(self, rules: &[&str], chain: &str) -> Result<(), NetworkError> {
        let place = |target: &str| {
            let jump = format!("-A {FORWARD} -j {target}");
            rules.iter().position(|rule| *rule == jump)
        };
        let (ours, owners) = (place(chain), place(OF_OWNER));
        if ours.is_some() && ours > owners {
            return Ok(());
        }
        if ours.is_some() {
            self.call(&["-D", FORWARD, "-j", chain])?;
        }
        // Rules are counted from one. What was before the owner's has moved up if it was ours.
        let behind = owners.map_or(1, |place| place + 2 - usize::from(ours.is_some()));
        self.call(&["-I", FORWARD, &behind.to_string(), "-j", chain])
            .map(drop)
    }

    fn retire(self, table: &str) -> Result<(), NetworkError> {
        let chain = chain(table);
        if !self.is_there()? || self.call(&["-S", &chain]).is_err() {
            return Ok(());
        }
        if self.call(&["-C", FORWARD, "-j", &chain]).is_ok() {
            self.call(&["-D", FORWARD, "-j", &chain])?;
        }
        self.call(&["-F", &chain])?;
        self.call(&["-X", &chain]).map(drop)
    }

    /// Whether the host has such a chain at all: to ask the program would make one.
    fn is_there(self) -> Result<bool, NetworkError> {
        let old = std::fs::read_to_string(self.old_tables).unwrap_or_default();
        Ok(old.lines().any(|table| table == "filter") || nft::has_filter(self.number)?)
    }

    fn call(self, arguments: &[&str]) -> Result<String, NetworkError> {
        run(self.program, &[&["-w", PATIENCE], arguments].concat())
    }
}

fn chain(table: &str) -> String {
    let name = table.to_uppercase();
    let name = if name == "BERTH" {
        name
    } else {
        format!("BERTH-{name}")
    };
    name.chars().take(NAME_LIMIT).collect()
}

fn run(program: &str, arguments: &[&str]) -> Result<String, NetworkError> {
    let failed = || NetworkError::kernel(format!("{program} {}", arguments.join(" ")));
    let asked = Command::new(program).args(arguments).output().map_err(failed())?;
    if !asked.status.success() {
        let said = String::from_utf8_lossy(&asked.stderr).trim().to_owned();
        return Err(failed()(io::Error::other(said)));
    }
    Ok(String::from_utf8_lossy(&asked.stdout).into_owned())
}
