//! Start order when the engine restarts containers, as after a reboot, from Compose's `depends_on` label.

use std::collections::{BTreeMap, BTreeSet};

use berth_plan::{IpcMode, NamespaceMode};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, DEPENDS_ON_LABEL};

use crate::model::container::{Container, Status};
use crate::model::health::HealthStatus;

/// A `depends_on` condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Started,
    Healthy,
    Completed,
}

/// The containers that a container must wait for before starting, each with its `depends_on` condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Dependencies(Vec<(String, Condition)>);

impl Dependencies {
    /// Resolves a container's dependencies among `all`.
    pub(crate) fn for_container<'a>(container: &Container, all: impl Iterator<Item = &'a Container> + Clone) -> Self {
        Self::from_labels(&container.config.labels, |project, service| {
            let matches = |other: &&Container| {
                let labels = &other.config.labels;
                labels.get(COMPOSE_PROJECT_LABEL).is_some_and(|name| name == project)
                    && labels.get(COMPOSE_SERVICE_LABEL).is_some_and(|name| name == service)
            };
            all.clone().filter(matches).map(|other| other.id.clone()).collect()
        })
    }

    /// Parses Compose's `depends_on` label, a comma-separated list of `SERVICE:CONDITION:RESTART`. `ids`
    /// returns the container IDs of a service.
    fn from_labels(labels: &BTreeMap<String, String>, ids: impl Fn(&str, &str) -> Vec<String>) -> Self {
        let (Some(depends_on), Some(project)) = (labels.get(DEPENDS_ON_LABEL), labels.get(COMPOSE_PROJECT_LABEL))
        else {
            return Self::default();
        };
        let mut found = Vec::new();
        for dependency in depends_on.split(',') {
            let mut parts = dependency.split(':');
            let service = parts.next().unwrap_or_default();
            let condition = match parts.next() {
                Some("service_healthy") => Condition::Healthy,
                Some("service_completed_successfully") => Condition::Completed,
                Some(_) | None => Condition::Started,
            };
            found.extend(ids(project, service).into_iter().map(|id| (id, condition)));
        }
        Self(found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all `depends_on` conditions hold. A stopped dependency that is not waiting to start (not in
    /// `due`) is ignored, since it will never run.
    pub(crate) fn are_met(&self, all: &BTreeMap<&str, &Container>, due: &BTreeSet<String>) -> bool {
        self.0.iter().all(|(id, condition)| {
            let Some(other) = all.get(id.as_str()) else {
                return true;
            };
            let run = &other.run;
            let is_running = run.status == Status::Running;
            if !is_running && !due.contains(id) {
                return true;
            }
            match condition {
                Condition::Started => is_running,
                Condition::Healthy => {
                    let health = run.health.as_ref().map(|health| health.status);
                    is_running && health.is_none_or(|status| status == HealthStatus::Healthy)
                }
                Condition::Completed => run.status == Status::Exited && run.exit_code == 0,
            }
        })
    }
}

/// Whether a container has links or shares another container's namespace.
pub(crate) fn depends_on_other_containers(container: &Container) -> bool {
    let spec = &container.spec;
    !container.links.is_empty()
        || container
            .attachments
            .iter()
            .any(|attachment| !attachment.links.is_empty())
        || spec.network_of.is_some()
        || matches!(spec.processes, NamespaceMode::Container(_))
        || matches!(spec.ipc, IpcMode::Container(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_dependencies(depends_on: &str) -> String {
        let labels = [(DEPENDS_ON_LABEL, depends_on), (COMPOSE_PROJECT_LABEL, "shop")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let ids = |project: &str, service: &str| match service {
            "web" => vec![format!("{project}-1"), format!("{project}-2")],
            "db" => vec!["db".to_owned()],
            _ => Vec::new(),
        };
        let Dependencies(found) = Dependencies::from_labels(&labels, ids);
        let shown = found.iter().map(|(id, condition)| format!("{id} {condition:?}"));
        shown.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn parses_depends_on_label() {
        for (label, expected) in [
            ("", ""),
            ("db", "db Started"),
            ("db:service_healthy:false", "db Healthy"),
            (
                "web:service_started:true,db:service_completed_successfully:false",
                "shop-1 Started, shop-2 Started, db Completed",
            ),
            ("gone:service_healthy:false,:", ""),
        ] {
            assert_eq!(describe_dependencies(label), expected, "{label}");
        }
        assert!(Dependencies::from_labels(&BTreeMap::new(), |_, _| vec!["x".to_owned()]).is_empty());
    }
}
