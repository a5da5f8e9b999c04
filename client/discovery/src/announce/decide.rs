//! What is to be written: the difference between the keys that are wanted and those that are known. Pure.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::instances::{Instance, first_choice, first_of, is_shared};
use super::known::{KnownKeys, Ours, Write};
use super::layouts::OwnKey;
use super::made::ContainerKeys;

/// The keys that are to be there.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    /// The keys that something may have changed about; none for all. With a thousand containers, a look at all keys would cost a
    /// start more than its own work.
    pub(super) scope: Option<HashSet<String>>,
    /// The containers that have one of these keys, in the order of their ids.
    concerned: Vec<Arc<ContainerKeys>>,
}

/// The writes about one container, which belong together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Batch {
    /// The short id.
    pub(super) container: String,
    pub(super) writes: Vec<Write>,
}

/// The writes by the containers that they are about.
struct Decision<'a> {
    known: &'a KnownKeys,
    /// The short ids of the containers that are to be found.
    wanted: HashSet<&'a str>,
    batches: BTreeMap<&'a str, Vec<Write>>,
}

impl Wanted {
    pub(super) fn new(concerned: Vec<Arc<ContainerKeys>>, scope: Option<HashSet<String>>) -> Self {
        Self { scope, concerned }
    }

    fn concerns(&self, key: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.contains(key))
    }

    fn instances(&self) -> impl Iterator<Item = &Instance> {
        let all = self.concerned.iter().flat_map(|container| &container.instances);
        all.filter(|instance| self.concerns(&instance.key))
    }

    fn own(&self) -> impl Iterator<Item = &OwnKey> {
        let all = self.concerned.iter().flat_map(|container| &container.own);
        all.filter(|own| self.concerns(&own.key))
    }

    /// The keys of this engine that are to be decided about.
    fn ours<'a>(&self, known: &'a KnownKeys) -> Vec<(&'a str, &'a Ours)> {
        let ours: Vec<(&String, &Ours)> = match &self.scope {
            None => known.ours.iter().collect(),
            Some(scope) => scope
                .iter()
                .filter_map(|key| known.ours.get_key_value(key))
                .collect(),
        };
        ours.into_iter().map(|(key, ours)| (key.as_str(), ours)).collect()
    }

    pub(super) fn keys(&self) -> HashSet<&str> {
        let shared = self.instances().flat_map(Instance::keys);
        shared.chain(self.own().map(|own| own.key.as_str())).collect()
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &str> {
        let instances = self.instances().map(|instance| instance.container.as_str());
        instances.chain(self.own().map(|own| own.container.as_str()))
    }
}

/// The keys of services that are given up here. Whoever stands beside them takes the place, so that has to be known.
pub(super) fn given_up<'a>(wanted: &Wanted, known: &'a KnownKeys) -> Vec<&'a str> {
    let keys = wanted.keys();
    let ours = wanted.ours(known).into_iter().map(|(key, _)| key);
    ours.filter(|key| is_shared(key) && !keys.contains(key)).collect()
}

/// What is to be written, with containers that go in front: nobody should be sent there.
pub(super) fn decide(wanted: &Wanted, known: &KnownKeys) -> Vec<Batch> {
    let mut decision = Decision {
        known,
        wanted: wanted.containers().collect(),
        batches: BTreeMap::new(),
    };
    let mut services: BTreeMap<&str, Vec<&Instance>> = BTreeMap::new();
    for instance in wanted.instances() {
        services.entry(&instance.key).or_default().push(instance);
    }
    for (key, instances) in services {
        decision.keep_service(key, &instances);
    }
    for own in wanted.own() {
        decision.put(&own.container, &own.key, &own.value, &own.container);
    }
    let keys = wanted.keys();
    let mut left = wanted.ours(known);
    left.retain(|(key, _)| !keys.contains(key));
    left.sort_unstable_by_key(|(key, _)| *key);
    for (key, ours) in left {
        decision.leave(key, ours);
    }
    let Decision { wanted, batches, .. } = decision;
    let mut batches: Vec<Batch> = batches
        .into_iter()
        .map(|(container, writes)| Batch {
            container: container.to_owned(),
            writes,
        })
        .collect();
    batches.sort_by_key(|batch| wanted.contains(batch.container.as_str()));
    batches
}

impl<'a> Decision<'a> {
    fn write(&mut self, batch: &'a str, write: Write) {
        self.batches.entry(batch).or_default().push(write);
    }

    /// Has one of a service's instances stand in its key if nobody else does, and the others beside it.
    fn keep_service(&mut self, key: &'a str, instances: &[&'a Instance]) {
        let known = self.known;
        let stands_beside = |instance: &Instance| known.ours.contains_key(&instance.beside);
        let is_free = !known.others.contains_key(key) && !known.refused.contains(key);
        let first = first_choice(instances, known.value(key), stands_beside).filter(|_| is_free);
        let mut moved_in = None;
        if let Some(first) = first {
            let left_by = known.ours.get(key).map(|ours| ours.container.as_str());
            let left_by = left_by.filter(|id| !id.is_empty() && !self.wanted.contains(id));
            // One that moves up goes with what is removed of the one that left.
            let batch = left_by
                .filter(|_| stands_beside(first))
                .unwrap_or(&first.container);
            self.put(batch, key, &first.value, &first.container);
            self.remove(batch, &first.beside);
            moved_in = Some(batch);
        }
        for instance in instances {
            if first.is_some_and(|first| first.beside == instance.beside) {
                continue;
            }
            let had_it = known.value(key) == Some(instance.value.as_str()) && !stands_beside(instance);
            let batch = moved_in.filter(|_| had_it).unwrap_or(&instance.container);
            self.put(batch, &instance.beside, &instance.value, &instance.container);
        }
    }

    /// Writes a key unless it is there already, or somebody else's.
    fn put(&mut self, batch: &'a str, key: &str, value: &str, container: &str) {
        let known = self.known;
        if known.others.contains_key(key) || known.refused.contains(key) {
            return;
        }
        let there = known.ours.get(key);
        if there.is_some_and(|ours| ours.value == value && ours.leased == known.leases) {
            return;
        }
        self.write(
            batch,
            Write {
                key: key.to_owned(),
                from: there.map(|ours| ours.value.clone()),
                to: Some(value.to_owned()),
                container: Some(container.to_owned()),
            },
        );
    }

    fn remove(&mut self, batch: &'a str, key: &str) {
        let known = self.known;
        if let Some(ours) = known.ours.get(key).filter(|_| !known.refused.contains(key)) {
            let write = gone(key, &ours.value);
            self.write(batch, write);
        }
    }

    /// A key is no longer wanted here: the next one takes its place, or it goes.
    fn leave(&mut self, key: &'a str, ours: &'a Ours) {
        let batch = ours.container.as_str();
        let known = self.known;
        let others = known.others.range(key.to_owned()..);
        let next = others
            .take_while(|(other, _)| other.starts_with(key))
            .find(|(other, _)| first_of(other) == Some(key));
        match next.filter(|_| is_shared(key)) {
            Some((other, found)) => {
                let left = Write {
                    to: Some(found.value.clone()),
                    ..gone(key, &ours.value)
                };
                self.write(batch, left);
                self.write(batch, gone(other, &found.value));
            }
            None => self.remove(batch, key),
        }
    }
}

fn gone(key: &str, value: &str) -> Write {
    Write {
        key: key.to_owned(),
        from: Some(value.to_owned()),
        to: None,
        container: None,
    }
}
