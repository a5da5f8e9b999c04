//! Caches each container's desired keys, so that the cost of an update is proportional to what changed.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::sync::Arc;

use berth_wire::registration::Registration;

use super::diff::DesiredKeys;
use super::instances::Instance;
use super::layouts::SingleWriterKey;

/// The service registration keys that should exist for one container.
#[derive(Debug, Default)]
pub(super) struct ContainerKeys {
    pub(super) instances: Vec<Instance>,
    /// The keys that only this engine writes, such as the instance documents.
    pub(super) own: Vec<SingleWriterKey>,
}

impl ContainerKeys {
    fn keys(&self) -> impl Iterator<Item = &str> {
        let shared = self.instances.iter().flat_map(Instance::keys);
        shared.chain(self.own.iter().map(|own| own.key.as_str()))
    }
}

/// Hashes a store key for the `by_key` index. Different keys may have the same hash.
fn hash(key: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// A cache of each container's desired service keys, with the container data they were computed from.
#[derive(Debug, Default)]
pub(super) struct DesiredKeyCache {
    /// Whether the keys were built for a store that supports leases.
    leases: bool,
    /// The registrations, sorted by container ID.
    containers: Vec<Arc<Registration>>,
    /// Each container's keys, in the same order as `containers`.
    keys: Vec<Arc<ContainerKeys>>,
    /// The number of containers whose keys depend on the host's address, and so must be recomputed on every update.
    address_dependent_count: usize,
    /// Reverse index from a store key to the containers that need it, keyed by (hash of the store key, container ID).
    by_key: BTreeMap<(u64, Arc<str>), Arc<ContainerKeys>>,
    /// Store keys of the containers added or removed since the last complete sync; `None` if any key may have changed.
    changed: Option<HashSet<String>>,
}

impl DesiredKeyCache {
    /// Updates the cache from a list sorted by ID. `build_keys` is called for new and changed containers.
    pub(super) fn update(
        &mut self,
        running: &[Arc<Registration>],
        leases: bool,
        build_keys: impl Fn(&Registration) -> ContainerKeys,
    ) {
        if self.leases != leases {
            *self = Self {
                leases,
                ..Self::default()
            };
        }

        let (old_range, new_range) = match self.address_dependent_count {
            0 => differing_ranges(&self.containers, running),
            _ => (0..self.containers.len(), 0..running.len()),
        };
        let incoming = &running[new_range];
        let replaced: Vec<_> = self
            .containers
            .splice(old_range.clone(), incoming.iter().cloned())
            .collect();

        // Both lists are sorted by ID, so one pass merges them. A changed container is removed before it is added
        // again, because both versions have the same entries in `by_key`.
        let mut replaced = replaced.iter().zip(self.keys[old_range.clone()].to_vec()).peekable();
        let mut new_keys = Vec::with_capacity(incoming.len());
        for container in incoming {
            let is_unchanged =
                |known: &Arc<Registration>| Arc::ptr_eq(known, container) && !depends_on_host_address(container);
            while let Some((outdated, keys)) =
                replaced.next_if(|(known, _)| !is_unchanged(known) && known.container_id <= container.container_id)
            {
                self.remove(outdated, &keys);
            }
            new_keys.push(match replaced.next_if(|(known, _)| is_unchanged(known)) {
                Some((_, keys)) => keys,
                None => self.add(container, build_keys(container)),
            });
        }
        for (outdated, keys) in replaced {
            self.remove(outdated, &keys);
        }

        self.keys.splice(old_range, new_keys);
    }

    fn add(&mut self, container: &Registration, keys: ContainerKeys) -> Arc<ContainerKeys> {
        let id: Arc<str> = container.container_id.as_str().into();
        let keys = Arc::new(keys);
        for key in keys.keys() {
            self.by_key.insert((hash(key), Arc::clone(&id)), Arc::clone(&keys));
        }
        self.address_dependent_count += usize::from(depends_on_host_address(container));
        self.mark_changed(&keys);
        keys
    }

    fn remove(&mut self, container: &Registration, keys: &ContainerKeys) {
        let id: Arc<str> = container.container_id.as_str().into();
        for key in keys.keys() {
            self.by_key.remove(&(hash(key), Arc::clone(&id)));
        }
        self.address_dependent_count -= usize::from(depends_on_host_address(container));
        self.mark_changed(keys);
    }

    fn mark_changed(&mut self, keys: &ContainerKeys) {
        if let Some(changed) = &mut self.changed {
            changed.extend(keys.keys().map(str::to_owned));
        }
    }

    /// The desired service registration keys of every container.
    pub(super) fn all(&self) -> &[Arc<ContainerKeys>] {
        &self.keys
    }

    /// The desired keys to compare with the store next: only those that changed, or all if a full sync is needed.
    pub(super) fn keys_to_sync(&self) -> DesiredKeys {
        let Some(changed) = &self.changed else {
            return DesiredKeys::new(self.keys.clone(), None);
        };
        let mut affected = BTreeMap::new();
        for wanted in changed.iter().map(|key| hash(key)) {
            let from_there = self.by_key.range((wanted, Arc::default())..);
            let found = from_there.take_while(|((found, _), _)| *found == wanted);
            affected.extend(found.map(|((_, id), keys)| (id, Arc::clone(keys))));
        }
        DesiredKeys::new(affected.into_values().collect(), Some(changed.clone()))
    }

    /// Records that all desired keys are in sync with the store, so the next diff covers only later changes.
    pub(super) fn mark_clean(&mut self) {
        self.changed = Some(HashSet::new());
    }

    /// Makes the next sync compare all desired keys with the store, not only the changed ones.
    pub(super) fn mark_all_dirty(&mut self) {
        self.changed = None;
    }
}

/// Returns the index range in which each list differs from the other, ignoring their common prefix and
/// suffix. Elements are compared by pointer.
pub(super) fn differing_ranges<T>(one: &[Arc<T>], other: &[Arc<T>]) -> (Range<usize>, Range<usize>) {
    let is_same = |(one, other): &(&Arc<T>, &Arc<T>)| Arc::ptr_eq(one, other);
    let first = one.iter().zip(other).take_while(is_same).count();
    let from_the_end = one[first..].iter().rev().zip(other[first..].iter().rev());
    let last = from_the_end.take_while(is_same).count();
    (first..one.len() - last, first..other.len() - last)
}

/// Whether any of the container's ports uses the host's address. That address can change with the routing
/// table, so the container's keys must be recomputed on every update.
fn depends_on_host_address(container: &Registration) -> bool {
    container.endpoints.iter().any(|endpoint| endpoint.address.is_none())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use berth_wire::registration::RegisteredPort;

    use super::*;

    /// Builds a test container that gets one key, `name`. A container named `host` has no address of its own,
    /// as with host networking.
    fn test_container(id: u32, name: &str) -> Arc<Registration> {
        Arc::new(Registration {
            container_id: format!("{id:04}"),
            name: name.to_owned(),
            endpoints: vec![RegisteredPort {
                port: 80,
                protocol: "tcp".to_owned(),
                address: (name != "host").then(String::new),
                published: Vec::new(),
            }],
            ..Registration::default()
        })
    }

    /// Updates the key cache and marks it as synced. Returns how many containers had their keys recomputed,
    /// the changed keys, and the containers that need those keys.
    fn update_cache(cache: &mut DesiredKeyCache, running: &[Arc<Registration>]) -> (u32, String, String) {
        let count = Cell::new(0);
        cache.update(running, true, |container| {
            count.set(count.get() + 1);
            let own = vec![SingleWriterKey {
                key: container.name.clone(),
                value: String::new(),
                container: container.container_id.clone(),
            }];
            ContainerKeys {
                own,
                ..ContainerKeys::default()
            }
        });
        let all = cache.all().iter().map(|keys| &keys.own[0].container);
        assert!(all.eq(running.iter().map(|container| &container.container_id)));
        assert_eq!(cache.by_key.len(), running.len());
        let desired = cache.keys_to_sync();
        let mut changed: Vec<&str> = desired.scope.iter().flatten().map(String::as_str).collect();
        changed.sort_unstable();
        let affected: Vec<&str> = desired.containers().collect();
        cache.mark_clean();
        (count.get(), changed.join(" "), affected.join(" "))
    }

    #[test]
    fn change_affects_only_containers_that_share_its_keys() {
        let mut running: Vec<_> = (0..1000).map(|id| test_container(2 * id, &format!("k{id}"))).collect();
        let mut cache = DesiredKeyCache::default();
        assert_eq!(update_cache(&mut cache, &running).0, 1000);
        let mut expect = |running: &[_], count: u32, changed: &str, affected: &str| {
            let expected = (count, changed.to_owned(), affected.to_owned());
            assert_eq!(update_cache(&mut cache, running), expected);
        };
        expect(&running, 0, "", "");
        running.insert(1, test_container(1, "k500"));
        expect(&running, 1, "k500", "0001 1000");
        running[1] = test_container(1, "other");
        running.pop();
        expect(&running, 1, "k500 k999 other", "0001 1000");
        running[0] = test_container(0, "host");
        expect(&running, 1, "host k0", "0000");
        expect(&running, 1, "host", "0000");
        running.remove(0);
        expect(&running, 0, "host", "");
        expect(&running, 0, "", "");
    }
}
