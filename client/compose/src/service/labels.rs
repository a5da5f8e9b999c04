//! Gives each `berth.` label to whoever reads it, whether the files have it under `labels` or `deploy.labels`.

use std::collections::BTreeMap;

use berth_wire::labels::known::{Level, level_of};

use crate::tree::Node;

/// A service's labels, besides those of its containers.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceLabels {
    /// Those of `labels` and `label_file`, as the files have them.
    pub(crate) given: BTreeMap<String, String>,
    /// The `berth.` labels that count for the service as a whole.
    pub(crate) of_service: BTreeMap<String, String>,
}

impl ServiceLabels {
    /// Also adds the container labels of `deploy` to `container_labels`. For a label in both, `deploy` wins.
    pub(super) fn read(container_labels: &mut BTreeMap<String, String>, deploy: Option<&Node>) -> Self {
        let given = container_labels.clone();
        let mut of_service = given.clone();
        of_service.retain(|name, _| level_of(name) == Some(Level::Service));

        let deploy_labels = deploy.and_then(|deploy| deploy.get("labels")?.as_map());
        for (name, node) in deploy_labels.into_iter().flatten() {
            let labels = match level_of(name) {
                Some(Level::Container) => &mut *container_labels,
                Some(Level::Service | Level::Both) => &mut of_service,
                None => continue,
            };
            labels.insert(name.clone(), node.as_text().unwrap_or_default().to_owned());
        }
        Self { given, of_service }
    }

    /// What a plain container gets from `deploy`, since it has no service that could have the label.
    pub(crate) fn for_plain_container(&self) -> impl Iterator<Item = (String, String)> {
        let shared = self
            .of_service
            .iter()
            .filter(|(name, _)| level_of(name) == Some(Level::Both));
        shared.map(|(name, value)| (name.clone(), value.clone()))
    }
}
