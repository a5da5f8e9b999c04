//! Who a container is at its keys socket. Only the create request decides that, never the image.

use berth_wire::access::KeyScope;
use berth_wire::docker::CreateRequest;
use berth_wire::keys_labels::{InvalidKeysLabel, KeysLabels};
use berth_wire::registration::key_segment_error;
use serde::{Deserialize, Serialize};

/// What a container's create request entitles it to. Its name is not part of that, because Compose creates containers
/// under temporary names, and a renamed container must not share the keys of its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KeysIdentity {
    /// The stack or Compose project.
    pub(crate) project: Option<String>,
    /// A task's service, which stands for the container's name.
    task_service: Option<String>,
    /// The `berth.service` label, or else the Compose service.
    service: Option<String>,
    labels: KeysLabels,
}

impl KeysIdentity {
    /// Reads the request for a container called `name`. A project that cannot be a directory counts as none, and adds
    /// to `warnings`.
    pub(crate) fn from_request(
        request: &CreateRequest,
        name: &str,
        warnings: &mut Vec<String>,
    ) -> Result<Self, InvalidKeysLabel> {
        let label = |name: &str| request.config.labels.get(name).filter(|value| !value.is_empty());
        let segment = |value: Option<&String>| value.filter(|value| key_segment_error(value).is_none()).cloned();
        let project = label("com.docker.stack.namespace").or(label("com.docker.compose.project"));
        if let Some(project) = project
            && let Some(reason) = key_segment_error(project)
        {
            warnings.push(format!("project {project:?} gets no keys under /projects/: {reason}"));
        }
        let is_task = label("com.docker.swarm.task.name").is_some_and(|task| task == name);
        let is_one_off = label("com.docker.compose.oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let compose_service = label("com.docker.compose.service").filter(|_| !is_one_off);
        Ok(Self {
            project: segment(project),
            task_service: segment(label("com.docker.swarm.service.name").filter(|_| is_task)),
            service: segment(label("berth.service").or(compose_service)),
            labels: KeysLabels::parse(&request.config.labels, &request.host_config.network_mode)?,
        })
    }

    /// The keys of the container that is now called `name`.
    pub(crate) fn scope(&self, name: &str) -> KeyScope {
        let own = match &self.project {
            Some(project) => format!("/projects/{project}/"),
            None => format!("/containers/{}/", self.task_service.as_deref().unwrap_or(name)),
        };
        KeyScope {
            name: name.to_owned(),
            read: self.labels.read.clone(),
            write: [own].into_iter().chain(self.labels.write.iter().cloned()).collect(),
        }
    }

    /// The names under which the container that is now called `name` may register.
    pub(crate) fn service_names(&self, name: &str) -> Vec<String> {
        let mut names = vec![self.task_service.as_deref().unwrap_or(name).to_owned()];
        for name in self.service.iter().chain(&self.labels.register) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        names
    }
}
