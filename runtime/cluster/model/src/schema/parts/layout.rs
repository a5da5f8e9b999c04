//! How the [`State`] gets its divisible documents, whole or from their parts.

use std::sync::Arc;

use berth_wire::ids::{HostId, ServiceId};
use berth_wire::transaction::{Transaction, Write};

use super::{Divisible, Documents, KeyChange};
use crate::schema::network::Balancer;
use crate::schema::slot_volumes::SlotVolumes;
use crate::schema::{DocumentError, State, StoredStatus, TransactionBuilder, insert_or_remove, keys};

/// The keys behind the divisible documents. Only their writers need them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layout {
    status: Documents<StoredStatus>,
    pub(crate) balancers: Documents<Balancer>,
    pub(crate) slot_volumes: Documents<SlotVolumes>,
}

impl State {
    /// The next transaction that brings a host's status closer to `wanted`; `None` once the store has it.
    #[must_use]
    pub fn status_update(&self, host: &HostId, wanted: StoredStatus) -> Option<Transaction> {
        let mut writes = TransactionBuilder::default();
        let wanted = wanted.divide();
        writes.if_exists(keys::document_key("hosts", host));
        self.layout.status.write(host, Some(&wanted), &mut writes);
        writes.build_unless_empty()
    }

    /// The writes that delete a host's status.
    #[must_use]
    pub fn status_removal(&self, host: &HostId) -> Vec<Write> {
        let mut writes = TransactionBuilder::default();
        self.layout.status.delete(host, &mut writes);
        writes.build().writes
    }

    /// Applies a change of `KIND/ID` or below `parts`. Returns whether it can affect scheduling or the network.
    pub(crate) fn apply_divisible(
        &mut self,
        name: &str,
        text: Option<&str>,
        index: u64,
    ) -> Result<bool, DocumentError> {
        let in_parts = name.strip_prefix("parts/");
        let mut segments = in_parts.unwrap_or(name).splitn(3, '/');
        let [kind, id, part] = [(); 3].map(|()| segments.next().unwrap_or_default());
        let part = in_parts.and(Some(part));
        let change = KeyChange { id, part, text, index };

        if kind == StoredStatus::KIND
            && let Some(stored) = self.layout.status.apply(change)?
        {
            return Ok(self.set_status(HostId::new(id), stored.document().map(|status| status.value)));
        }

        if kind == Balancer::KIND
            && let Some(stored) = self.layout.balancers.apply(change)?
        {
            insert_or_remove(&mut self.network.balancers, ServiceId::new(id), stored.document());
            return Ok(true);
        }

        if kind == SlotVolumes::KIND
            && let Some(stored) = self.layout.slot_volumes.apply(change)?
        {
            insert_or_remove(&mut self.slot_volumes, HostId::new(id), stored.document());
            return Ok(true);
        }
        Ok(false)
    }

    fn set_status(&mut self, host: HostId, status: Option<Arc<StoredStatus>>) -> bool {
        let is_same = status.as_ref().zip(self.status.get(&host)).is_some_and(|(new, old)| {
            new.inventory == old.inventory
                && new.monitoring.more_volumes == old.monitoring.more_volumes
                && new.monitoring.unmounted == old.monitoring.unmounted
                && new.containers == old.containers
        });
        insert_or_remove(&mut self.status, host, status);
        !is_same
    }
}
