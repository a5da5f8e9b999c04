//! A container command on a task either has its usual effect, or fails and names the service command. Requests from
//! both sockets end at the task's host, which decides without the store.

use berth_scheduler::services::Switch;
use berth_wire::task_commands::ContainerCommand;

use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;

/// The arguments of `docker service` that do for the service `name` what the command does for a container.
fn service_command(command: ContainerCommand, name: &str) -> String {
    match command {
        ContainerCommand::Start | ContainerCommand::Restart => format!("update --force {name}"),
        ContainerCommand::Stop | ContainerCommand::Pause => format!("scale {name}=0"),
        ContainerCommand::Rename => "create --name NAME".to_owned(),
        ContainerCommand::SetRestartPolicy => format!("update --restart-condition CONDITION {name}"),
        ContainerCommand::Connect => format!("update --network-add NETWORK {name}"),
        ContainerCommand::Disconnect => format!("update --network-rm NETWORK {name}"),
    }
}

impl AgentState {
    /// Records a signal that stops a task, unless its process ignores it.
    pub(crate) fn note_exit_signal(&self, id: &str) {
        let saved = self.tasks.services.snapshot();
        self.tasks.records.update(id, |task| {
            let service = saved.get(&task.record.service);
            let revision = service.and_then(|service| service.revisions.get(&task.record.revision));
            task.note_exit_signal(revision.map(|revision| &**revision), now_nanos());
        });
    }

    /// Fails if the container is a task that cannot take the command. Records a stop, so that the exit is neither a
    /// success nor a failure of the application.
    pub(crate) fn admit_command(
        &self,
        id: &str,
        command: ContainerCommand,
        is_running: bool,
    ) -> Result<(), ClusterError> {
        let saved = self.tasks.services.snapshot();
        let mut tasks = self.tasks.records.lock();
        let Some(task) = tasks.get_mut(id) else {
            return Ok(());
        };
        let view = self.store.snapshot();
        let stored = view.services.all.get(&task.record.service).map(|stored| &stored.value);
        let service = stored.or(saved.get(&task.record.service).map(|saved| &saved.service));
        let is_admitted = match command {
            ContainerCommand::Stop => true,
            ContainerCommand::Start => is_running,
            ContainerCommand::Restart
            | ContainerCommand::Pause
            | ContainerCommand::Rename
            | ContainerCommand::SetRestartPolicy
            | ContainerCommand::Connect
            | ContainerCommand::Disconnect => {
                is_running && service.is_some_and(|service| Switch::ContainerCommands.is_on(service))
            }
        };
        if is_admitted {
            task.was_stopped |= is_running && matches!(command, ContainerCommand::Stop | ContainerCommand::Restart);
            return Ok(());
        }
        let name = service.map_or(&task.record.service, |service| &service.name);
        Err(ClusterError::Conflict(format!(
            "container {:?} is a task of service {name}: use docker service {}",
            task.record.name(name),
            service_command(command, name)
        )))
    }
}
