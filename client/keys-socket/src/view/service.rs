//! One service in a container's view: its reachable keys, and for each port the instance that a lookup returns.

use std::collections::BTreeMap;
use std::time::Instant;

use berth_discovery::services::{Deletion, FoundKey, LastWrite, LookupClient, Services, Visibility};
use berth_wire::access::is_within;
use berth_wire::etcd::{Event, Node};

/// The service cache, and the container that reads it.
pub(crate) struct Source<'a> {
    pub(crate) services: &'a Services,
    pub(crate) client: LookupClient<'a>,
}

impl Source<'_> {
    pub(super) fn all_names(&self) -> impl Iterator<Item = String> {
        self.services
            .all()
            .map(|(name, _)| String::from_utf8_lossy(name).into_owned())
    }
}

/// A key without its `.ID` suffix.
pub(super) fn primary_key(key: &str) -> &str {
    let name = key.rfind('/').unwrap_or(0);
    key[name..].find('.').map_or(key, |dot| &key[..name + dot])
}

fn event(key: String, value: Option<String>, written: &LastWrite) -> Event {
    let node = Node {
        key,
        value,
        created_index: written.created,
        modified_index: written.modified,
        ..Node::default()
    };
    Event {
        action: written.action.clone(),
        node,
        prev_node: None,
    }
}

pub(super) fn deletion_event(deletion: &Deletion) -> Event {
    let mut event = event(deletion.key.clone(), None, &deletion.written);
    event.node.dir = deletion.is_directory;
    event
}

/// The last change of a key in the view. Without a value, the key is gone.
#[derive(Debug)]
pub(super) struct Change {
    event: Event,
    store_index: u64,
    is_of_project: bool,
}

impl Change {
    pub(super) fn store_index(&self) -> u64 {
        self.store_index
    }

    /// The change that removes this key, with the store's action and index if it was deleted there.
    fn removal(&self, services: &Services) -> Self {
        let later = services.journal().deletions().iter().rev();
        let deletion = later
            .take_while(|deletion| deletion.written.modified > self.store_index)
            .find(|deletion| is_within(self.event.node.key.as_bytes(), deletion.key.as_bytes()));
        let written = LastWrite {
            action: deletion
                .map_or("delete", |deletion| &deletion.written.action)
                .to_owned(),
            created: self.event.node.created_index,
            modified: deletion.map_or(services.journal().index(), |deletion| deletion.written.modified),
        };
        Self {
            event: event(self.event.node.key.clone(), None, &written),
            store_index: written.modified,
            is_of_project: self.is_of_project,
        }
    }
}

#[derive(Debug)]
pub(super) struct ServiceView {
    /// The index at which it entered the view.
    pub(super) since: u64,
    keys: BTreeMap<String, Change>,
    /// The last event of each `PORT-PROTOCOL` key.
    choices: BTreeMap<String, Event>,
}

impl ServiceView {
    pub(super) fn new(since: u64) -> Self {
        Self {
            since,
            keys: BTreeMap::new(),
            choices: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// How the cache differs from this view, and when to compare again at the latest.
    pub(super) fn compare(&self, name: &str, source: &Source<'_>) -> (Vec<Change>, Option<Instant>) {
        let found = source.services.look_up(name, &source.client).into_iter();
        let current: BTreeMap<String, FoundKey<'_>> = found.map(|found| (found.key.to_owned(), found)).collect();
        let (mut changes, mut deadlines) = (Vec::new(), Vec::new());
        for (key, found) in &current {
            match (&found.visibility, self.keys.get(key)) {
                (Visibility::Hidden, _) => {}
                (Visibility::Undecided(deadline), _) => deadlines.extend(*deadline),
                (Visibility::At(address), Some(known))
                    if known.event.node.value.as_ref() == Some(address)
                        && (known.store_index, known.is_of_project)
                            == (found.written.modified, found.is_of_project) => {}
                (Visibility::At(address), _) => changes.push(Change {
                    event: event(key.clone(), Some(address.clone()), found.written),
                    store_index: found.written.modified,
                    is_of_project: found.is_of_project,
                }),
            }
        }
        for (key, known) in &self.keys {
            if current
                .get(key)
                .is_none_or(|found| found.visibility == Visibility::Hidden)
            {
                changes.push(known.removal(source.services));
            }
        }
        (changes, deadlines.into_iter().min())
    }

    /// Returns the event of the changed key, and that of its `PORT-PROTOCOL` key if the choice is affected.
    pub(super) fn apply(&mut self, mut change: Change, index: u64) -> (Event, Option<Event>) {
        change.event.node.modified_index = index;
        let stored = change.event.clone();
        let (key, primary) = (&stored.node.key, primary_key(&stored.node.key));
        match stored.node.value {
            Some(_) => self.keys.insert(key.clone(), change),
            None => self.keys.remove(key),
        };
        let instances = self
            .keys
            .range(primary.to_owned()..)
            .take_while(|(key, _)| primary_key(key) == primary);
        let previous = self.choices.get(primary).map(|previous| &previous.node.value);
        // Among equals the choice stays, so that a new instance does not move clients.
        let best = instances.min_by_key(|(key, found)| {
            (
                !found.is_of_project,
                *key != primary,
                previous != Some(&found.event.node.value),
            )
        });
        let mut chosen = best.map_or(&stored, |(_, found)| &found.event).clone();
        if chosen.node.key != *key && previous == Some(&chosen.node.value) {
            return (stored, None);
        }
        (chosen.node.key, chosen.node.modified_index) = (primary.to_owned(), index);
        match chosen.node.value {
            Some(_) => self.choices.insert(primary.to_owned(), chosen.clone()),
            None => self.choices.remove(primary),
        };
        (stored, Some(chosen))
    }

    pub(super) fn choice(&self, key: &str) -> Option<&Event> {
        self.choices.get(key)
    }

    pub(super) fn last_writes(&self) -> impl Iterator<Item = Event> {
        self.keys.values().map(|change| change.event.clone())
    }

    /// One key, or the service's directory.
    pub(super) fn get(&self, key: &str) -> Option<Node> {
        match self.choices.get(key).or_else(|| Some(&self.keys.get(key)?.event)) {
            Some(event) => Some(event.node.clone()),
            None => self
                .directories(true)
                .into_iter()
                .find(|directory| directory.key == key),
        }
    }

    /// The service's directories: one for each spelling of its name.
    pub(super) fn directories(&self, with_keys: bool) -> Vec<Node> {
        let mut directories: BTreeMap<&str, Node> = BTreeMap::new();
        for (key, change) in &self.keys {
            let (key, node) = (key.rsplit_once('/').unwrap_or_default().0, &change.event.node);
            let directory = directories.entry(key).or_insert_with(|| Node {
                key: key.to_owned(),
                dir: true,
                created_index: u64::MAX,
                ..Node::default()
            });
            directory.created_index = directory.created_index.min(node.created_index);
            directory.modified_index = directory.created_index;
            directory.nodes.extend(with_keys.then(|| node.clone()));
        }
        directories.into_values().collect()
    }
}
