//! A naive reference model of the store: a nested tree, full copies and linear scans.

use berth_store::{
    Action, Command, Condition, Event, EventNode, Key, Kind, NodeView, Precondition, Put, Transaction, Value,
};
use std::collections::BTreeMap;

pub(crate) type ModelError = (u16, String);

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The entry's value; `None` for a directory.
    value: Option<Value>,
    children: BTreeMap<String, Entry>,
    created: u64,
    modified: u64,
    deadline: Option<u64>,
    lease: Option<LeaseRef>,
}

/// The lease that an entry is attached to.
#[derive(Clone, Debug, PartialEq)]
struct LeaseRef {
    /// Path components of the key that represents the lease; `None` once that key is removed.
    lease: Option<Vec<String>>,
    /// The index of the write that first attached a key to the lease.
    number: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct NaiveStore {
    root: Entry,
    pub(crate) index: u64,
    pub(crate) now: u64,
    pub(crate) events: Vec<Event>,
}

impl Default for NaiveStore {
    fn default() -> NaiveStore {
        NaiveStore {
            root: empty_directory(0),
            index: 0,
            now: 0,
            events: Vec::new(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct NaiveWatch {
    pub(crate) path: Vec<String>,
    pub(crate) recursive: bool,
    pub(crate) stream: bool,
    pub(crate) since: u64,
}

pub(crate) fn path_components(key: &Key) -> Vec<String> {
    key.to_string()
        .split('/')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

fn join_path(path: &[String]) -> String {
    format!("/{}", path.join("/"))
}

fn empty_directory(index: u64) -> Entry {
    Entry {
        value: None,
        children: BTreeMap::new(),
        created: index,
        modified: index,
        deadline: None,
        lease: None,
    }
}

impl Entry {
    fn find(&self, path: &[String]) -> Result<&Entry, ModelError> {
        let mut entry = self;
        for (depth, name) in path.iter().enumerate() {
            if entry.value.is_some() {
                return Err((104, join_path(&path[..depth])));
            }
            entry = entry.children.get(name).ok_or((100, join_path(&path[..=depth])))?;
        }
        Ok(entry)
    }

    fn get_or_create_parent(&mut self, path: &[String], index: u64) -> &mut Entry {
        let mut entry = self;
        for name in &path[..path.len() - 1] {
            entry = entry
                .children
                .entry(name.clone())
                .or_insert_with(|| empty_directory(index));
        }
        entry
    }

    fn event_node(&self, path: &[String]) -> EventNode {
        EventNode {
            key: Key::parse(join_path(path)).unwrap(),
            value: self.value.clone(),
            dir: self.value.is_none(),
            deadline: self.deadline,
            modified: self.modified,
            created: self.created,
        }
    }

    fn to_node_view(&self, path: &[String], levels: usize) -> NodeView {
        let mut nodes = Vec::new();
        for (name, child) in &self.children {
            if levels > 0 && !name.starts_with('_') {
                nodes.push(child.to_node_view(&[path, std::slice::from_ref(name)].concat(), levels - 1));
            }
        }
        let EventNode {
            key,
            value,
            dir,
            deadline,
            modified,
            created,
        } = self.event_node(path);
        NodeView {
            key,
            value,
            dir,
            deadline,
            modified,
            created,
            nodes,
        }
    }

    /// Visits the entry and all its descendants.
    fn walk<'a>(&'a self, path: &mut Vec<String>, visit: &mut impl FnMut(&[String], &'a Entry)) {
        visit(path, self);
        for (name, child) in &self.children {
            path.push(name.clone());
            child.walk(path, visit);
            path.pop();
        }
    }

    /// Sets the deadline of all entries attached to a lease, and marks the lease as removed if `is_removed`.
    fn update_lease_deadline(&mut self, lease: &[String], deadline: Option<u64>, is_removed: bool) {
        if let Some(lease_ref) = &mut self.lease
            && lease_ref.lease.as_deref() == Some(lease)
        {
            self.deadline = deadline;
            if is_removed {
                lease_ref.lease = None;
            }
        }
        for child in self.children.values_mut() {
            child.update_lease_deadline(lease, deadline, is_removed);
        }
    }
}

impl NaiveStore {
    /// Applies a command; returns each event with the tree before it.
    pub(crate) fn apply(&mut self, command: &Command) -> Result<Vec<(Event, Entry)>, ModelError> {
        self.now = self.now.max(command.cluster_ms);
        let Kind::Transaction(transaction) = &command.kind else {
            return self.write(&command.kind);
        };
        let before = self.clone();
        let done = self.transact(transaction);
        if done.is_err() {
            *self = before;
        }
        done
    }

    fn transact(&mut self, transaction: &Transaction) -> Result<Vec<(Event, Entry)>, ModelError> {
        for requirement in &transaction.conditions {
            let named = |error| add_key_to_error(&requirement.key, error);
            self.check_precondition(requirement).map_err(named)?;
        }
        let mut events = Vec::new();
        for kind in &transaction.writes {
            let named = |error| add_key_to_error(kind.key().unwrap(), error);
            events.extend(self.write(kind).map_err(named)?);
        }
        Ok(events)
    }

    fn check_precondition(&self, requirement: &Precondition) -> Result<(), ModelError> {
        let path = path_components(&requirement.key);
        let found = self.root.find(&path);
        let Condition { prev_value, prev_index } = &requirement.condition;
        match found {
            Ok(_) if requirement.exists == Some(false) => Err((105, join_path(&path))),
            Err(_) if requirement.exists == Some(false) => Ok(()),
            Ok(_) if path.is_empty() && prev_value.is_none() && *prev_index == 0 => Ok(()),
            Ok(_) if path.is_empty() => Err((107, "/".to_owned())),
            Ok(entry) => match &entry.value {
                None if prev_value.is_some() => Err((102, join_path(&path))),
                value => {
                    let value = value.clone().unwrap_or_default();
                    check_condition(&requirement.condition, &value, entry.modified)
                }
            },
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, kind: &Kind) -> Result<Vec<(Event, Entry)>, ModelError> {
        if let Some(put) = kind.single_put() {
            self.check_lease(put)?;
        }
        let before = self.root.clone();
        let event = match kind {
            Kind::Set(put) => self.set(put)?,
            Kind::Create(put) => self.create(path_components(&put.key), put)?,
            Kind::CreateInOrder(put) => {
                let mut path = path_components(&put.key);
                path.push(format!("{:020}", self.index + 1));
                self.create(path, put)?
            }
            Kind::Update(put) => self.update(Action::Update, put, None)?,
            Kind::CompareAndSwap(put, condition) => self.update(Action::CompareAndSwap, put, Some(condition))?,
            Kind::Delete { key, dir, recursive } => self.delete(&path_components(key), *dir, *recursive)?,
            Kind::CompareAndDelete { key, condition } => self.compare_and_delete(&path_components(key), condition)?,
            Kind::Tick => return Ok(self.tick()),
            Kind::Bump => {
                self.index += 1;
                return Ok(Vec::new());
            }
            // The model ignores auth and v3 commands; separate tests cover them.
            Kind::Auth(_) | Kind::V3(_) => return Ok(Vec::new()),
            Kind::Transaction(_) => unreachable!("a transaction in a transaction"),
        };
        self.events.push(event.clone());
        Ok(vec![(event, before)])
    }

    pub(crate) fn get(&self, key: &Key, recursive: bool) -> Result<NodeView, ModelError> {
        let path = path_components(key);
        Ok(self
            .root
            .find(&path)?
            .to_node_view(&path, if recursive { usize::MAX } else { 1 }))
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.next_expiry().map(|((deadline, ..), _)| deadline)
    }

    /// The next entry to expire. Entries attached to an expired or revoked lease come first, ordered by lease
    /// number; entries with their own TTL follow.
    fn next_expiry(&self) -> Option<((u64, u64, String), Vec<String>)> {
        let mut ends = Vec::new();
        self.root.walk(&mut Vec::new(), &mut |path, entry| {
            let end = match &entry.lease {
                Some(LeaseRef { lease: None, number }) => Some((0, *number)),
                Some(_) => None,
                None => entry.deadline.map(|deadline| (deadline, u64::MAX)),
            };
            ends.extend(end.map(|(deadline, number)| ((deadline, number, join_path(path)), path.to_vec())));
        });
        ends.into_iter().min()
    }

    /// Finds an entry attached to the lease at path `lease` and returns its `LeaseRef`.
    fn find_lease_ref(&self, lease: &[String]) -> Option<LeaseRef> {
        let mut found = None;
        self.root.walk(&mut Vec::new(), &mut |_, entry| {
            let lease_ref = entry.lease.as_ref();
            found = found.or(lease_ref.filter(|lease_ref| lease_ref.lease.as_deref() == Some(lease)));
        });
        found.cloned()
    }

    fn check_lease(&self, put: &Put) -> Result<(), ModelError> {
        let Some(lease) = &put.lease else { return Ok(()) };
        let invalid = |why: &str| Err((209, format!("lease {lease} {why}")));
        let found = self
            .root
            .find(&path_components(lease))
            .ok()
            .filter(|_| !lease.is_root());
        match found {
            None => Err((100, format!("lease {lease} is not there"))),
            Some(_) if *lease == put.key => invalid("is the key itself"),
            Some(entry) if entry.value.is_none() => invalid("is a directory"),
            Some(entry) if entry.lease.is_some() => invalid("hangs on a lease itself"),
            Some(entry) if entry.deadline.is_none() => invalid("has no ttl"),
            Some(_) if self.find_lease_ref(&path_components(&put.key)).is_some() => {
                invalid("cannot hold a key that is a lease itself")
            }
            Some(_) => Ok(()),
        }
    }

    /// The expiry deadline and lease that a key would get if `put` were applied now.
    fn deadline_and_lease(&self, put: &Put) -> (Option<u64>, Option<LeaseRef>) {
        let Some(lease) = &put.lease else {
            return (put.ttl.map(|ttl| self.now + 1000 * ttl), None);
        };
        let lease = path_components(lease);
        let deadline = self.root.find(&lease).unwrap().deadline;
        let lease_ref = self.find_lease_ref(&lease).unwrap_or(LeaseRef {
            lease: Some(lease),
            number: self.index + 1,
        });
        (deadline, Some(lease_ref))
    }

    fn set(&mut self, put: &Put) -> Result<Event, ModelError> {
        let path = path_components(&put.key);
        if path.is_empty() {
            return Err((107, "/".to_owned()));
        }
        let old = match self.root.find(&path).cloned() {
            Ok(old) if old.value.is_none() => return Err((102, join_path(&path))),
            Ok(old) => Some(old),
            Err((100, _)) if !put.refresh => None,
            Err(error) => return Err(error),
        };
        let value = match &old {
            Some(old) if put.refresh => old.value.clone().unwrap(),
            _ => put.value.clone(),
        };
        Ok(self.insert(Action::Set, path, put, value, old, put.refresh))
    }

    fn create(&mut self, path: Vec<String>, put: &Put) -> Result<Event, ModelError> {
        if path.is_empty() {
            return Err((107, "/".to_owned()));
        }
        match self.root.find(&path) {
            Ok(_) => return Err((105, join_path(&path))),
            Err((100, _)) => {}
            Err(error) => return Err(error),
        }
        Ok(self.insert(Action::Create, path, put, put.value.clone(), None, false))
    }

    fn insert(
        &mut self,
        action: Action,
        path: Vec<String>,
        put: &Put,
        value: Value,
        old: Option<Entry>,
        refresh: bool,
    ) -> Event {
        let (deadline, lease) = self.deadline_and_lease(put);
        self.index += 1;
        let mut entry = empty_directory(self.index);
        entry.value = (!put.dir).then_some(value);
        (entry.deadline, entry.lease) = (deadline, lease);
        let node = entry.event_node(&path);
        let name = path.last().unwrap().clone();
        self.root
            .get_or_create_parent(&path, self.index)
            .children
            .insert(name, entry);
        self.root.update_lease_deadline(&path, deadline, false);
        let prev = old.map(|old| old.event_node(&path));
        Event {
            action,
            index: self.index,
            cluster_ms: self.now,
            node,
            prev,
            refresh,
        }
    }

    fn update(&mut self, action: Action, put: &Put, condition: Option<&Condition>) -> Result<Event, ModelError> {
        let path = path_components(&put.key);
        if path.is_empty() {
            return Err((107, "/".to_owned()));
        }
        let old = self.root.find(&path)?.clone();
        match (condition, &old.value) {
            (Some(_), None) => return Err((102, join_path(&path))),
            (Some(condition), Some(value)) => check_condition(condition, value, old.modified)?,
            (None, None) if !put.value.is_empty() => return Err((102, join_path(&path))),
            (None, _) => {}
        }
        let (deadline, lease) = self.deadline_and_lease(put);
        self.index += 1;
        let name = path.last().unwrap();
        let entry = self
            .root
            .get_or_create_parent(&path, self.index)
            .children
            .get_mut(name)
            .unwrap();
        if let Some(value) = &mut entry.value {
            entry.modified = self.index;
            if !put.refresh {
                *value = put.value.clone();
            }
        }
        (entry.deadline, entry.lease) = (deadline, lease);
        let node = EventNode {
            modified: self.index,
            ..entry.event_node(&path)
        };
        self.root.update_lease_deadline(&path, deadline, false);
        let prev = Some(old.event_node(&path));
        Ok(Event {
            action,
            index: self.index,
            cluster_ms: self.now,
            node,
            prev,
            refresh: put.refresh,
        })
    }

    fn delete(&mut self, path: &[String], dir: bool, recursive: bool) -> Result<Event, ModelError> {
        if path.is_empty() {
            return Err((107, "/".to_owned()));
        }
        let old = self.root.find(path)?;
        if old.value.is_none() && !recursive {
            if !dir {
                return Err((102, join_path(path)));
            }
            if !old.children.is_empty() {
                return Err((108, join_path(path)));
            }
        }
        Ok(self.remove(Action::Delete, path))
    }

    fn compare_and_delete(&mut self, path: &[String], condition: &Condition) -> Result<Event, ModelError> {
        let old = self.root.find(path)?;
        let Some(value) = &old.value else {
            let cause = if path.is_empty() {
                String::new()
            } else {
                join_path(path)
            };
            return Err((102, cause));
        };
        check_condition(condition, value, old.modified)?;
        Ok(self.remove(Action::CompareAndDelete, path))
    }

    fn remove(&mut self, action: Action, path: &[String]) -> Event {
        self.index += 1;
        let old = self
            .root
            .get_or_create_parent(path, 0)
            .children
            .remove(path.last().unwrap())
            .unwrap();
        let (now, root) = (self.now, &mut self.root);
        old.walk(&mut path.to_vec(), &mut |path, gone| {
            let end = gone.deadline.map_or(now, |deadline| deadline.min(now));
            root.update_lease_deadline(path, Some(end), true);
        });
        let prev = old.event_node(path);
        let node = EventNode {
            value: None,
            deadline: None,
            modified: self.index,
            ..prev.clone()
        };
        Event {
            action,
            index: self.index,
            cluster_ms: self.now,
            node,
            prev: Some(prev),
            refresh: false,
        }
    }

    fn tick(&mut self) -> Vec<(Event, Entry)> {
        let mut expired = Vec::new();
        while let Some(((deadline, number, _), path)) = self.next_expiry() {
            // Stop at the first entry whose own TTL has not run out. Entries of an expired or revoked lease
            // expire regardless of the time.
            if deadline >= self.now && number == u64::MAX {
                break;
            }
            let before = self.root.clone();
            let event = self.remove(Action::Expire, &path);
            self.events.push(event.clone());
            expired.push((event, before));
        }
        expired
    }
}

/// Adds the failing key to a transaction's error.
fn add_key_to_error(key: &Key, (code, cause): ModelError) -> ModelError {
    let key = key.to_string();
    if code != 104 && key.starts_with(&cause) {
        return (code, key);
    }
    (code, format!("{key}: {cause}"))
}

fn check_condition(condition: &Condition, value: &Value, modified: u64) -> Result<(), ModelError> {
    let wanted = condition.prev_value.as_deref().unwrap_or_default();
    let value_wrong = !wanted.is_empty() && wanted != &value[..];
    let index_wrong = condition.prev_index != 0 && condition.prev_index != modified;
    let [wanted, found] = [wanted, &value[..]].map(String::from_utf8_lossy);
    let index = condition.prev_index;
    match (value_wrong, index_wrong) {
        (false, false) => Ok(()),
        (true, false) => Err((101, format!("[{wanted} != {found}]"))),
        (false, true) => Err((101, format!("[{index} != {modified}]"))),
        (true, true) => Err((101, format!("[{wanted} != {found}] [{index} != {modified}]"))),
    }
}

impl NaiveWatch {
    /// Whether this watch should receive a past event replayed from the event history.
    pub(crate) fn matches_historical(&self, event: &Event) -> bool {
        self.matches(event, true)
    }

    /// Whether this watch should receive an event that just occurred; `before` is the key tree before that event.
    pub(crate) fn matches_live(&self, event: &Event, before: &Entry) -> bool {
        self.matches(event, before.find(&self.path).is_ok())
    }

    fn matches(&self, event: &Event, existed: bool) -> bool {
        let key = path_components(&event.node.key);
        let removes = matches!(event.action, Action::Delete | Action::Expire) && event.node.dir;
        let own = key == self.path;
        let below = key.len() > self.path.len() && key.starts_with(&self.path);
        let visible = below && !key[self.path.len()..].iter().any(|name| name.starts_with('_'));
        let above = self.path.len() > key.len() && self.path.starts_with(&key);
        let wanted = own || self.recursive && visible || above && removes && existed;
        wanted && event.index >= self.since && !event.refresh
    }
}
