//! The services as one container sees them, and the events between one state and the next. No I/O.
//!
//! What a container reaches also changes without an event in the store, as when it joins a network. So events are
//! derived from the view. Each has the index of the write that caused it, or else the next one that this container
//! has not been given. A client that lists and then watches therefore always ends up with the current state.

mod service;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use berth_discovery::announce::parse_endpoint_key;
use berth_discovery::services::is_service_name;
use berth_wire::access::is_within;
use berth_wire::etcd::{Event, Node};

use crate::response::KeysError;
pub(crate) use service::Source;
use service::{ServiceView, deletion_event, primary_key};

/// Events kept per container, as in the store. A watch from an older index gets error 401.
const MAX_EVENTS: usize = 1000;
/// Names that a container may have asked for. With more, its view has all services that exist instead.
const MAX_NAMES: usize = 1024;

/// A watch and its position.
pub(crate) struct Watch {
    pub(crate) key: String,
    pub(crate) recursive: bool,
    /// The first index that it has not been sent.
    pub(crate) since: u64,
}

/// The events of the stored keys, and those of the instance that a `PORT-PROTOCOL` lookup returns.
#[derive(Debug, Default)]
struct History {
    stored: VecDeque<Event>,
    chosen: VecDeque<Event>,
    /// The index of the last event that was dropped.
    cleared: u64,
}

#[derive(Debug, Default)]
pub(crate) struct View {
    directory: String,
    /// The services that the container has asked for, by lowercase name.
    services: BTreeMap<String, ServiceView>,
    /// The index since which the view has all services.
    complete_since: Option<u64>,
    /// The services that wait for the rest of a change, and until when.
    deadlines: BTreeMap<String, Instant>,
    history: History,
    /// The highest index that the container may have been given.
    index: u64,
    journal_position: u64,
    /// Whether the container was on the default network, and had IPv6.
    attachment: (bool, bool),
}

/// The service that a key within `directory` belongs to; `None` for the directory itself.
pub(crate) fn service_in<'a>(directory: &str, key: &'a str) -> Option<&'a str> {
    key.strip_prefix(directory)?.split('/').nth(1)
}

fn is_below(key: &str, directory: &str) -> bool {
    is_within(key.as_bytes(), directory.as_bytes())
}

impl View {
    pub(crate) fn new(directory: &str) -> Self {
        Self {
            directory: directory.to_owned(),
            ..Self::default()
        }
    }

    fn name_in(&self, key: &str) -> Option<String> {
        service_in(&self.directory, key).map(str::to_ascii_lowercase)
    }

    /// Whether the key is `PREFIX/NAME/PORT-PROTOCOL`.
    fn is_primary(&self, key: &str) -> bool {
        let name = key[self.directory.len()..].splitn(3, '/').nth(2);
        matches!(name.and_then(parse_endpoint_key), Some((_, _, None)))
    }

    /// When [`Self::update`] is due even without a change of the cache.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }

    pub(crate) fn deadline_of(&self, key: &str) -> Option<Instant> {
        self.deadlines.get(&self.name_in(key)?).copied()
    }

    /// Applies the changes of the cache, and records their events.
    pub(crate) fn update(&mut self, source: &Source<'_>) {
        let mut changes = Vec::new();
        for name in self.take_changed_names(source) {
            if let Some(since) = self.complete_since {
                self.services
                    .entry(name.clone())
                    .or_insert_with(|| ServiceView::new(since));
            }
            changes.extend(
                self.changes_of(&name, source)
                    .into_iter()
                    .map(|change| (name.clone(), change)),
            );
            self.drop_if_empty(&name);
        }
        changes.sort_by_key(|(_, change)| change.store_index());
        for (name, change) in changes {
            self.index = change.store_index().max(self.index + 1);
            let since = self.complete_since.unwrap_or_default();
            let service = self
                .services
                .entry(name.clone())
                .or_insert_with(|| ServiceView::new(since));
            let (stored, chosen) = service.apply(change, self.index);
            self.history.stored.push_back(stored);
            self.history.chosen.extend(chosen);
            self.drop_if_empty(&name);
        }
        for events in [&mut self.history.stored, &mut self.history.chosen] {
            while events.len() > MAX_EVENTS
                && let Some(oldest) = events.pop_front()
            {
                self.history.cleared = self.history.cleared.max(oldest.node.modified_index);
            }
        }
    }

    fn drop_if_empty(&mut self, name: &str) {
        if self.complete_since.is_some() && self.services.get(name).is_some_and(ServiceView::is_empty) {
            self.services.remove(name);
        }
    }

    fn take_changed_names(&mut self, source: &Source<'_>) -> BTreeSet<String> {
        let journal = source.services.journal();
        let position = std::mem::replace(&mut self.journal_position, journal.position());
        let attachment = (source.client.container.is_on_default_network, source.client.has_ipv6);
        let has_moved = std::mem::replace(&mut self.attachment, attachment) != attachment;
        let mut names = BTreeSet::new();
        if let Some(changed) = journal.names_since(position).filter(|_| !has_moved) {
            names.extend(changed.cloned());
        } else {
            names.extend(self.services.keys().cloned());
            if self.complete_since.is_some() {
                names.extend(source.all_names());
            }
        }
        let due = self
            .deadlines
            .iter()
            .filter(|(_, deadline)| **deadline <= Instant::now());
        names.extend(due.map(|(name, _)| name.clone()));
        names
    }

    fn changes_of(&mut self, name: &str, source: &Source<'_>) -> Vec<service::Change> {
        self.deadlines.remove(name);
        let Some(service) = self.services.get(name) else {
            return Vec::new();
        };
        let (changes, deadline) = service.compare(name, source);
        self.deadlines
            .extend(deadline.map(|deadline| (name.to_owned(), deadline)));
        changes
    }

