//! The entries for drains, moves and restores.

use berth_cluster_model::volumes::MovePhase;
use berth_cluster_model::{CompletedMove, State, StoredStatus};
use berth_wire::cluster::Availability;
use berth_wire::data::is_bind;
use berth_wire::duration;
use berth_wire::history::{Entry, EntryKind};
use berth_wire::ids::HostId;
use berth_wire::network::changed_keys;
use berth_wire::problems::{Severity, Subject, SubjectKind};
use berth_wire::restores::RestorePhase;

use super::{host_subject, new_entry};

/// Further volumes of one move or restore get no entry.
const MAX_VOLUMES: usize = 10;

/// What has happened between two states. These documents have no times, so the entries get `now`, and a state from
/// which a host starts has none.
pub(super) fn undated_entries(old: &State, new: &State, now: i64) -> Vec<Entry> {
    let mut entries = Vec::new();
    for host in changed_keys(&old.settings, &new.settings) {
        entries.extend(availability_entry(old, new, host, now));
    }
    for source in changed_keys(&old.volume_moves, &new.volume_moves) {
        entries.extend(added(
            volume_move_entries(old, source, now),
            volume_move_entries(new, source, now),
        ));
    }
    for id in changed_keys(&old.restores.all, &new.restores.all) {
        entries.extend(added(restore_entries(old, id, now), restore_entries(new, id, now)));
    }
    entries
}

fn added(known: Vec<Entry>, mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.retain(|entry| known.iter().all(|other| other.id != entry.id));
    entries
}

fn availability_entry(old: &State, new: &State, host: &HostId, now: i64) -> Option<Entry> {
    let (settings, name) = (new.settings.get(host)?, &new.hosts.get(host)?.name);
    let before = old
        .settings
        .get(host)
        .map(|old| (old.host.availability, old.moves_volumes));
    let after = (settings.host.availability, settings.moves_volumes);
    if before.unwrap_or_default() == after {
        return None;
    }

    let text = match after {
        (Availability::Active, _) => "made active",
        (Availability::Pause, _) => "paused",
        (Availability::Drain, false) => "drained",
        (Availability::Drain, true) => "drained, with its volumes",
    };
    let id = format!(
        "host/{host}/availability/{}",
        settings.availability_index.unwrap_or(settings.index)
    );
    Some(new_entry(
        id,
        now,
        EntryKind::Availability,
        host_subject(host, name),
        text,
    ))
}

fn volume_move_entries(state: &State, source: &HostId, now: i64) -> Vec<Entry> {
    let Some(moved) = state.volume_moves.get(source) else {
        return Vec::new();
    };
    let (from, to) = (state.host_name(source), state.host_name(&moved.target));
    let (outcome, text, error) = if moved.phase >= MovePhase::Committed {
        ("done", format!("moved from host {from} to {to}"), None)
    } else if !moved.error.is_empty() {
        (
            "failed",
            format!("move from host {from} to {to} failed"),
            Some(&moved.error),
        )
    } else {
        return Vec::new();
    };

    let entry = |(number, volume): (usize, &String)| {
        let id = format!("move/{}/{number}/{outcome}", moved.id);
        volume_entry(
            new_entry(id, now, EntryKind::Move, volume_subject(volume), &text),
            volume,
            error,
        )
    };
    moved.volumes.iter().take(MAX_VOLUMES).enumerate().map(entry).collect()
}

fn restore_entries(state: &State, id: &str, now: i64) -> Vec<Entry> {
    let Some(restore) = state.restores.all.get(id) else {
        return Vec::new();
    };
    let has_failed = restore.phase == RestorePhase::Failed;
    if !has_failed && restore.phase < RestorePhase::Arrived {
        return Vec::new();
    }

    let host = state.restore_target_name(restore);
    let mut entries = Vec::new();
    for (number, (volume, saved)) in restore.volumes.iter().take(MAX_VOLUMES).enumerate() {
        let age = duration::rough(now - saved.time);
        let (outcome, text) = if has_failed {
            ("failed", format!("restore on host {host} failed"))
        } else {
            ("done", format!("restored on host {host}, from a snapshot {age} old"))
        };
        let id = format!("restore/{id}/{number}/{outcome}");
        let entry = new_entry(id, now, EntryKind::Restore, volume_subject(volume), text);
        entries.push(volume_entry(entry, volume, has_failed.then_some(&restore.error)));
    }
    entries
}

/// A bind's name is a path, which not everyone may see.
fn volume_subject(volume: &str) -> Subject {
    Subject::new(SubjectKind::Volume, if is_bind(volume) { "(bind)" } else { volume })
}

fn volume_entry(entry: Entry, volume: &String, error: Option<&String>) -> Entry {
    let path = is_bind(volume).then_some(volume);
    Entry {
        severity: error.map(|_| Severity::Warning),
        details: path.into_iter().chain(error).cloned().collect(),
        ..entry
    }
}

/// The containers that have arrived on a host between two states. Tasks are replaced instead.
pub(super) fn container_move_entries(old: &State, new: &State, host: &HostId) -> Vec<Entry> {
    let Some(status) = new.status.get(host) else {
        return Vec::new();
    };
    let known = old.status.get(host).map_or(&[][..], |old| &old.monitoring.moves);

    let entry = |moved: &CompletedMove| {
        let short_id = moved.container.as_str();
        let mut containers = new.containers.iter();
        let found = containers.find(|(id, _)| StoredStatus::short_id(id.as_str()) == short_id);
        let name = found.and_then(|(_, container)| container.request.as_ref());
        let name = name
            .map(|request| request.name.as_str())
            .filter(|name| !name.is_empty());
        let subject = Subject {
            id: Some(short_id.to_owned()),
            ..Subject::new(SubjectKind::Container, name.unwrap_or(short_id))
        };

        let from = if moved.is_failover { "lost host" } else { "host" };
        let text = format!("moved from {from} {} to {}", moved.from, new.host_name(host));
        let id = format!("move/{short_id}/{}", moved.generation);
        new_entry(id, moved.time, EntryKind::Move, subject, text)
    };
    let moves = status.monitoring.moves.iter();
    moves.filter(|moved| !known.contains(moved)).map(entry).collect()
}
