//! A transaction builder, and the transactions that a host writes on behalf of its clients.

use std::collections::BTreeSet;

use berth_wire::transaction::{Condition, DeleteWrite, SetWrite, Transaction, Write};
use serde::Serialize;

use crate::documents::{
    ContainerReport, Eviction, Health, MoveOrder, Placement, Plan, Request, RunState, UploadedArchive,
};
use crate::keys;
use crate::reconcile::start_order::failed_dependency_chain;
use crate::state::{Container, State, Stored};

/// Seconds after which an operator's unfulfilled request to move a container expires.
const MOVE_ORDER_TTL_SECONDS: u64 = 600;
/// Maximum number of hosts that one transaction orders to remove a container after a restore from backup. The
/// store allows 100 conditions and writes per transaction.
pub(crate) const MAX_EVICTIONS: usize = 85;

/// Builds a store transaction.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransactionBuilder(pub(crate) Transaction);

/// Serializes a document to JSON. This cannot fail, since documents contain only strings and numbers.
pub(crate) fn to_json(document: &impl Serialize) -> String {
    serde_json::to_string(document).unwrap_or_default()
}

impl TransactionBuilder {
    fn require(&mut self, condition: Condition) -> &mut Self {
        if !self.0.conditions.contains(&condition) {
            self.0.conditions.push(condition);
        }
        self
    }

    /// Adds the condition that `key` is unchanged since it was read as `observed`; with `None`, that it still
    /// does not exist.
    pub(crate) fn if_key_unchanged<T>(&mut self, key: String, observed: Option<&Stored<T>>) -> &mut Self {
        self.require(Condition {
            key,
            prev_exist: observed.is_none().then_some(false),
            prev_index: observed.map(|observed| observed.index),
            prev_value: None,
        })
    }

    pub(crate) fn if_exists(&mut self, key: String) -> &mut Self {
        self.require(Condition {
            key,
            prev_exist: Some(true),
            ..Condition::default()
        })
    }

    pub(crate) fn if_missing(&mut self, key: String) -> &mut Self {
        self.if_key_unchanged::<()>(key, None)
    }

    /// Adds the condition that the host's lease key holds `value`.
    pub(crate) fn if_lease(&mut self, host: &str, value: &str) -> &mut Self {
        self.require(Condition {
            key: keys::document_key("leases", host),
            prev_value: Some(value.to_owned()),
            ..Condition::default()
        })
    }

    /// Adds the condition that the host still has no lease and no service discovery registrations.
    pub(crate) fn if_lost_and_unregistered(&mut self, host: &str) -> &mut Self {
        self.if_missing(keys::document_key("leases", host))
            .if_missing(keys::document_key("registrations", host))
    }

    /// Adds the condition that the container still exists and its placement has not changed since it was read.
    pub(crate) fn if_placement_unchanged(&mut self, id: &str, container: &Container) -> &mut Self {
        if container.placement.is_none() {
            self.if_key_unchanged(keys::container(id, "request"), container.request.as_ref());
        }
        self.if_key_unchanged(keys::container(id, "place"), container.placement.as_ref())
    }

    /// Adds the condition that the container's host assignment and status report are unchanged since they were read.
    pub(crate) fn if_unchanged(&mut self, id: &str, container: &Container) -> &mut Self {
        self.if_placement_unchanged(id, container)
            .if_key_unchanged(keys::container(id, "report"), container.report.as_ref())
    }

    pub(crate) fn set(&mut self, key: String, document: &impl Serialize) -> &mut Self {
        self.0.writes.push(Write::set(key, to_json(document)));
        self
    }

    pub(crate) fn set_with_ttl(&mut self, key: String, document: &impl Serialize, seconds: u64) -> &mut Self {
        self.0.writes.push(Write::Set(SetWrite {
            key,
            value: to_json(document),
            ttl: Some(seconds),
            ..SetWrite::default()
        }));
        self
    }

    pub(crate) fn delete(&mut self, key: String) -> &mut Self {
        self.0.writes.push(Write::delete(key));
        self
    }

