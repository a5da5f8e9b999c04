//! The scheduler's part in [`crate::volumes`]: begins, aborts and ends moves, and records a drain's results.
//!
//! A round makes at most one transaction for a host's move and drain, so that the two always agree.

mod containers;
mod sets;
mod target;

use std::collections::BTreeSet;

use berth_wire::cluster::Availability;
use berth_wire::ids::HostId;
use berth_wire::message::{Fragment, Message};

use super::moves::PlanNote;
use super::round::SchedulingRound;
use super::services::id_from_seed;
use crate::causes::{ContainerCause, DrainCause, UNLISTED_VOLUMES};
use crate::containers::group::ColocationGroup;
use crate::schema::excerpt::{MAX_BATCH_BYTES, MAX_REASON_BYTES, excerpt};
use crate::schema::{State, Stored, keys};
use crate::services::constraints::slots_have_followed;
use crate::volumes::commands::{current_drain, main_volume};
use crate::volumes::{MAX_INVENTORY_ITEMS, MovePhase, VolumeDrain, VolumeMove, original_name};
use sets::{SetHold, VolumeSet, volume_sets};

/// Bounds a drain's document. The commands in further reasons are shown as ordinary text.
const MAX_DRAIN_REMEDIES: usize = 256;

/// A change of a host's move.
enum MoveChange {
    Begin(VolumeMove),
    Advance(VolumeMove),
    Delete,
}

impl MoveChange {
    fn advance(moving: &VolumeMove, phase: MovePhase) -> Self {
        Self::Advance(VolumeMove {
            phase,
            ..moving.clone()
        })
    }
}

