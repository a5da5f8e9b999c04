//! A container's row in its host's status omits what every host can read in its task or request.

use std::borrow::Cow;
use std::collections::BTreeMap;

use berth_wire::docker::{ContainerSummary, EndpointSettings};
use berth_wire::ids::HostId;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};
use serde::Deserialize as _;

use crate::schema::State;
use crate::schema::services::{Service, Task, swarm_id};

/// The labels that the scheduler reads from a row, also once its task is deleted.
pub const KEPT_LABELS: [&str; 4] = [
    COMPOSE_PROJECT_LABEL,
    COMPOSE_SERVICE_LABEL,
    "com.docker.compose.container-number",
    "com.docker.swarm.task.id",
];
/// A task's command may be a whole script, which its spec has. The row ends a longer one with an ellipsis.
const MAX_COMMAND_CHARS: usize = 256;

impl Task {
    /// The labels that Swarm gives a task's container.
    pub(crate) fn swarm_labels(&self, service: &Service) -> [(String, String); 6] {
        let labels = [
            (
                "com.docker.swarm.node.id",
                self.host.as_ref().map(HostId::to_string).unwrap_or_default(),
            ),
            ("com.docker.swarm.service.id", service.id.to_string()),
            ("com.docker.swarm.service.name", service.name.clone()),
            ("com.docker.swarm.task", String::new()),
            ("com.docker.swarm.task.id", swarm_id(&self.id).to_owned()),
            ("com.docker.swarm.task.name", self.name(&service.name)),
        ];
        labels.map(|(name, value)| (name.to_owned(), value))
    }
}

impl State {
    /// Removes what [`Self::complete_row`] adds.
    pub fn abridge_row(&self, row: &mut ContainerSummary) {
        let known = self.known_labels(row).unwrap_or_default();
        row.labels
            .retain(|name, value| KEPT_LABELS.contains(&name.as_str()) || known.get(name) != Some(&*value));
        if self.services.tasks.contains_key(row.id.as_str()) {
            let networks = &mut row.network_settings.networks;
            networks.retain(|_, endpoint| !self.network.overlays.contains_key(&endpoint.network_id));
            if let Some((end, _)) = row.command.char_indices().nth(MAX_COMMAND_CHARS) {
                row.command.replace_range(end.., "…");
            }
        }
    }

    /// A row of a host's status with all its labels, and a task's overlay addresses.
    #[must_use]
    pub fn complete_row(&self, row: &ContainerSummary) -> ContainerSummary {
        let mut row = row.clone();
        for (name, value) in self.known_labels(&row).unwrap_or_default() {
            row.labels.entry(name).or_insert(value);
        }
        let report = self.services.reports.get(row.id.as_str());
        for (id, address) in report.into_iter().flat_map(|report| &report.value.addresses) {
            if let Some(overlay) = self.network.overlays.get(id) {
                let endpoint = EndpointSettings {
                    network_id: id.clone(),
                    ip_address: address.to_string(),
                    ..EndpointSettings::default()
                };
                row.network_settings
                    .networks
                    .entry(overlay.name.clone())
                    .or_insert(endpoint);
            }
        }
        row
    }

    /// One label of [`Self::complete_row`].
    pub(crate) fn label_of_row<'a>(&self, row: &'a ContainerSummary, name: &str) -> Option<Cow<'a, str>> {
        let own = row.labels.get(name).map(|value| Cow::Borrowed(value.as_str()));
        own.or_else(|| self.known_labels(row)?.remove(name).map(Cow::Owned))
    }

    fn known_labels(&self, row: &ContainerSummary) -> Option<BTreeMap<String, String>> {
        let Some(task) = self.services.tasks.get(row.id.as_str()) else {
            let request = self.containers.get(row.id.as_str())?.request.as_ref()?;
            return BTreeMap::deserialize(request.create.get("Labels")?).ok();
        };
        let revision = self.services.revision(&task.revision)?;
        let mut labels = revision.spec.template.container_spec.labels.clone();
        labels.extend(task.swarm_labels(&self.services.all.get(&task.service)?.value));
        Some(labels)
    }
}