    /// Adds the services within `key` to the view.
    pub(crate) fn track(&mut self, key: &str, source: &Source<'_>) {
        match self.name_in(key) {
            _ if self.complete_since.is_some() => {}
            Some(name) if self.services.len() < MAX_NAMES => self.add_service(name, source),
            Some(_) | None => {
                source.all_names().for_each(|name| self.add_service(name, source));
                self.complete_since = Some(self.report_index(source));
            }
        }
    }

    fn add_service(&mut self, name: String, source: &Source<'_>) {
        if self.services.contains_key(&name) || !is_service_name(&name) {
            return;
        }
        let mut service = ServiceView::new(self.report_index(source));
        let (mut changes, deadline) = service.compare(&name, source);
        changes.sort_by_key(service::Change::store_index);
        for change in changes {
            let index = change.store_index().min(self.index);
            service.apply(change, index);
        }
        self.deadlines.extend(deadline.map(|deadline| (name.clone(), deadline)));
        self.services.insert(name, service);
    }

    /// The index for a response. All later events get a higher one.
    fn report_index(&mut self, source: &Source<'_>) -> u64 {
        self.index = self.index.max(source.services.journal().index());
        self.index
    }

    /// The key or directory, if the container sees it, and the index of this state.
    pub(crate) fn get(&mut self, key: &str, recursive: bool, source: &Source<'_>) -> (Option<Node>, u64) {
        self.track(key, source);
        let node = match self.name_in(key) {
            None => {
                let mut nodes: Vec<Node> = self
                    .services
                    .values()
                    .flat_map(|service| service.directories(recursive))
                    .collect();
                nodes.sort_by(|left, right| left.key.cmp(&right.key));
                Some(Node {
                    key: key.to_owned(),
                    dir: true,
                    nodes,
                    ..Node::default()
                })
            }
            Some(name) => self.services.get(&name).and_then(|service| service.get(key)),
        };
        (node, self.report_index(source))
    }

    /// Prepares a watch, and returns the current index.
    pub(crate) fn open(&mut self, watch: &mut Watch, source: &Source<'_>) -> Result<u64, KeysError> {
        self.track(&watch.key, source);
        // A higher index comes from another key, an earlier process or another store, and must not hide events.
        watch.since = watch.since.min(self.index + 1);
        self.check_history(watch, source)?;
        Ok(self.index)
    }

    /// The index after which the history has the events of this key.
    fn tracked_since(&self, key: &str) -> u64 {
        let service = self.name_in(key).and_then(|name| self.services.get(&name));
        service
            .map(|service| service.since)
            .or(self.complete_since)
            .unwrap_or_default()
    }

    fn check_history(&self, watch: &Watch, source: &Source<'_>) -> Result<(), KeysError> {
        let unknown = source
            .services
            .journal()
            .complete_after()
            .min(self.tracked_since(&watch.key));
        let cleared = self.history.cleared.max(unknown);
        if watch.since <= cleared {
            return Err(KeysError::history_cleared(cleared + 1, watch.since, self.index));
        }
        Ok(())
    }

    /// Returns the watch's next event, if there is one yet, and moves the watch on.
    pub(crate) fn next_event(&self, watch: &mut Watch, source: &Source<'_>) -> Result<Option<Event>, KeysError> {
        self.check_history(watch, source)?;
        let events = if self.is_primary(&watch.key) {
            &self.history.chosen
        } else {
            &self.history.stored
        };
        let recorded = events.range(events.partition_point(|event| event.node.modified_index < watch.since)..);
        let earlier = self.events_before_tracking(watch, source);
        let matches = |event: &&Event| {
            let Node {
                key,
                dir,
                modified_index,
                ..
            } = &event.node;
            *modified_index >= watch.since
                && (*key == watch.key
                    || watch.recursive && is_below(key, &watch.key)
                    || *dir && is_below(&watch.key, key))
        };
        let candidates = recorded.filter(matches).take(1).chain(earlier.iter().filter(matches));
        let next = candidates.min_by_key(|event| event.node.modified_index);
        watch.since = next.map_or(self.index, |event| event.node.modified_index) + 1;
        Ok(next.cloned())
    }

    /// What is known of the time before the container first asked: the deletions, and the last write of each key.
    fn events_before_tracking(&self, watch: &Watch, source: &Source<'_>) -> Vec<Event> {
        if watch.since > self.tracked_since(&watch.key) {
            return Vec::new();
        }
        let deletions = source
            .services
            .journal()
            .deletions()
            .iter()
            .filter(|deletion| deletion.written.modified >= watch.since)
            .map(deletion_event);
        let mut deletions = deletions.filter(|event| event.node.modified_index <= self.tracked_since(&event.node.key));
        let name = self.name_in(&watch.key);
        let services = self
            .services
            .iter()
            .filter(|(found, _)| name.as_ref().is_none_or(|name| name == *found));
        let mut services = services.map(|(_, service)| service);
        if !self.is_primary(&watch.key) {
            return services.flat_map(ServiceView::last_writes).chain(deletions).collect();
        }
        // Any instance of the port may have been the chosen one, so report the present choice.
        let last = deletions.rfind(|event| is_below(&watch.key, primary_key(&event.node.key)));
        let index = last.as_ref().map_or(0, |event| event.node.modified_index);
        let mut event = services
            .find_map(|service| service.choice(&watch.key))
            .cloned()
            .or(last);
        if let Some(Event { node, .. }) = &mut event {
            (node.key, node.dir) = (watch.key.clone(), false);
            node.modified_index = node.modified_index.max(index);
        }
        event.into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
