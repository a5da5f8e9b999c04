//! Resource usage, process lists and limit updates of running containers.

use std::sync::Arc;

use berth_exec::Usage;
use berth_plan::HostStep;
use berth_wire::docker::HostConfig;

use super::Actions;
use crate::host::proc;
use crate::host::stats::{self, Sample};
use crate::model::container::Container;
use crate::model::error::{Failure, InvalidRequest};
use crate::model::inputs::{Input, Reply};
use crate::model::processes::Process;
use crate::model::update::apply_update;

impl Actions {
    /// Computes the cgroup writes for a resource limit update. Does no I/O, so the event loop calls it directly.
    pub(crate) fn plan_limit_update(
        &self,
        container: &Container,
        changes: &HostConfig,
    ) -> Result<Vec<HostStep>, Failure> {
        let shared = &self.shared;
        let host = apply_update(&container.host_config, changes).map_err(|reason| InvalidRequest::Update {
            id: container.id.clone(),
            reason,
        })?;
        let limits = berth_plan::resolve_update(&host, &shared.facts)?;
        let spec = &container.spec;
        Ok(berth_plan::plan_limit_update(
            spec,
            &limits,
            &shared.facts,
            &shared.cgroup_parent,
        )?)
    }

    /// Updates a running container's limits, then sends `LimitsChanged`.
    pub(crate) fn change_limits(&self, id: &str, steps: Vec<HostStep>, changes: Box<HostConfig>, reply: Reply<()>) {
        let id = id.to_owned();
        self.spawn(move |actions| Input::LimitsChanged {
            result: actions.shared.launcher.set_limits(&steps),
            id,
            changes,
            reply,
        });
    }

    /// Cumulative resource usage of a running container.
    pub(crate) async fn usage(&self, container: &Container) -> Result<Usage, Failure> {
        let (shared, group) = (Arc::clone(&self.shared), self.cgroup_path(container));
        Ok(self.run_blocking(move || shared.launcher.usage(&group)).await??)
    }

    /// Reads the counters that the meter needs. They are in memory, so the event loop may call it.
    pub(crate) fn load(&self, container: &Container) -> Option<berth_exec::Load> {
        self.shared.launcher.load(&self.cgroup_path(container))
    }

    /// Takes one stats sample of a running container.
    pub(crate) async fn sample_stats(&self, container: &Arc<Container>) -> Result<Sample, Failure> {
        let (actions, container) = (self.clone(), Arc::clone(container));
        self.run_blocking(move || {
            let group = actions.cgroup_path(&container);
            let usage = actions.shared.launcher.usage(&group)?;
            let sample = stats::sample(usage, &container);
            // The network counters were read by PID, so discard them if the PID may have been reused.
            Ok(match actions.check_running(&container.id) {
                Ok(()) => sample,
                Err(_) => sample.without_networks(),
            })
        })
        .await?
    }

    /// The container's processes, sorted by PID.
    pub(crate) async fn processes(&self, container: &Container) -> Result<Vec<Process>, Failure> {
        let (shared, group) = (Arc::clone(&self.shared), self.cgroup_path(container));
        self.run_blocking(move || {
            let mut pids = shared.launcher.processes(&group)?;
            pids.sort_unstable();
            Ok(pids.into_iter().filter_map(proc::read_process).collect())
        })
        .await?
    }
}
