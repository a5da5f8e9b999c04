//! Caches the private attributes of other hosts' containers.

use berth_sdk::KeyAnswer;
use berth_wire::etcd::Node;

use super::cache::{Services, SharedServiceCache, is_deletion};
use crate::announce::PRIVATE_ATTRIBUTES_DIRECTORY;

impl SharedServiceCache {
    /// Resolves once a lookup could show some. That saves most hosts a watch, and a process without its own store a
    /// read that the store may deny.
    pub(super) async fn private_attributes_are_needed(&self) {
        let mut updates = self.updates();
        let are_documented = |all: Option<&Services>| all.is_some_and(|all| all.instances.has_private_attributes);
        let has_own_store = || self.local_containers().is_some_and(|local| !local.is_store_external);
        let are_needed = || has_own_store() && self.with_cached_services(are_documented);
        while !are_needed() && updates.changed().await.is_ok() {}
    }

    /// Replaces them with those in a store listing; `None` clears them.
    pub fn replace_private_attributes(&self, directory: Option<&Node>) {
        let mut services = self.lock_for_update();
        services.private_attributes.clear();
        if let Some(directory) = directory {
            services.put_private_attributes(directory);
        }
        services.journal.touch_all();
    }

    pub(super) fn apply_private_attribute_events(&self, responses: &[KeyAnswer]) {
        if responses.is_empty() {
            return;
        }

        let mut services = self.lock_for_update();
        for response in responses {
            let node = &response.event.node;
            match (is_deletion(response), container_id(&node.key)) {
                (false, _) => services.put_private_attributes(node),
                (true, Some(id)) => drop(services.private_attributes.remove(id)),
                // The whole directory is gone.
                (true, None) => services.private_attributes.clear(),
            }
        }
        services.journal.touch_all();
    }
}

impl Services {
    /// Stores a key, or all keys below a directory. Ignores invalid ones.
    fn put_private_attributes(&mut self, node: &Node) {
        if let Some((id, text)) = container_id(&node.key).zip(node.value.as_deref())
            && let Ok(attributes) = berth_wire::json::from_str(text)
        {
            self.private_attributes.insert(id.to_owned(), attributes);
        }
        for child in &node.nodes {
            self.put_private_attributes(child);
        }
    }
}

fn container_id(key: &str) -> Option<&str> {
    key.strip_prefix(PRIVATE_ATTRIBUTES_DIRECTORY)?.strip_prefix('/')
}
