//! The published ports of an engine: in its nftables table, and here, from where they return when somebody has emptied that.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::netlink::NetworkError;
use crate::nft::{self, Published};
use crate::ports;

/// A published port, or several that follow each other on the host as inside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortRow {
    pub(crate) first: Published,
    /// So many follow.
    pub(crate) more: u16,
}

impl From<Published> for PortRow {
    fn from(first: Published) -> Self {
        Self { first, more: 0 }
    }
}

impl PortRow {
    /// Each of its ports; a row does not go beyond the last port of the host, nor of the container.
    fn ports(self) -> impl Iterator<Item = Published> {
        (0..=self.more).map(move |step| Published {
            host_port: self.first.host_port.saturating_add(step),
            port: self.first.port.saturating_add(step),
            ..self.first
        })
    }

    /// Makes sure that nobody on the host has one of the ports just now. One alone is held by a socket, which has found that out.
    ///
    /// # Errors
    /// The first that somebody has.
    pub(crate) fn check_free(&self) -> Result<(), NetworkError> {
        let mut ports = self.ports().filter(|_| self.more > 0);
        ports.try_for_each(|port| ports::reserve(port.protocol, port.host_address, port.host_port).map(drop))
    }

    /// The first port of the host that both have. Those of all addresses are those of each.
    fn shared_with(&self, other: &Self) -> Option<u16> {
        let (one, two) = (self.first.host_address, other.first.host_address);
        let is_near =
            one == two || one.is_ipv4() == two.is_ipv4() && (one.is_unspecified() || two.is_unspecified());
        let first = self.first.host_port.max(other.first.host_port);
        let last = |row: &Self| row.first.host_port.saturating_add(row.more);
        let meet = first <= last(self).min(last(other)) && self.first.protocol == other.first.protocol;
        (is_near && meet).then_some(first)
    }
}

/// The ports that lead somewhere.
#[derive(Debug)]
pub(crate) struct PublishedPorts {
    table: String,
    /// Held while ports return: one that is taken back meanwhile stays away.
    wanted: Mutex<BTreeSet<PortRow>>,
}

impl PublishedPorts {
    /// None yet, in this table.
    pub(crate) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            wanted: Mutex::default(),
        }
    }

    /// As [`nft::publish`].
    pub(crate) fn publish(&self, rows: &[PortRow]) -> Result<(), NetworkError> {
        let new: Vec<PortRow> = {
            let mut wanted = self.lock();
            let new = rows.iter().copied().filter(|row| !wanted.contains(row));
            let new: Vec<PortRow> = new.collect();
            new.iter().try_for_each(|row| check_rows(row, &wanted))?;
            wanted.extend(&new);
            new
        };
        nft::publish(&self.table, &each(rows)).inspect_err(|_| self.forget(&new))
    }

    /// As [`nft::unpublish`].
    pub(crate) fn unpublish(&self, rows: &[PortRow]) -> Result<(), NetworkError> {
        self.forget(rows);
        nft::unpublish(&self.table, &each(rows))
    }

    /// As [`nft::unpublish_addresses`].
    pub(crate) fn unpublish_addresses(&self, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        self.lock().retain(|row| !addresses.contains(&row.first.address));
        nft::unpublish_addresses(&self.table, addresses)
    }

    /// Publishes those that are missing in the table again; says how many.
    pub(crate) fn restore(&self) -> Result<usize, NetworkError> {
        let wanted = self.lock();
        if wanted.is_empty() {
            return Ok(0);
        }
        let there: BTreeSet<Published> = nft::list_published(&self.table)?.into_iter().collect();
        let all = wanted.iter().flat_map(|row| row.ports());
        let missing: Vec<Published> = all.filter(|port| !there.contains(port)).collect();
        nft::publish(&self.table, &missing)?;
        Ok(missing.len())
    }

    /// Whether a port of the host belongs to a row that no sockets hold.
    pub(crate) fn is_in_row(&self, protocol: &str, address: IpAddr, port: u16) -> bool {
        let wanted = self.lock();
        let mut rows = wanted.iter().filter(|row| row.more > 0);
        rows.any(|row| {
            let first = Published {
                host_address: address,
                host_port: port,
                ..row.first
            };
            let one = PortRow { first, more: 0 };
            row.first.protocol.to_string() == protocol && row.shared_with(&one).is_some()
        })
    }

    /// There are none any more: the table goes.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    fn forget(&self, rows: &[PortRow]) {
        let mut wanted = self.lock();
        for row in rows {
            wanted.remove(row);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<PortRow>> {
        // Every change is one insertion or removal.
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn each(rows: &[PortRow]) -> Vec<Published> {
    rows.iter().flat_map(|row| row.ports()).collect()
}

/// No socket tells that a port of a row is taken: the rows that are there do.
fn check_rows(new: &PortRow, wanted: &BTreeSet<PortRow>) -> Result<(), NetworkError> {
    let others = wanted.iter().filter(|other| new.more > 0 || other.more > 0);
    let taken = others.filter_map(|other| new.shared_with(other)).min();
    taken.map_or(Ok(()), |port| {
        Err(NetworkError::PortTaken {
            address: new.first.host_address,
            port,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Protocol;

    fn row(protocol: Protocol, at: &str, more: u16) -> PortRow {
        let at: std::net::SocketAddr = at.parse().unwrap();
        let first = Published {
            protocol,
            host_address: at.ip(),
            host_port: at.port(),
            address: "172.29.0.2".parse().unwrap(),
            port: 1,
        };
        PortRow { first, more }
    }

    #[test]
    fn a_port_of_a_row_is_nobody_elses() {
        let there = row(Protocol::Udp, "0.0.0.0:10000", 10_000);
        let wanted = BTreeSet::from([there]);
        for (other, taken) in [
            (row(Protocol::Udp, "127.0.0.1:15000", 0), Some(15_000)),
            (row(Protocol::Udp, "127.0.0.1:9000", 5000), Some(10_000)),
            (row(Protocol::Udp, "0.0.0.0:20000", 1), Some(20_000)),
            (row(Protocol::Udp, "0.0.0.0:20001", 1), None),
            (row(Protocol::Udp, "[::]:15000", 1), None),
            (row(Protocol::Tcp, "0.0.0.0:15000", 1), None),
        ] {
            let found = match check_rows(&other, &wanted) {
                Err(NetworkError::PortTaken { port, .. }) => Some(port),
                _ => None,
            };
            assert_eq!(found, taken, "{other:?}");
        }
        assert_eq!(there.ports().last().unwrap().host_port, 20_000);
        assert_eq!(there.ports().last().unwrap().port, 10_001);
    }
}
