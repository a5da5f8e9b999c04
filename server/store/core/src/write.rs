//! Writing v2 keys: set, create, create in order, update and compare-and-swap.

use crate::apply::{ApplyOutcome, Store};
use crate::command::{Condition, Put};
use crate::error::{StoreError, code};
use crate::event::{Action, Event};
use crate::key::{Key, Value, to_string_lossy};
use crate::tree::{LookupResult, Node};
use std::sync::Arc;

impl Store {
    pub(crate) fn set(&mut self, put: &Put) -> Result<ApplyOutcome, StoreError> {
        let key = &put.key;
        let old = match self.tree.locate(key) {
            LookupResult::Root => return self.reject_root_write(),
            LookupResult::Blocked { file } => return self.reject_not_a_directory(key, file),
            LookupResult::Missing { first } if put.refresh => return self.reject_not_found(key, first),
            LookupResult::Missing { first } => {
                self.create_parents(key, first);
                None
            }
            LookupResult::Found(node) if node.is_dir() => return self.reject(code::NOT_A_FILE, key),
            LookupResult::Found(node) => Some(node),
        };
        let kept = old.as_ref().filter(|_| put.refresh).and_then(|old| old.value.clone());
        let index = self.index + 1;
        let node = self.new_node(put, kept.unwrap_or_else(|| put.value.clone()), index);
        Ok(self.put_node_with_event(Action::Set, key, node, old, put.refresh))
    }

    pub(crate) fn create(&mut self, put: &Put) -> Result<ApplyOutcome, StoreError> {
        self.create_at_key(put, &put.key)
    }

    pub(crate) fn create_in_order(&mut self, put: &Put) -> Result<ApplyOutcome, StoreError> {
        self.create_at_key(put, &put.key.in_order_child(self.index + 1))
    }

    fn create_at_key(&mut self, put: &Put, key: &Key) -> Result<ApplyOutcome, StoreError> {
        match self.tree.locate(key) {
            LookupResult::Root => return self.reject_root_write(),
            LookupResult::Blocked { file } => return self.reject_not_a_directory(key, file),
            LookupResult::Found(_) => return self.reject(code::KEY_EXISTS, key),
            LookupResult::Missing { first } => self.create_parents(key, first),
        }
        let node = self.new_node(put, put.value.clone(), self.index + 1);
        Ok(self.put_node_with_event(Action::Create, key, node, None, false))
    }

    pub(crate) fn update(&mut self, put: &Put) -> Result<ApplyOutcome, StoreError> {
        let key = &put.key;
        let old = self.get_existing_node(key)?;
        if old.is_dir() && !put.value.is_empty() {
            return self.reject(code::NOT_A_FILE, key);
        }
        Ok(self.update_node(Action::Update, put, old))
    }

    pub(crate) fn compare_and_swap(&mut self, put: &Put, condition: &Condition) -> Result<ApplyOutcome, StoreError> {
        let old = self.get_existing_node(&put.key)?;
        let Some(value) = &old.value else {
            return self.reject(code::NOT_A_FILE, &put.key);
        };
        self.check_condition(condition, value, old.modified)?;
        Ok(self.update_node(Action::CompareAndSwap, put, old))
    }

    /// Updates a node's value and deadline, keeping its `createdIndex`.
    fn update_node(&mut self, action: Action, put: &Put, old: Arc<Node>) -> ApplyOutcome {
        let value = old
            .value
            .as_ref()
            .map(|old| if put.refresh { old } else { &put.value })
            .cloned();
        let node = Node {
            value,
            created: old.created,
            modified: self.index + 1,
            deadline: self.deadline(put),
            lease: self.get_or_register_lease(put),
        };
        self.put_node_with_event(action, &put.key, node, Some(old), put.refresh)
    }

    fn put_node_with_event(
        &mut self,
        action: Action,
        key: &Key,
        mut node: Node,
        old: Option<Arc<Node>>,
        refresh: bool,
    ) -> ApplyOutcome {
        let event = Event {
            action,
            index: self.index + 1,
            cluster_ms: self.cluster_ms,
            node: self.build_event_node(key, &node),
            prev: old.as_ref().map(|old| self.build_event_node(key, old)),
            refresh,
        };
        // Updating a directory does not change its stored `modifiedIndex`, although the response shows the new index.
        if let (Action::Update, true, Some(old)) = (action, node.is_dir(), &old) {
            node.modified = old.modified;
        }
        self.put_node(key, node);
        ApplyOutcome {
            events: vec![self.record_event(event)],
            ..ApplyOutcome::default()
        }
    }

    fn new_node(&mut self, put: &Put, value: Value, index: u64) -> Node {
        let value = (!put.dir).then_some(value);
        Node {
            value,
            created: index,
            modified: index,
            deadline: self.deadline(put),
            lease: self.get_or_register_lease(put),
        }
    }

    /// Creates a key's missing parent directories, with the index of this write.
    fn create_parents(&mut self, key: &Key, first: usize) {
        let index = self.index + 1;
        let mut end = first;
        while end < key.as_bytes().len() {
            let node = Node {
                value: None,
                created: index,
                modified: index,
                deadline: None,
                lease: None,
            };
            self.put_node(&key.prefix(end), node);
            end = key.next_component_end(end);
        }
    }

    /// Looks up the node to update or delete; fails if it does not exist.
    pub(crate) fn get_existing_node(&self, key: &Key) -> Result<Arc<Node>, StoreError> {
        match self.tree.locate(key) {
            LookupResult::Root => self.reject_root_write(),
            LookupResult::Found(node) => Ok(node),
            LookupResult::Missing { first } => self.reject_not_found(key, first),
            LookupResult::Blocked { file } => self.reject_not_a_directory(key, file),
        }
    }

    /// Checks `prevValue` and `prevIndex`; the error's cause lists only the mismatches.
    pub(crate) fn check_condition(
        &self,
        condition: &Condition,
        value: &Value,
        modified: u64,
    ) -> Result<(), StoreError> {
        let mut differences = Vec::new();
        if let Some(expected) = condition
            .prev_value
            .as_ref()
            .filter(|expected| !expected.is_empty() && *expected != value)
        {
            let [expected, found] = [expected, value].map(|value| truncate_for_error(value));
            differences.push(format!("[{expected} != {found}]"));
        }
        if condition.prev_index != 0 && condition.prev_index != modified {
            differences.push(format!("[{} != {modified}]", condition.prev_index));
        }
        if differences.is_empty() {
            return Ok(());
        }
        self.reject(code::COMPARE_FAILED, differences.join(" "))
    }

    fn reject_not_found<T>(&self, key: &Key, first: usize) -> Result<T, StoreError> {
        self.reject(code::KEY_NOT_FOUND, key.prefix(first))
    }

    fn reject_not_a_directory<T>(&self, key: &Key, file: usize) -> Result<T, StoreError> {
        self.reject(code::NOT_A_DIRECTORY, key.prefix(file))
    }
}

/// Truncates a value for an error message. Otherwise many small failing requests could each copy one large
/// value into their errors.
fn truncate_for_error(value: &[u8]) -> String {
    const MAX_ERROR_VALUE_BYTES: usize = 1 << 10;
    if value.len() <= MAX_ERROR_VALUE_BYTES {
        return to_string_lossy(value).into_owned();
    }
    format!("{}...", to_string_lossy(&value[..MAX_ERROR_VALUE_BYTES]))
}
