//! Copies of the state without its secrets, for backups. These changes bypass the log, so they are never for a member's own state.

use crate::apply::Store;
use crate::event::Event;
use crate::history::History;
use crate::key::{Key, Value};
use crate::tree::Node;

fn is_within(event: &Event, directory: &Key) -> bool {
    event.node.key == *directory || directory.is_ancestor_of(&event.node.key)
}

impl Store {
    /// Whether a directory exists, or the history has events of it.
    pub fn has_traces_of(&self, directory: &Key) -> bool {
        self.tree.contains(directory) || self.history.since(0).any(|event| is_within(event, directory))
    }

    /// Drops the key for tokens, and the events of a directory. Their indexes stay in the history.
    pub fn redact(&mut self, directory: &Key) {
        self.v3.token_key = None;
        let slots = self
            .history
            .slots()
            .iter()
            .map(|slot| slot.clone().filter(|event| !is_within(event, directory)));
        self.history = History::restored(slots.collect(), self.index, self.history.hash());
    }

    /// Replaces each value below a directory, and keeps its indexes and its deadline. Stops with `None` where `replace` does.
    pub fn replace_values(
        &mut self,
        directory: &Key,
        replace: impl Fn(&Key, &[u8]) -> Option<Value>,
    ) -> Option<()> {
        for (key, node) in self.tree.clone().descendants(directory.as_bytes()) {
            if let Some(value) = &node.value {
                let value = Some(replace(key, value)?);
                self.tree.insert(
                    key,
                    Node {
                        value,
                        ..Node::clone(node)
                    },
                );
            }
        }
        Some(())
    }

    /// Removes a directory without an event.
    pub fn erase(&mut self, directory: &Key) {
        for (key, _) in self.tree.clone().descendants(directory.as_bytes()) {
            self.remove_node(key);
        }
        self.remove_node(directory);
    }
}
