//! Transactions: how they are put together, and those that the host writes which a client has asked.

use std::collections::BTreeSet;

use berth_wire::transaction::{Condition, DeleteWrite, SetWrite, Transaction, Write};
use serde::Serialize;

use crate::documents::{Eviction, Health, MoveOrder, Placement, Plan, Report, Request, RunState, Upload};
use crate::keys;
use crate::reconcile::start_order::chain_from_failure;
use crate::state::{Container, State, Stored};

/// Seconds after which an order is void that could not be carried out.
const ORDER_TTL: u64 = 600;
/// Marked hosts that one transaction reaches after a restore. The store takes 100 conditions and writes.
pub(crate) const MAX_EVICTIONS: usize = 85;

/// A transaction that is being put together.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransactionBuilder(pub(crate) Transaction);

/// Documents of strings and numbers can always be written.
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

    /// The key is as it was seen: of that index, or missing.
    pub(crate) fn if_key_unchanged<T>(&mut self, key: String, observed: Option<&Stored<T>>) -> &mut Self {
        self.require(Condition {
            key,
            prev_exist: observed.is_none().then_some(false),
            prev_index: observed.map(|observed| observed.index),
            prev_value: None,
        })
    }

    pub(crate) fn if_missing(&mut self, key: String) -> &mut Self {
        self.if_key_unchanged::<()>(key, None)
    }

    /// The host has its lease with this value.
    pub(crate) fn if_lease(&mut self, host: &str, value: &str) -> &mut Self {
        self.require(Condition {
            key: keys::of("leases", host),
            prev_value: Some(value.to_owned()),
            ..Condition::default()
        })
    }

    /// The host is still lost, and none of its containers is registered.
    pub(crate) fn if_lost_and_unregistered(&mut self, host: &str) -> &mut Self {
        self.if_missing(keys::of("leases", host))
            .if_missing(keys::of("registrations", host))
    }

    /// The container is still there, with the place that was seen.
    pub(crate) fn if_placement_unchanged(&mut self, id: &str, container: &Container) -> &mut Self {
        if container.placement.is_none() {
            self.if_key_unchanged(keys::container(id, "request"), container.request.as_ref());
        }
        self.if_key_unchanged(keys::container(id, "place"), container.placement.as_ref())
    }

    /// The same, and its instance is as it was seen.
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

    /// The instance that was made for this place has to go.
    pub(crate) fn evict(&mut self, id: &str, placement: &Placement) -> &mut Self {
        self.evict_as(id, placement, Eviction::default())
    }

    /// The same for the instance of a report, whose container another host takes over. It may not have been made at all.
    pub(crate) fn evict_reported(&mut self, id: &str, report: &Report) -> &mut Self {
        let eviction = Eviction {
            is_unmade: report.observed.is_none(),
            has_moved: true,
            ..Eviction::default()
        };
        self.evict_as(id, &report.placement, eviction)
    }

    fn evict_as(&mut self, id: &str, placement: &Placement, mut eviction: Eviction) -> &mut Self {
        eviction.generation = placement.generation;
        self.set(keys::eviction(&placement.host, id), &eviction)
    }

    /// In a planned move: the new instance has to go.
    pub(crate) fn evict_staged(&mut self, id: &str, container: &Container) -> &mut Self {
        self.evict_staged_as(id, container, Eviction::default())
    }

    fn evict_staged_as(&mut self, id: &str, container: &Container, eviction: Eviction) -> &mut Self {
        match container
            .placement
            .as_ref()
            .filter(|_| container.is_handing_over())
        {
            Some(placement) => self.evict_as(id, placement, eviction),
            None => self,
        }
    }

    /// Aborts a planned move: the container is placed where its old instance is.
    pub(crate) fn revert_placement(&mut self, id: &str, container: &Container, plan: &Plan) -> &mut Self {
        let Some(report) = &container.report else {
            return self;
        };
        self.if_unchanged(id, container)
            .if_key_unchanged(keys::container(id, "handover"), container.handover.as_ref())
            .set(keys::container(id, "plan"), plan)
            .set(keys::container(id, "place"), &report.placement)
    }

    /// Deletes the progress of a planned move, if there is any.
    pub(crate) fn end_handover(&mut self, id: &str, container: &Container) -> &mut Self {
        if container.handover.is_some() {
            self.delete(keys::container(id, "handover"));
        }
        self
    }

    /// Removes all documents of a container.
    pub(crate) fn delete_container(&mut self, id: &str) -> &mut Self {
        self.0.writes.push(Write::Delete(DeleteWrite {
            key: keys::of("containers", id),
            recursive: true,
            ..DeleteWrite::default()
        }));
        self
    }

    /// Removes a container from the cluster, and its instance from its host.
    pub(crate) fn retire(&mut self, id: &str, container: &Container) -> &mut Self {
        self.evict_instances(id, container, false).delete_container(id)
    }

    /// For a container that a client has removed. It may have moved since a backup, to any host that is still marked.
    pub(crate) fn evict_on_restored_hosts(
        &mut self,
        state: &State,
        id: &str,
        with_volumes: bool,
    ) -> &mut Self {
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
            self.evict_as(
                id,
                &report.placement,
                Eviction {
                    is_unmade,
                    ..eviction
                },
            );
        }
        self.evict_staged_as(id, container, eviction)
    }

    pub(crate) fn build(&mut self) -> Transaction {
        std::mem::take(&mut self.0)
    }
}

