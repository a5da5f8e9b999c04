//! Distinguishes the updates of the cluster network from all other changes of the ruleset, which may have damaged it.

use std::io;
use std::sync::Mutex;

use super::transaction::{Transaction, open_netfilter_socket, read_ruleset_generation};
use crate::launch::lock;
use crate::netlink::{NetworkError, Socket};

/// This process's updates of tables other than the engine's. Like the ruleset, they belong to no one launcher.
static OTHER_TABLES: Mutex<OwnCommits> = Mutex::new(OwnCommits(0));

/// Like [`OwnCommits::commit`], for a transaction that cannot damage the engine's table.
pub(super) fn commit_to_other_table(socket: &mut Socket, transaction: Transaction) -> io::Result<()> {
    lock(&OTHER_TABLES).commit(socket, transaction)
}

/// The number of ruleset generations that those updates have caused.
#[derive(Debug, Default)]
pub(crate) struct OwnCommits(u32);

impl OwnCommits {
    /// Commits and counts a transaction. It must change an intact table, or the kernel starts no generation.
    pub(super) fn commit(&mut self, socket: &mut Socket, transaction: Transaction) -> io::Result<()> {
        let expected = read_ruleset_generation(socket)?.map(|before| before.wrapping_add(1));
        transaction.commit(socket)?;
        if read_ruleset_generation(socket).is_ok_and(|after| after == expected) {
            self.0 = self.0.wrapping_add(1);
        }
        Ok(())
    }

    /// A number that changes with every other nftables transaction, by any program.
    pub(crate) fn foreign_generation(&self) -> Result<Option<u32>, NetworkError> {
        let other_tables = lock(&OTHER_TABLES);
        let generation = read_ruleset_generation(&mut open_netfilter_socket()?)
            .map_err(NetworkError::kernel("reading the nftables generation"))?;
        Ok(generation.map(|all| all.wrapping_sub(self.0).wrapping_sub(other_tables.0)))
    }
}