    /// Sets `key` to `document`, or deletes it for `None`, if it is unchanged since it was read as `observed`.
    pub(crate) fn replace<T: Serialize>(
        &mut self,
        key: String,
        observed: Option<&Stored<T>>,
        document: Option<&T>,
    ) -> &mut Self {
        self.if_key_unchanged(key.clone(), observed);
        match document {
            Some(document) => self.set(key, document),
            None => self.delete(key),
        }
    }

    /// Adds an order for the host in `placement` to remove its copy of the container.
    pub(crate) fn evict(&mut self, id: &str, placement: &Placement) -> &mut Self {
        self.write_eviction(id, placement, Eviction::default())
    }

    /// Orders the host in `report` to remove its copy of the container, because another host is taking over.
    /// That copy may never have been created.
    pub(crate) fn evict_from_previous_host(&mut self, id: &str, report: &ContainerReport) -> &mut Self {
        let eviction = Eviction {
            is_unmade: report.observed.is_none(),
            has_moved: true,
            ..Eviction::default()
        };
        self.write_eviction(id, &report.placement, eviction)
    }

    fn write_eviction(&mut self, id: &str, placement: &Placement, mut eviction: Eviction) -> &mut Self {
        eviction.generation = placement.generation;
        self.set(keys::eviction(&placement.host, id), &eviction)
    }

    /// If a drain or rebalance is moving the container, orders the target host to remove its copy.
    pub(crate) fn evict_move_target(&mut self, id: &str, container: &Container) -> &mut Self {
        self.write_move_target_eviction(id, container, Eviction::default())
    }

    fn write_move_target_eviction(&mut self, id: &str, container: &Container, eviction: Eviction) -> &mut Self {
        match container.placement.as_ref().filter(|_| container.is_handing_over()) {
            Some(placement) => self.write_eviction(id, placement, eviction),
            None => self,
        }
    }

    /// Aborts a drain or rebalance move by assigning the container back to its original host.
    pub(crate) fn revert_placement(&mut self, id: &str, container: &Container, plan: &Plan) -> &mut Self {
        let Some(report) = &container.report else {
            return self;
        };
        self.if_unchanged(id, container)
            .if_key_unchanged(keys::container(id, "handover"), container.handover.as_ref())
            .set(keys::container(id, "plan"), plan)
            .set(keys::container(id, "place"), &report.placement)
    }

    /// Deletes the record that tracks the container's drain or rebalance move, if there is one.
    pub(crate) fn end_handover(&mut self, id: &str, container: &Container) -> &mut Self {
        if container.handover.is_some() {
            self.delete(keys::container(id, "handover"));
        }
        self
    }

    /// Removes all documents of a container.
    pub(crate) fn delete_container(&mut self, id: &str) -> &mut Self {
        self.delete_directory(keys::document_key("containers", id))
    }

    pub(crate) fn delete_directory(&mut self, key: String) -> &mut Self {
        self.0.writes.push(Write::Delete(DeleteWrite {
            key,
            recursive: true,
            ..DeleteWrite::default()
        }));
        self
    }

    /// Removes a container from the cluster, and its instance from its host.
    pub(crate) fn evict_and_delete(&mut self, id: &str, container: &Container) -> &mut Self {
        self.evict_instances(id, container, false).delete_container(id)
    }

    /// Orders every host that has not confirmed its containers since a restore to remove this container. It
    /// may have moved to any of them after the backup.
    pub(crate) fn evict_on_restored_hosts(&mut self, state: &State, id: &str, with_volumes: bool) -> &mut Self {
        let eviction = Eviction {
            generation: u64::MAX,
            with_volumes,
            ..Eviction::default()
        };
        for host in state.restored.keys().take(MAX_EVICTIONS) {
            let key = keys::eviction(host, id);
            self.0
                .writes
                .retain(|write| !matches!(write, Write::Set(set) if set.key == key));
            self.set(key, &eviction);
        }
        self
    }

    fn evict_instances(&mut self, id: &str, container: &Container, with_volumes: bool) -> &mut Self {
        self.if_unchanged(id, container);
        let eviction = Eviction {
            with_volumes,
            ..Eviction::default()
        };
        if let Some(report) = &container.report {
            let is_unmade = report.observed.is_none();
            self.write_eviction(id, &report.placement, Eviction { is_unmade, ..eviction });
        }
        self.write_move_target_eviction(id, container, eviction)
    }