/// Asks the cluster for a container. The store rejects this if the id has a request or a rejection already.
#[must_use]
pub fn submit(id: &str, request: &Request) -> Transaction {
    let key = keys::container(id, "request");
    let mut writes = TransactionBuilder::default();
    writes
        .if_missing(key.clone())
        .if_missing(keys::of("refusals", id));
    writes.set(key, request).build()
}

/// Takes a request back unless a host has begun with it.
#[must_use]
pub fn withdraw(id: &str) -> Transaction {
    TransactionBuilder::default()
        .if_missing(keys::container(id, "report"))
        .delete_container(id)
        .build()
}

/// Removes a container whose host does not respond; that host removes its instance when it is back. None if it is gone.
#[must_use]
pub fn retire(state: &State, id: &str, with_volumes: bool) -> Option<Transaction> {
    let (container, mut writes) = (state.containers.get(id)?, TransactionBuilder::default());
    writes
        .evict_instances(id, container, with_volumes)
        .evict_on_restored_hosts(state, id, with_volumes);
    Some(writes.delete_container(id).build())
}

/// Ends the attempts to start a container that has moved; none unless it or one that it waits for has failed, so that no
/// start is under way.
#[must_use]
pub fn cancel_start(state: &State, id: &str) -> Option<Transaction> {
    let container = state.containers.get(id).filter(|one| one.is_claimed())?;
    let chain = chain_from_failure(state, (id, container), &mut BTreeSet::new())?;
    let mut report = Report::clone(container.report.as_ref()?);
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
    // The placement's new index voids the failure, and what the scheduler has decided from the old plan.
    writes
        .if_unchanged(id, container)
        .set(keys::container(id, "plan"), &plan)
        .set(keys::container(id, "report"), &report)
        .set(keys::container(id, "place"), &report.placement);
    Some(writes.build())
}

/// Leaves a container to its host, which is about to leave the cluster.
#[must_use]
pub fn release(id: &str, container: &Container) -> Transaction {
    TransactionBuilder::default()
        .if_unchanged(id, container)
        .delete_container(id)
        .build()
}

/// Asks the scheduler to move a container, with those that belong to it.
#[must_use]
pub fn move_order(id: &str, container: &Container, to: &str) -> Transaction {
    let order = MoveOrder { to: to.to_owned() };
    TransactionBuilder::default()
        .if_placement_unchanged(id, container)
        .set_with_ttl(keys::container(id, "order"), &order, ORDER_TTL)
        .build()
}

/// Keeps files for the later instances of a container.
#[must_use]
pub fn upload(id: &str, container: &Container, upload: Upload) -> Transaction {
    let key = keys::container(id, "uploads");
    let mut uploads = container.uploads.as_deref().cloned().unwrap_or_default();
    uploads.push(upload);
    let mut writes = TransactionBuilder::default();
    writes
        .if_placement_unchanged(id, container)
        .if_key_unchanged(key.clone(), container.uploads.as_ref());
    writes.set(key, &uploads).build()
}

/// What has to hold when a host registers its instance of a container.
#[must_use]
pub fn fence(id: &str, placement: &Placement) -> Condition {
    Condition {
        key: keys::container(id, "place"),
        prev_value: Some(to_json(placement)),
        ..Condition::default()
    }
}
