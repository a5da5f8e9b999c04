//! What the cluster's records say about the data that a host is about to use. The host adds what is on its disk.

use berth_wire::data::{Evidence, is_bind};

use crate::model::slot_volumes::{container_key, user_key};
use crate::model::{Container, Feature, Request, State};
use crate::services::binds::foreign_holder;
use crate::services::{ServiceError, error};

/// The evidence about a host's volume, whoever uses it. `copy` is the ID on its disk.
#[must_use]
pub fn about_copy(state: &State, host: &str, name: &str, copy: &str) -> Evidence {
    let due = state.releases_due(host);
    let replacing = due.iter().find(|(_, restore)| restore.volumes.contains_key(name));
    let successor = replacing
        .map(|(_, restore)| *restore)
        .or_else(|| state.superseding(copy));
    let record = state
        .backups
        .records
        .get(copy)
        .filter(|record| state.is_same_machine(host, &record.host));
    Evidence {
        successor: successor.map(|restore| state.host_name(&restore.target).to_owned()),
        recorded_saves: record.map_or(0, |record| record.saves),
        ..Evidence::default()
    }
}

/// The evidence about a writable volume or bind of the container with this ID; `None` if it keeps no data.
#[must_use]
pub fn about_start(state: &State, host: &str, id: &str, source: &str, copy: &str) -> Option<Evidence> {
    let task = state.services.tasks.get(id);
    let service = task.and_then(|task| state.services.all.get(&task.service));
    if service.is_some_and(|service| service.current.settings.is_stateless) {
        return None;
    }
    let mut evidence = about_copy(state, host, source, copy);
    let placed = state.containers.get(id);
    let name = |host: &str| state.host_name(host).to_owned();
    if !is_bind(source) {
        let moved = placed.and_then(|one| moved_to(state, host, one, source));
        evidence.successor = evidence.successor.or(moved.map(name));
    }
    if !Feature::DataMap.is_everywhere(state) {
        return Some(evidence);
    }
    let request = placed.and_then(|one| one.request.as_deref());
    evidence.holder = match (task.zip(service), request.and_then(container_key)) {
        (Some((_, service)), _) if is_bind(source) => foreign_holder(state, service, source, host),
        (Some((task, service)), _) if task.slot != 0 => {
            let key = user_key(service);
            let holders = state.hosts_where(source, &|copy| {
                copy.users.get(&key).is_some_and(|user| user.slots.contains(&task.slot))
            });
            holders
                .first()
                .filter(|_| !holders.contains(&host))
                .map(|host| name(host))
        }
        (None, Some(key)) => {
            let holders = state.hosts_where(source, &|copy| copy.containers.contains(&key));
            holders
                .first()
                .filter(|_| !holders.contains(&host))
                .map(|host| name(host))
        }
        (Some(_), _) | (None, None) => None,
    };
    Some(evidence)
}

/// Whether the container that `request` replaces has used the volume of `host`.
#[must_use]
pub fn is_used_by(state: &State, request: &Request, host: &str, name: &str) -> bool {
    let users = state.copy_on(host, name).and_then(|copy| copy.users);
    users
        .zip(container_key(request))
        .is_some_and(|(users, key)| users.containers.contains(&key))
}

/// Checks that the copy which the predecessor of `request` has used is not lost, before it gets an empty namesake.
///
/// # Errors
/// 409 otherwise.
pub fn check_own_copy(state: &State, request: &Request, name: &str) -> Result<(), ServiceError> {
    let mut lost = state.lost_copies(name).into_iter();
    let own = lost.find(|copy| is_used_by(state, request, copy.host, name));
    own.map_or(Ok(()), |copy| {
        Err(error(409, state.describe_lost_copy(copy.host, name)))
    })
}

/// The host on which this container, or its replacement, now uses the volume. A reverted disk still has the old one.
fn moved_to<'a>(state: &'a State, host: &str, own: &'a Container, volume: &str) -> Option<&'a str> {
    if let Some(other) = own
        .host()
        .filter(|other| *other != host && own.instance_host() != Some(host))
    {
        return Some(other);
    }
    let key = container_key(own.request.as_deref()?)?;
    let holders = state.hosts_where(volume, &|copy| copy.containers.contains(&key));
    holders
        .into_iter()
        .find(|other| *other != host && state.has_container_on(other, &key))
}
