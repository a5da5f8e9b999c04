//! `PREFIX/_instances` for a container: one short instance document for each key that it finds, from which
//! `berth lookup` and `berth template` take names and tags. The stored documents have addresses that DNS withholds.

use berth_services::announce::{INSTANCES_SUBDIR, STATE_HEALTHY};
use berth_wire::etcd::Node;
use serde_json::json;

use super::View;

/// Maps `PREFIX/_instances/REST` to `PREFIX/REST`.
pub(crate) fn described_key(directory: &str, key: &str) -> Option<String> {
    let rest = key
        .strip_prefix(directory)?
        .strip_prefix('/')?
        .strip_prefix(INSTANCES_SUBDIR)?;
    (rest.is_empty() || rest.starts_with('/')).then(|| format!("{directory}{rest}"))
}

impl View {
    /// The short ID of the container that lookups show with this address at the port of `key`.
    pub(crate) fn container_at(&self, key: &str, address: &str) -> Option<&str> {
        Some(&self.service_of(key)?.instance_at(key, address)?.id)
    }

    /// Turns the result of a lookup into its documents.
    pub(crate) fn describe(&self, node: &mut Node) {
        if let Some(address) = node.value.take() {
            let mut document = json!({"ports": [{"address": address}], "state": STATE_HEALTHY});
            let service = self.service_of(&node.key);
            if let Some(instance) = service.and_then(|service| service.instance_at(&node.key, &address)) {
                document["name"] = json!(instance.container);
                document["id"] = json!(instance.id);
                document["tags"] = json!(instance.tags);
                if !instance.details.meta.is_empty() {
                    document["meta"] = json!(instance.details.meta);
                }
            }
            node.value = Some(document.to_string());
        }
        node.key
            .insert_str(self.directory.len(), &format!("/{INSTANCES_SUBDIR}"));
        node.nodes.iter_mut().for_each(|child| self.describe(child));
    }
}
