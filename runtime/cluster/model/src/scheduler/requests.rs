//! Schedules containers that no host has created yet. A client is waiting for each of them.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::ids::{ContainerId, HostId};

use super::host_paths::follow_host_paths;
use super::round::SchedulingRound;
use super::timers::Timer;
use crate::causes::{Cause, ContainerCause, Requirement};
use crate::containers::host_selection::{HostCheck, PlacementQuery};
use crate::schema::excerpt::{MAX_QUOTE_BYTES, excerpt};
use crate::schema::{
    CommandError, Container, LocalResource, Placement, Plan, Rejection, Request, ResourceLocation, State, Stored, keys,
};
use crate::volumes::commands::check_not_moving;

/// Milliseconds that a create request waits for capacity before it is rejected. This lets the scheduler see
/// capacity freed by a `docker rm` that has just returned.
const REJECTION_GRACE_MS: u64 = 1_000;
/// Milliseconds that a host has to accept a new container before another host is tried. The host may be dead
/// although its lease has not expired yet.
const CLAIM_TIMEOUT_MS: u64 = 2_000;
/// Seconds that a rejected create request stays in the store, so that `berth why` can explain it.
const REJECTION_TTL: u64 = 3_600;

/// A requested container that has not been created yet.
#[derive(Debug, Clone, Copy)]
struct PendingContainer<'a> {
    id: &'a ContainerId,
    container: &'a Container,
    request: &'a Stored<Request>,
}

/// The placed containers that use host-local resources, with their hosts.
#[derive(Debug, Default)]
struct ResourceUsers<'a> {
    /// The IDs of those that use each network, container or volume.
    by_resource: BTreeMap<&'a LocalResource, Vec<(&'a ContainerId, &'a HostId)>>,
    /// Those with host paths, by ID.
    host_paths: BTreeMap<&'a ContainerId, (&'a Request, &'a HostId)>,
}

impl<'a> ResourceUsers<'a> {
    /// All containers that have a host.
    fn of(state: &'a State) -> Self {
        let mut users = Self::default();
        for (id, container) in &state.containers {
            if let Some(host) = container.host() {
                users.add(id, container, host);
            }
        }
        users
    }

    /// Records the container under each resource that it depends on.
    fn add(&mut self, id: &'a ContainerId, container: &'a Container, host: &'a HostId) {
        let ties = container
            .requirements()
            .into_iter()
            .flat_map(|requirements| &requirements.ties);
        let pins = container.request.iter().flat_map(|request| &request.value.pins);
        let volumes = pins
            .map(|pin| &pin.tie)
            .filter(|tie| matches!(tie, LocalResource::Volume(_)));
        for tie in ties.chain(volumes) {
            self.by_resource.entry(tie).or_default().push((id, host));
        }

        if let Some(request) = &container.request
            && !request.host_paths.is_empty()
        {
            self.host_paths.insert(id, (&request.value, host));
        }
    }
}

/// The requests that no host has created yet, oldest first.
fn pending_containers(state: &State) -> Vec<PendingContainer<'_>> {
    let mut pending = Vec::new();
    for (id, container) in &state.containers {
        if container.reported_status().is_none()
            && let Some(request) = &container.request
        {
            pending.push(PendingContainer { id, container, request });
        }
    }
    pending.sort_by_key(|pending| pending.request.index);
    pending
}

