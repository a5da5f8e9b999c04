//! Replaces or deletes an unreadable document, on an operator's order.

use berth_wire::ids::HostId;
use berth_wire::transaction::{Transaction, Write};
use serde_json::Value;

use super::{Key, UnreadableDocument};
use crate::causes::DocumentCause;
use crate::schema::{CommandError, State, TransactionBuilder, keys, to_json};

/// A transaction has 100 conditions and writes. Further hosts write back too, but nothing waits for them.
const MAX_AWAITED_HOSTS: usize = 95;
/// A host that has not written back by then has probably died, and its mark would hold up its failover.
const MARK_TTL_SECONDS: u64 = 30;

impl UnreadableDocument {
    /// Whether `text` is the document of another key of this kind.
    fn has_other_id(&self, text: &str) -> bool {
        let Key { kind, id, .. } = self.key();
        let is_keyed_by_id = matches!(
            kind,
            "services" | "tasks" | "secrets" | "networks" | "hosts" | "volume-restores"
        );
        let document: Value = berth_wire::json::from_str(text).unwrap_or_default();
        is_keyed_by_id && document["id"].as_str().is_some_and(|own| own != id)
    }
}

impl State {
    /// The transaction that replaces the unreadable document `name` with `text`, or deletes it for `None`.
    ///
    /// # Errors
    /// If there is no such document, or `text` is unreadable too or that of another key.
    pub fn repair(&self, name: &str, text: Option<&str>) -> Result<Transaction, CommandError> {
        let document = self.find_unreadable(name)?;
        let key = document.store_key();
        let name = name.to_owned();
        let mut writes = TransactionBuilder::default();
        writes.if_key_unchanged(key.clone(), Some(document));

        let Some(text) = text else {
            // Deleting its record would remove the host, without the checks and the cleanup that this needs.
            if let Key { kind: "hosts", id, .. } = document.key() {
                let host = id.to_owned();
                return Err(CommandError::conflict(DocumentCause::RecordOfHost { host }));
            }
            match document.directory() {
                Some(directory) => writes.delete_directory(directory),
                None => writes.delete(key),
            };
            self.await_write_back(document.key(), &mut writes);
            return Ok(writes.build());
        };

        let mut repaired = self.clone();
        repaired.apply(&key, Some(text), self.index + 1);
        if let Some(still) = repaired.unreadable.get(&name) {
            let error = still.error.to_string();
            return Err(CommandError::invalid(DocumentCause::StillUnreadable { name, error }));
        }

        if document.has_other_id(text) {
            return Err(CommandError::invalid(DocumentCause::OtherId { name }));
        }

        // A container registers on condition of the exact text of its task or placement, as Berth writes that.
        let canonical = match document.key() {
            Key {
                kind: "tasks",
                id,
                document: "task",
            } => repaired.services.tasks.get(id).map(|task| to_json(&task.value)),
            Key {
                kind: "containers",
                id,
                document: "place",
            } => {
                let placement = repaired
                    .containers
                    .get(id)
                    .and_then(|container| container.placement.as_deref());
                placement.map(to_json)
            }
            _ => None,
        };
        writes
            .0
            .writes
            .push(Write::set(key, canonical.as_deref().unwrap_or(text)));
        Ok(writes.build())
    }

    /// A deletion loses a document as the restore of a backup does. So the hosts with a copy get the same mark, and
    /// the scheduler replaces nothing until they have written back what they have.
    fn await_write_back(&self, key: Key<'_>, writes: &mut TransactionBuilder) {
        let awaited = self
            .hosts
            .keys()
            .filter(|host| self.is_host_ready(host) && self.may_have_copy(host, key));
        for host in awaited.take(MAX_AWAITED_HOSTS) {
            writes.set_with_ttl(keys::document_key("restored", host), &true, MARK_TTL_SECONDS);
        }
    }

    /// Whether the host may run what the document with this key describes.
    fn may_have_copy(&self, host: &HostId, key: Key<'_>) -> bool {
        let mut tasks = self.services.tasks_on(host).map(|stored| stored.task);
        match (key.kind, key.document) {
            ("services", _) => tasks.any(|task| task.service.as_str() == key.id),
            ("service-revisions", _) => tasks.any(|task| task.revision == key.id),
            ("tasks", "task") | ("containers", "request" | "place" | "report") => {
                // Its host may not have reported it yet.
                let lists_it = |host: &HostId| self.containers_listed_on(host).any(|row| row.id == key.id);
                lists_it(host) || !self.hosts.keys().any(lists_it)
            }
            _ => false,
        }
    }
}