    pub(crate) fn build(&mut self) -> Transaction {
        std::mem::take(&mut self.0)
    }
}

/// Builds the transaction that submits a container create request. It fails if `id` was already submitted or rejected.
#[must_use]
pub fn submit_create_request(id: &str, request: &Request) -> Transaction {
    let key = keys::container(id, "request");
    let mut writes = TransactionBuilder::default();
    writes
        .if_missing(key.clone())
        .if_missing(keys::document_key("refusals", id));
    writes.set(key, request).build()
}

/// Builds the transaction that cancels a create request. It fails if a host has already accepted the container.
#[must_use]
pub fn withdraw_request(id: &str) -> Transaction {
    TransactionBuilder::default()
        .if_missing(keys::container(id, "report"))
        .delete_container(id)
        .build()
}

/// Builds the transaction that removes a container whose host is unresponsive; the host deletes its local
/// copy when it recovers. `None` if the container does not exist.
#[must_use]
pub fn force_remove_container(state: &State, id: &str, with_volumes: bool) -> Option<Transaction> {
    let (container, mut writes) = (state.containers.get(id)?, TransactionBuilder::default());
    writes
        .evict_instances(id, container, with_volumes)
        .evict_on_restored_hosts(state, id, with_volumes);
    Some(writes.delete_container(id).build())
}

/// Builds the transaction that gives up starting a container on the host it moved to. Returns `None` unless
/// the container or a dependency has failed, since otherwise a start may be in progress.
#[must_use]
pub fn cancel_start(state: &State, id: &str) -> Option<Transaction> {
    let container = state.containers.get(id).filter(|one| one.is_accepted_by_host())?;
    let chain = failed_dependency_chain(state, (id, container), &mut BTreeSet::new())?;
    let mut report = ContainerReport::clone(container.report.as_ref()?);
    let observed = report.observed.as_mut()?;
    (observed.run_state, observed.health) = (RunState::Ended, Health::Unchecked);
    let plan = Plan {
        starts: false,
        waits: String::new(),
        ..container.clone_plan()
    };
    let mut writes = TransactionBuilder::default();
    for (id, other) in chain {
        writes.if_placement_unchanged(id, other);
    }
    // Rewrite the placement unchanged to advance its store index. That invalidates the recorded failure and
    // any scheduler transaction based on the old state.
    writes
        .if_unchanged(id, container)
        .set(keys::container(id, "plan"), &plan)
        .set(keys::container(id, "report"), &report)
        .set(keys::container(id, "place"), &report.placement);
    Some(writes.build())
}

/// Deletes a container's records from the store without ordering its removal, for a host that leaves the
/// cluster and keeps the container.
#[must_use]
pub fn release_from_cluster(id: &str, container: &Container) -> Transaction {
    TransactionBuilder::default()
        .if_unchanged(id, container)
        .delete_container(id)
        .build()
}

/// Asks the scheduler to move a container and the rest of its group.
#[must_use]
pub fn submit_move_order(id: &str, container: &Container, to: &str) -> Transaction {
    let order = MoveOrder { to: to.to_owned() };
    TransactionBuilder::default()
        .if_placement_unchanged(id, container)
        .set_with_ttl(keys::container(id, "order"), &order, MOVE_ORDER_TTL_SECONDS)
        .build()
}

/// Builds the transaction that saves files copied into a container, so that they can be copied again when it
/// is recreated on another host.
#[must_use]
pub fn save_uploaded_archive(id: &str, container: &Container, upload: UploadedArchive) -> Transaction {
    let key = keys::container(id, "uploads");
    let mut uploads = container.uploads.as_deref().cloned().unwrap_or_default();
    uploads.push(upload);
    let mut writes = TransactionBuilder::default();
    writes
        .if_placement_unchanged(id, container)
        .if_key_unchanged(key.clone(), container.uploads.as_ref());
    writes.set(key, &uploads).build()
}

/// The transaction condition for adding a container to service discovery: its host assignment must be unchanged.
#[must_use]
pub fn placement_precondition(id: &str, placement: &Placement) -> Condition {
    Condition {
        key: keys::container(id, "place"),
        prev_value: Some(to_json(placement)),
        ..Condition::default()
    }
}