impl<'a> SchedulingRound<'a, '_> {
    /// Takes the next step for each host that is drained with its volumes, or still has a move or the results of a
    /// drain. `groups` are all colocation groups of the cluster.
    pub(super) fn reconcile_volume_moves(&mut self, groups: &[ColocationGroup<'a>]) {
        let state = self.state;
        let draining = state.settings.keys().filter(|host| is_draining(state, host));
        let sources: BTreeSet<&'a HostId> = draining
            .chain(state.volume_moves.keys())
            .chain(state.volume_drains.keys())
            .collect();

        // A volume's name takes part in one move or restore at a time, across all hosts.
        let moves = state.volume_moves.values();
        let mut in_transit: BTreeSet<String> = moves.flat_map(|moving| moving.volumes.iter().cloned()).collect();
        let restores = state.restores.unfinished.values();
        in_transit.extend(restores.flat_map(|restore| restore.volumes.keys().cloned()));

        for source in sources {
            let sets = if is_draining(state, source) {
                volume_sets(state, source, groups)
            } else {
                Vec::new()
            };

            let mut drain = current_drain(state, source);
            // Remember which volumes have left by other means, so that one which reappears is not moved while still
            // empty.
            let departed = departed_volumes(state, source).into_iter();
            drain
                .departed
                .extend(departed.filter(|name| !drain.moved.contains_key(name)));

            let next_move = self.assess_volume_sets(source, &sets, &in_transit, &mut drain);
            let change = match state.volume_moves.get(source) {
                Some(moving) if moving.phase >= MovePhase::Committed => complete_move(state, moving, &mut drain),
                Some(moving) => self.prepare_commit(moving, &sets, &mut drain),
                None => next_move.map(MoveChange::Begin),
            };
            if let Some(MoveChange::Begin(moving)) = &change {
                in_transit.extend(moving.volumes.iter().cloned());
            }

            shorten_reasons(&mut drain);
            // Other remedies for the same texts are no reason to write.
            if let Some(stored) = state
                .volume_drains
                .get(source)
                .filter(|stored| stored.stays == drain.stays && stored.failed == drain.failed)
            {
                drain.remedies.clone_from(&stored.remedies);
            }
            self.write_move_and_drain(source, change.as_ref(), &drain);
        }
    }

    /// Records in `drain` which sets cannot leave the `source` host and why, and whether any is left to move. Returns
    /// the move that should begin next. `in_transit` has the volumes that are being moved or restored already.
    fn assess_volume_sets(
        &mut self,
        source: &'a HostId,
        sets: &[VolumeSet<'a>],
        in_transit: &BTreeSet<String>,
        drain: &mut VolumeDrain,
    ) -> Option<VolumeMove> {
        let state = self.state;
        reset_reasons(state, source, drain);
        drain.is_finished = !state
            .volume_moves
            .values()
            .any(|moving| moving.source == *source || moving.target == *source);

        let mut next = None;
        let mut has_used_set_to_move = false;
        for set in sets {
            // A host that is up is about to set aside a volume that a restore has replaced, so the set waits for that.
            let is_replaced =
                state.is_host_ready(source) && set.volumes.iter().any(|name| state.is_replaced(source, name));
            let target = if set.volumes.is_disjoint(in_transit) && !is_replaced {
                self.select_volume_target(source, set, drain, None)
            } else {
                Err(SetHold::Waits)
            };

            if let Err(SetHold::Stays(cause)) = target {
                record_reason(drain, &set.volumes, &cause);
                self.hold_groups(set, &PlanNote::Stays(cause));
                continue;
            }

            drain.is_finished = false;
            let volume = main_volume(&set.volumes).to_owned();
            self.hold_groups(set, &PlanNote::Waits(ContainerCause::WaitsForVolume { volume }.into()));

            // Unused volumes follow the others of their project, so they must not overtake them.
            if let Ok(target) = target
                && next.is_none()
                && (set.is_used() || !has_used_set_to_move)
            {
                next = Some(new_move(state, source, target, set));
            }
            has_used_set_to_move |= set.is_used();
        }
        next
    }

    /// Keeps the ordinary drain from moving the set's containers without their volumes.
    fn hold_groups(&mut self, set: &VolumeSet<'a>, note: &PlanNote) {
        for group in &set.groups {
            self.held_by_volumes.insert(group.first().id, note.clone());
        }
    }

    /// Leads a move to the point where its source can commit it, or aborts it. `None` while its hosts have the next
    /// step.
    fn prepare_commit(
        &mut self,
        moving: &'a Stored<VolumeMove>,
        sets: &[VolumeSet<'a>],
        drain: &mut VolumeDrain,
    ) -> Option<MoveChange> {
        let state = self.state;
        if let Some((error, first)) = move_error(state, moving).zip(moving.volumes.first()) {
            let failed = drain.failed.entry(first.clone()).or_default();
            failed.insert(moving.target.clone(), error.text().to_owned());
            record_remedies(drain, &error);
            return Some(MoveChange::Delete);
        }

        let groups = sets.iter().flat_map(|set| &set.groups);
        let groups: Vec<&ColocationGroup<'a>> = groups.filter(|group| containers::takes_part(group, moving)).collect();
        if !are_hosts_unchanged(state, moving) || !containers::can_follow(&groups, moving) {
            return Some(MoveChange::Delete);
        }

        if moving.phase == MovePhase::Stopping {
            self.hand_over_with_volumes(&groups, moving);
        }
        if moving.phase != MovePhase::Copied {
            return None;
        }

        // The copy has taken a while. Before any user stops, the set must be unchanged and the target must still fit.
        let is_unchanged = |set: &&VolumeSet<'a>| set.volumes == moving.volumes && set.containers == moving.containers;
        let Some(set) = sets.iter().find(is_unchanged) else {
            return Some(MoveChange::Delete);
        };
        match self.select_volume_target(&moving.value.source, set, drain, Some(&moving.value.target)) {
            Ok(_) => Some(MoveChange::advance(moving, MovePhase::Stopping)),
            Err(SetHold::Waits) => None,
            Err(SetHold::Stays(_)) => Some(MoveChange::Delete),
        }
    }

    /// Queues one transaction for the change of the host's move and for its drain, if either differs from the store.
    /// The drain's document is deleted once the host is no longer being drained.
    fn write_move_and_drain(&mut self, source: &HostId, change: Option<&MoveChange>, drain: &VolumeDrain) {
        let state = self.state;
        let stored = state.volume_drains.get(source);
        let wanted = is_draining(state, source).then_some(drain);
        // Rewriting the drain keeps a delayed duplicate of the first write from reviving a move that has ended.
        let writes_drain =
            stored.map(|stored| &*stored.value) != wanted || matches!(change, Some(MoveChange::Begin(_)));
        if !writes_drain && change.is_none() {
            return;
        }

        let next = match change {
            Some(MoveChange::Begin(next) | MoveChange::Advance(next)) => Some(next),
            Some(MoveChange::Delete) | None => None,
        };
        // Until the commit, a move depends on its target's lease and settings.
        let mut writes = match next.filter(|next| next.phase < MovePhase::Committed) {
            Some(next) => self.new_move_transaction(&next.target),
            None => self.new_transaction(),
        };

        writes.if_key_unchanged(keys::document_key("settings", source), state.settings.get(source));
        if writes_drain {
            writes.replace(keys::volume_drain(source), stored, wanted);
        }
        if change.is_some() {
            writes.replace(keys::volume_move(source), state.volume_moves.get(source), next);
        }
        self.queue_transaction(&mut writes);
    }
}

/// Replaces the drain's reasons with those that concern volumes which are in no set, since the host does not list them.
fn reset_reasons(state: &State, source: &HostId, drain: &mut VolumeDrain) {
    drain.stays.clear();

    // Keep the remedies of failed moves: their errors stay on record for the whole drain, and reasons quote them.
    let previous_remedies = std::mem::take(&mut drain.remedies);
    let errors = drain.failed.values().flat_map(|by_target| by_target.values());
    let mut errors = Message::join(errors, "\n");
    errors.add_remedies(&previous_remedies);
    record_remedies(drain, &errors);

    let Some(status) = state.status.get(source) else {
        return;
    };

    if status.inventory.volumes.len() >= MAX_INVENTORY_ITEMS {
        let cause = DrainCause::InventoryFull {
            limit: MAX_INVENTORY_ITEMS,
        };
        record_reason(drain, [UNLISTED_VOLUMES], &cause);
    }
    for (volume, point) in &status.monitoring.unmounted {
        record_reason(drain, [volume], &DrainCause::DiskNotMounted { point: point.clone() });
    }
}

/// Records why these volumes stay.
fn record_reason(drain: &mut VolumeDrain, volumes: impl IntoIterator<Item = impl AsRef<str>>, cause: &dyn Fragment) {
    let message = cause.to_message();
    for volume in volumes {
        drain
            .stays
            .insert(volume.as_ref().to_owned(), message.text().to_owned());
    }
    record_remedies(drain, &message);
}

fn record_remedies(drain: &mut VolumeDrain, message: &Message) {
    for remedy in message.remedies() {
        if drain.remedies.len() < MAX_DRAIN_REMEDIES && !drain.remedies.contains(remedy) {
            drain.remedies.push(remedy.clone());
        }
    }
}

/// Each volume repeats the reason of its set, so they share what one write may take.
fn shorten_reasons(drain: &mut VolumeDrain) {
    let errors = drain.failed.values_mut().flat_map(|errors| errors.values_mut());
    let reasons: Vec<&mut String> = drain.stays.values_mut().chain(errors).collect();
    let share = MAX_REASON_BYTES.min(MAX_BATCH_BYTES / reasons.len().max(1));
    for reason in reasons {
        *reason = excerpt(std::mem::take(reason), share);
    }
}

fn is_draining(state: &State, host: &HostId) -> bool {
    state.drains_volumes(host) && state.hosts.contains_key(host)
}

/// The volumes of which the host has only an old copy, and which are not on their way back.
fn departed_volumes(state: &State, host: &HostId) -> Vec<String> {
    let Some(listed) = state.status.get(host).map(|status| &status.inventory.volumes) else {
        return Vec::new();
    };
    let originals = listed.iter().filter_map(|name| original_name(name));
    let departed = originals.filter(|name| {
        !listed.contains(*name) && state.move_of_volume(name).is_none() && state.restore_of_volume(name).is_none()
    });
    departed.map(str::to_owned).collect()
}

fn new_move(state: &State, source: &HostId, target: &HostId, set: &VolumeSet<'_>) -> VolumeMove {
    let [source_lease, target_lease] = [source, target].map(|host| state.leases.get(host).cloned().unwrap_or_default());
    // The index alone can repeat after a restore.
    let mut id = id_from_seed(&format!("{source}/{source_lease}/{target_lease}/{}", state.index));
    id.truncate(VolumeMove::ID_LEN);
    VolumeMove {
        id,
        source_lease,
        target_lease,
        volumes: set.volumes.clone(),
        containers: set.containers.clone(),
        images: set.images_for(state, target),
        ..VolumeMove::new(source.clone(), target.clone())
    }
}

/// Why the copy has failed, or the target cannot create a container.
fn move_error(state: &State, moving: &VolumeMove) -> Option<Message> {
    if !moving.error.is_empty() {
        return Some(Message::received(&moving.error, &moving.remedies));
    }
    let failure = containers::handing_over(state, moving).find_map(|container| container.current_failure())?;
    Some(failure.to_message())
}

fn are_hosts_unchanged(state: &State, moving: &VolumeMove) -> bool {
    let has_lease = |host: &HostId, lease: &String| state.is_host_ready(host) && state.leases.get(host) == Some(lease);
    has_lease(&moving.source, &moving.source_lease)
        && has_lease(&moving.target, &moving.target_lease)
        && state.drains_volumes(&moving.source)
        && state.availability(&moving.target) == Availability::Active
}

/// A committed move waits for its hosts for as long as they belong to the cluster.
fn complete_move(state: &State, moving: &VolumeMove, drain: &mut VolumeDrain) -> Option<MoveChange> {
    if !state.hosts.contains_key(&moving.target) {
        return Some(MoveChange::Delete);
    }
    if moving.phase == MovePhase::Committed && !state.hosts.contains_key(&moving.source) {
        return Some(MoveChange::advance(moving, MovePhase::Released));
    }

    let is_complete = moving.phase == MovePhase::Arrived
        && containers::handing_over(state, moving).next().is_none()
        && slots_have_followed(state, moving);
    if !is_complete {
        return None;
    }

    for name in &moving.volumes {
        drain
            .moved
            .insert(name.clone(), (moving.id.clone(), moving.target.clone()));
    }
    Some(MoveChange::Delete)
}