impl<'a> SchedulingRound<'a, '_> {
    /// Assigns, reassigns or rejects each container that no host has created yet, in the order of the requests.
    pub(super) fn schedule_requests(&mut self) {
        let state = self.state;
        let waiting = pending_containers(state);
        if waiting.is_empty() {
            return;
        }

        let mut users = ResourceUsers::of(state);
        let mut name_holders = BTreeMap::new();
        for (id, container) in state
            .containers
            .iter()
            .filter(|(_, container)| container.host().is_some())
        {
            name_holders.insert(container.name(), id);
        }

        for pending in waiting {
            if self.is_at_transaction_limit() {
                return;
            }

            // Of several requests for a free name, the oldest gets it.
            let holder = *name_holders.entry(&pending.request.value.name).or_insert(pending.id);
            let new_host = match &pending.container.placement {
                // The assignment comes from a backup, and its host has not reported since. That host may have created
                // the container, so the request is left alone.
                Some(_) if state.unconfirmed_lost_host(pending.container).is_some() => None,
                Some(placement) => self.reconcile_assigned_request(pending, placement, &users),
                None if self.is_name_free(pending, holder) => self.schedule_initial(pending, &users),
                None => None,
            };

            // Later requests of this round must see the assignment.
            if let Some(host) = new_host {
                self.ledger_mut().add(host, pending.id, pending.container);
                users.add(pending.id, pending.container, host);
            }
        }
    }

    /// The host that a submitted request would get, or why it would be rejected. `None` if the request is missing or
    /// would wait.
    pub(super) fn preview_request(&self, id: &'a ContainerId) -> Option<Result<HostId, Cause>> {
        let container = self.state.containers.get(id)?;
        let request = container.request.as_ref()?;
        let users = ResourceUsers::of(self.state);
        let query = self.placement_query(PendingContainer { id, container, request }, &users)?;
        Some(query.select_host(self.ledger()).into_result().cloned())
    }

    /// Whether the request may have its name, which belongs to `holder`. If not, rejects it after a grace period.
    fn is_name_free(&mut self, pending: PendingContainer<'a>, holder: &ContainerId) -> bool {
        let name = &pending.request.name;
        let is_holder = holder == pending.id;
        let is_claimed_by_rename = self.state.claimed_names.contains_key(name);
        if name.is_empty() || (is_holder && !is_claimed_by_rename) {
            return true;
        }

        if self.has_grace_ended(pending) {
            let conflict = ContainerCause::NameInUse {
                name: name.clone(),
                holder: (!is_holder).then(|| holder.to_string()),
            };
            self.refuse(pending, &CommandError::conflict(conflict));
        }
        false
    }

    fn has_grace_ended(&mut self, pending: PendingContainer<'a>) -> bool {
        self.timers
            .has_elapsed(Timer::Unschedulable(pending.request.index), REJECTION_GRACE_MS)
    }

    /// Handles a container that is assigned to a host but not yet created. If that host has failed, is lost or is slow,
    /// tries another host or rejects the request. Returns the new host if it is reassigned.
    fn reconcile_assigned_request(
        &mut self,
        pending: PendingContainer<'a>,
        placement: &'a Stored<Placement>,
        users: &ResourceUsers<'a>,
    ) -> Option<&'a HostId> {
        let failure = pending.container.current_failure();
        // A host declines a container that it could create, but expects to fail at start.
        let has_declined = failure.is_some_and(|failure| failure.is_soft);

        // A container that shares a host-local resource, such as a network or volume, cannot be reassigned:
        // other containers may have been placed on its host because of it.
        let can_leave_behind = |pin: &'a ResourceLocation| {
            has_declined
                && pin.is_soft
                && self
                    .containers_using_resource(pin, users)
                    .iter()
                    .all(|(id, _)| *id == pending.id)
        };
        let is_movable = pending.request.value.pins.iter().all(can_leave_behind);

        // Without a failure, the assigned host is still at work.
        let rejection = self.failure_of_assignment(pending, placement, is_movable)?;
        let mut plan = pending.container.clone_plan();
        let error = excerpt(rejection.message.clone(), MAX_QUOTE_BYTES);
        plan.failed.insert(placement.host.clone(), error);

        // Only a server error may be the host's fault. Any other host would reject an invalid request too.
        if is_movable && rejection.is_server_error() {
            let mut query = self.placement_query(pending, users)?;
            let failed = self
                .ledger()
                .hosts_where(|account| plan.failed.contains_key(account.id));
            let error = &rejection.message;
            query
                .filters
                .push(HostCheck::NoneOf(Requirement::NotFailedWith { error }, failed));
            let choice = query.select_host(self.ledger());
            if let Some(host) = choice.host {
                plan.notes = choice.reasons.into();
                return Some(self.write_placement(pending, host, &plan));
            }
        }

        if has_declined && self.state.is_host_ready(&placement.host) {
            // The host declined only because it expects the container to fail at start. Assign it there
            // again: this time the host creates it, and the client gets the error on start.
            self.write_placement(pending, &placement.value.host, &plan);
            return None;
        }

        // Reject the create request only if the assigned host reported a failure or is down; keep waiting for
        // a host that is merely slow.
        if failure.is_some() || self.state.is_host_lost(&placement.host) {
            self.reject(pending, &rejection);
        }
        None
    }

    /// What has gone wrong on the assigned host, as the client would get it; `None` while that host may still create
    /// the container. A slow host counts only for a container that `is_movable`.
    fn failure_of_assignment(
        &mut self,
        pending: PendingContainer<'a>,
        placement: &Stored<Placement>,
        is_movable: bool,
    ) -> Option<Rejection> {
        let name = &pending.request.name;
        if let Some(failure) = pending.container.current_failure() {
            return Some(Rejection::of_failure(name, failure));
        }

        let state = self.state;
        let host_name = || state.host_name(&placement.host).to_owned();
        let cause = if state.is_host_lost(&placement.host) {
            ContainerCause::AssignedHostLost { host_name: host_name() }
        } else if is_movable
            && !pending.container.is_accepted_by_host()
            && self
                .timers
                .has_elapsed(Timer::Unclaimed(placement.index), CLAIM_TIMEOUT_MS)
        {
            ContainerCause::AssignedHostSlow { host_name: host_name() }
        } else {
            return None;
        };
        Some(Rejection::new(name, &CommandError::unavailable(cause)))
    }

    /// Chooses a container's initial host. `None` if the request waits or is rejected.
    fn schedule_initial(&mut self, pending: PendingContainer<'a>, users: &ResourceUsers<'a>) -> Option<&'a HostId> {
        for volume in pending.request.named_volumes() {
            if let Err(error) = check_not_moving(self.state, volume) {
                self.refuse(pending, &error);
                return None;
            }
        }
        let Some(query) = self.placement_query(pending, users) else {
            self.note_wait(
                pending.id,
                pending.container,
                &ContainerCause::WaitsForMovingContainers.into(),
            );
            return None;
        };

        let choice = query.select_host(self.ledger());
        let Some(host) = choice.host else {
            // A host's status may not yet show what a removal has just freed, so such a request gets a grace period.
            if !choice.may_change || self.has_grace_ended(pending) {
                self.refuse(pending, &CommandError::conflict(choice.into_rejection()));
            }
            return None;
        };

        let plan = Plan {
            notes: choice.reasons.into(),
            ..Plan::default()
        };
        Some(self.write_placement(pending, host, &plan))
    }

    /// Builds the host selection criteria for a new container; `None` while containers that must share its
    /// host are moving.
    fn placement_query(&self, pending: PendingContainer<'a>, users: &ResourceUsers<'a>) -> Option<PlacementQuery<'a>> {
        let request: &'a Request = &pending.request.value;
        let mut query = PlacementQuery::new(self.ledger(), [(pending.id, pending.container)].into_iter());

        // Each pin is a network, container or volume that the request refers to, and that exists only on some hosts.
        for pin in &request.pins {
            let mut resource_users = self.containers_using_resource(pin, users);
            resource_users.retain(|(id, _)| *id != pending.id);
            if resource_users.iter().any(|(id, _)| self.moving.contains(id)) {
                return None;
            }

            // The resource is where its users are now. Without users, it is where it was when the request was made.
            let user_hosts: BTreeSet<&HostId> = resource_users.iter().map(|(_, host)| *host).collect();
            let requirement = Requirement::LocalResource { subject: &pin.subject };
            if !user_hosts.is_empty() {
                query
                    .filters
                    .push(HostCheck::OneOf(requirement, user_hosts.into_iter().collect()));
            } else if pin.is_soft {
                query
                    .preferences
                    .push(HostCheck::OneOf(requirement, pin.hosts.iter().collect()));
            } else {
                query
                    .filters
                    .push(HostCheck::OneOf(requirement, pin.hosts.iter().collect()));
            }
        }

        let others = users.host_paths.iter().filter(|(id, _)| **id != pending.id);
        follow_host_paths(&mut query, self.state, request, others.map(|(_, placed)| *placed));

        // A container on an overlay network may run on any host, but users look for its fixed ports on the host that
        // they sent the request to.
        let uses_overlay = !request.requirements.overlays.is_empty();
        let has_fixed_ports = !request.requirements.reserved.ports.is_empty();
        if uses_overlay && has_fixed_ports {
            let receiving_host = request.asked.iter().collect();
            query
                .preferences
                .push(HostCheck::OneOf(Requirement::ReceivedRequest, receiving_host));
        }
        Some(query)
    }

    /// The containers, with their hosts, that determine where the resource `pin` is now, since it moves with
    /// them. Empty for a volume with data, which does not follow its containers.
    fn containers_using_resource(
        &self,
        pin: &'a ResourceLocation,
        users: &ResourceUsers<'a>,
    ) -> Vec<(&'a ContainerId, &'a HostId)> {
        if matches!(pin.tie, LocalResource::Volume(_)) && !pin.is_soft {
            return Vec::new();
        }
        let named = pin
            .tie
            .container()
            .and_then(|id| Some((id, self.state.containers.get(id)?.host()?)));
        users
            .by_resource
            .get(&pin.tie)
            .into_iter()
            .flatten()
            .copied()
            .chain(named)
            .collect()
    }

    fn write_placement(&mut self, pending: PendingContainer<'a>, host: &'a HostId, plan: &Plan) -> &'a HostId {
        let placement = Placement {
            host: host.clone(),
            generation: pending
                .container
                .placement
                .as_ref()
                .map_or(0, |placement| placement.generation)
                + 1,
        };
        let mut writes = self.new_move_transaction(host);
        writes.if_unchanged(pending.id, pending.container);
        writes.set(keys::container(pending.id, "plan"), plan);
        self.queue_transaction(writes.set(keys::container(pending.id, "place"), &placement));
        host
    }

    /// Rejects a request because a rule refuses it.
    fn refuse(&mut self, pending: PendingContainer<'a>, error: &CommandError) {
        self.reject(pending, &Rejection::new(&pending.request.name, error));
    }

    /// Replaces the container's records with the rejection that its client waits for.
    fn reject(&mut self, pending: PendingContainer<'a>, rejection: &Rejection) {
        let mut writes = self.new_transaction();
        writes.set_with_ttl(keys::document_key("refusals", pending.id), rejection, REJECTION_TTL);
        self.queue_transaction(writes.evict_and_delete(pending.id, pending.container));
    }
}
