//! Finds the cluster's services by the names that people know: in full, as in a Compose file, or by a replica.

use berth_wire::message;
use berth_wire::message::{Message, Remedies, shell_word};
use berth_wire::stacks::{StackService as Service, StackStatus, StackTask as Task};
use tokio::time::timeout;

use super::engine::ENGINE_TIMEOUT;
use crate::args::GlobalFlags;
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::commands::remedies;

/// How many services are suggested for an unknown name.
const MAX_SUGGESTIONS: usize = 10;

/// The services of all stacks, and those of none.
#[derive(Debug, Default)]
pub(in crate::commands::services) struct Catalog {
    services: Vec<Service>,
    /// What the texts of those services and their tasks advise.
    remedies: Remedies,
}

impl Catalog {
    #[cfg(test)]
    pub(super) fn of(service: Service) -> Self {
        Self {
            services: vec![service],
            remedies: Remedies::default(),
        }
    }

    /// It is empty if no cluster responds in time.
    pub(in crate::commands::services) async fn fetch(global: &GlobalFlags) -> Self {
        let request = async {
            let status: StackStatus = documents::get(&engine_client(global).ok()?, "/berth/stacks")
                .await
                .ok()?;
            Some(Self {
                services: status.services,
                remedies: status.remedies,
            })
        };
        timeout(ENGINE_TIMEOUT, request)
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// A text of a service or task, with the remedies that it advises.
    pub(super) fn message(&self, text: &str) -> Message {
        self.remedies.message(text)
    }

    /// The task with this short ID, and its service.
    fn task(&self, id: &str) -> Option<(&Service, &Task)> {
        let has_id = |task: &&Task| !id.is_empty() && task.id.starts_with(id);
        self.services
            .iter()
            .find_map(|service| Some((service, service.tasks.iter().find(has_id)?)))
    }

    /// Why the task with this short ID has failed.
    pub(super) fn error_of(&self, id: &str) -> Option<Message> {
        let (_, task) = self.task(id)?;
        (!task.error.is_empty()).then(|| self.message(&task.error))
    }

    pub(in crate::commands::services) fn into_services(self) -> Vec<Service> {
        self.services
    }

    /// The services with a task that has this name, or one of these short IDs.
    pub(super) fn owners(&self, name: &str, ids: &[&str]) -> Vec<&Service> {
        let has_name = |task: &Task| !name.is_empty() && (task.name == name || task.alias == name);
        let by_name = self
            .services
            .iter()
            .filter(|service| service.tasks.iter().any(has_name));
        let by_id = ids.iter().filter_map(|id| Some(self.task(id)?.0));
        by_name.chain(by_id).collect()
    }

    /// The service with this full name, or else those that have this name within their stacks.
    pub(super) fn named(&self, name: &str) -> Vec<&Service> {
        if let Some(service) = self.services.iter().find(|service| service.name == name) {
            return vec![service];
        }
        self.services
            .iter()
            .filter(|service| short_name(service) == name)
            .collect()
    }

    /// The scheduler's names for a name that Compose shows.
    pub(super) fn full_names(&self, name: &str) -> Vec<&str> {
        let mut tasks = self.services.iter().flat_map(|service| &service.tasks);
        let slot = tasks
            .find(|task| !name.is_empty() && task.alias == name)
            .map(|task| task.name.as_str());
        let services = self.named(name).into_iter().map(|service| service.name.as_str());
        services.chain(slot).filter(|full| *full != name).collect()
    }

    /// The services of the stack that `name` is, or starts with.
    pub(super) fn near(&self, name: &str) -> Vec<&str> {
        let near = self
            .services
            .iter()
            .filter(|service| !service.stack.is_empty() && name.starts_with(&service.stack));
        near.map(|service| service.name.as_str())
            .take(MAX_SUGGESTIONS)
            .collect()
    }

    /// A running replica of the service `name`, or `name` itself if that is no service.
    pub(super) fn replica<'a>(&'a self, name: &'a str) -> Result<&'a str, Message> {
        match *self.named(name).as_slice() {
            [] => Ok(name),
            [service] => {
                let task = service
                    .tasks
                    .iter()
                    .find(|task| task.is_active && task.state == "running");
                let word = shell_word(&service.name);
                task.map(|task| task.name.as_str())
                    .ok_or_else(|| message!("no replica of {word} runs. See why: {}", remedies::why(&service.name)))
            }
            _ => Err(message!(
                "{name} is ambiguous: use one of {}",
                self.full_names(name).join(", ")
            )),
        }
    }
}

fn short_name(service: &Service) -> &str {
    let rest = service.name.strip_prefix(&service.stack);
    rest.and_then(|rest| rest.strip_prefix('_')).unwrap_or(&service.name)
}

/// The slot's name and the ID of a task that has yet to pass its health check.
pub(super) fn starting_task(service: &Service) -> Option<(&str, &str)> {
    let mut tasks = service.tasks.iter();
    let task = tasks.find(|task| task.is_active && task.state == "starting")?;
    Some((&task.name, &task.id))
}

/// Where clients outside the cluster connect.
pub(super) fn published_ports(service: &Service) -> impl Iterator<Item = String> {
    service.ports.iter().filter_map(|port| {
        let hosts = if port.publish_mode == "host" {
            "the hosts of its replicas"
        } else {
            "every host"
        };
        Some(format!(
            "{} publishes {}/{} as port {} of {hosts}",
            service.name, port.target_port, port.protocol, port.published_port?
        ))
    })
}
