//! A table that lets one user open TCP connections only to certain addresses and ports.
//!
//! The rules match only the first packet of a connection. So they need no conntrack, and spare both replies to clients
//! and the VXLAN packets around allowed connections, which still belong to the user's socket.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use berth_wire::maps::CollectMap as _;

use super::expression::Expression::{Accept, In, Ipv4, SocketUser};
use super::expression::routing::Routing::{Opening, Reset};
use super::own_commits::commit_to_other_table;
use super::rules::Rules;
use super::sets::{Elements, Set};
use super::transaction::{
    Hook, Transaction, count_rules, list_elements, open_netfilter_socket, read_ruleset_generation,
};
use super::{TABLE_NAME_LIMIT, base_chain_hook, reject_foreign_table, remove_table};
use crate::netlink::{NetworkError, Socket, validate_name};

/// After DNAT, so the rules see where a connection really leads.
const OUTPUT_HOOK: Hook = base_chain_hook("filter", 3, 0);

/// How long a removed destination stays allowed, for a process that has not yet learned of the removal.
const REMOVAL_DELAY: Duration = Duration::from_secs(15);

/// The table, and what it should hold.
#[derive(Debug)]
pub(crate) struct Egress {
    table: String,
    user: u32,
    /// Each with the time of its removal, if any.
    destinations: BTreeMap<SocketAddrV4, Option<Instant>>,
    /// What was written last.
    written: Option<Elements>,
    /// The ruleset generation at which the table was last found intact.
    checked: Option<u32>,
}

impl Egress {
    pub(crate) fn new(table: String, user: u32) -> Self {
        Self {
            table,
            user,
            destinations: BTreeMap::new(),
            written: None,
            checked: None,
        }
    }

    /// Allows these destinations and the recently removed ones. Also restores a damaged table.
    pub(crate) fn allow(&mut self, wanted: &BTreeSet<SocketAddrV4>) -> Result<(), NetworkError> {
        let now = Instant::now();
        self.destinations
            .retain(|_, removed| now - *removed.get_or_insert(now) < REMOVAL_DELAY);
        self.destinations.extend(wanted.iter().map(|address| (*address, None)));
        let elements: Elements = self.destinations.keys().map(element).collect_map();
        let failed = NetworkError::kernel(format!("updating the nftables table {:?}", self.table));
        let mut socket = open_netfilter_socket()?;
        if self.written.as_ref() == Some(&elements) && self.is_intact(&mut socket, &elements).unwrap_or(false) {
            return Ok(());
        }
        validate_name("nftables table", &self.table, TABLE_NAME_LIMIT)?;
        reject_foreign_table(&mut socket, &self.table)?;
        let mut transaction = Transaction::new(&self.table);
        transaction.ensure_table();
        transaction.create_or_flush_set(Set::Destinations);
        transaction.add_elements(Set::Destinations, &elements);
        transaction.replace_chain("output", OUTPUT_HOOK, &self.rules());
        commit_to_other_table(&mut socket, transaction).map_err(failed)?;
        self.written = Some(elements);
        Ok(())
    }

    /// Removes the table, if it exists.
    pub(crate) fn remove(&mut self) -> Result<(), NetworkError> {
        self.destinations.clear();
        self.written = None;
        remove_table(&self.table)
    }

    fn rules(&self) -> Rules {
        let is_allowed = In(Set::Destinations.key_fields(), Set::Destinations);
        vec![
            vec![SocketUser(self.user), Opening.into(), Ipv4, is_allowed, Accept],
            vec![SocketUser(self.user), Opening.into(), Reset.into()],
        ]
    }

    /// Reads the table only if the ruleset has changed.
    fn is_intact(&mut self, socket: &mut Socket, elements: &Elements) -> io::Result<bool> {
        let generation = read_ruleset_generation(socket)?;
        if generation.is_some() && generation == self.checked {
            return Ok(true);
        }
        let found = list_elements(socket, &self.table, &Set::Destinations.name())?;
        let is_intact = count_rules(socket, &self.table)? == self.rules().len()
            && found.len() == elements.len()
            && found.iter().all(|element| elements.contains_key(&element.key));
        self.checked = generation.filter(|_| is_intact);
        Ok(is_intact)
    }
}

fn element(address: &SocketAddrV4) -> (Vec<u8>, Vec<u8>) {
    let key = [&address.ip().octets()[..], &address.port().to_be_bytes(), &[0; 2]];
    (key.concat(), Vec::new())
}
