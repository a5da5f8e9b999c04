//! Opens the cluster's repository and, on one host, maintains it daily. restic's lock makes backups wait meanwhile.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::volumes::backups::{Maintenance, cluster_job_host, store_maintenance};
use berth_scheduler::volumes::restores::RestorePhase;
use berth_scheduler::{State, Stored};
use berth_volumes::pause;
use berth_volumes::restic::{Restic, ResticError};
use tokio::time::{sleep, timeout};

use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::repository::{Repository, backups_off_error, open_access};

/// The clock can jump, so it is read this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A write conflicts only with the end of a maintenance or a change of the setting.
const MAX_DAMAGE_WRITES: u32 = 3;

impl AgentState {
    /// The repository of the current setting, even if that is only for restores. This does not run restic.
    pub(crate) async fn repository(&self) -> Result<Repository, ClusterError> {
        self.store.require_synced()?;
        let setting = self.store.snapshot().backups.setting.as_deref().cloned();
        let setting = setting.ok_or_else(backups_off_error)?;
        let access = open_access(&self.secret_keys, &setting.sealed).await?;
        let restic = Restic::new(access, self.identity.dir.data_dir())?;
        Ok(Repository { restic, setting })
    }

    /// If a restore has found damage, shows it in the status, unless other damage is known. The next check judges it.
    pub(crate) async fn report_damage(&self, repository: &Repository, error: &ResticError) {
        if !matches!(error, ResticError::Damaged(_)) {
            return;
        }
        for _ in 0..MAX_DAMAGE_WRITES {
            self.store.catch_up().await;
            let backups = self.store.snapshot().backups.clone();
            let is_current = backups
                .setting
                .is_some_and(|one| one.repository == repository.setting.repository);
            let Some(before) = backups.maintenance.filter(|one| is_current && one.damage.is_none()) else {
                return;
            };
            let mut after = Maintenance::clone(&before);
            after.note_damage(error.to_string(), error.damaged_part(Maintenance::PARTS), now());
            self.store.write(&store_maintenance(&before, &after)).await;
        }
    }
}

/// Runs until the host leaves or the daemon exits. A change of the setting cancels a run.
pub(crate) async fn maintain(agent: Arc<AgentState>) {
    let (mut views, host) = (agent.store.view.clone(), agent.identity.id.as_str());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let (due, is_on) = (due_on(&view, host).cloned(), view.backups.saving().is_some());
        drop(view);
        let is_closed = if let Some(due) = due {
            let cancelled = async { views.wait_for(|view| due_on(view, host) != Some(&due)).await.is_err() };
            tokio::select! {
                is_closed = cancelled => is_closed,
                () = run_and_record(&agent, &due) => false,
            }
        } else if is_on {
            matches!(timeout(CLOCK_INTERVAL, views.changed()).await, Ok(Err(_)))
        } else {
            views.changed().await.is_err()
        };
        if is_closed {
            return;
        }
    }
}

/// The maintenance that `host` should be running. It yields to a download, which holds no lock against pruning.
fn due_on<'a>(state: &'a State, host: &str) -> Option<&'a Stored<Maintenance>> {
    let maintenance = state.backups.saving().and(state.backups.maintenance.as_ref())?;
    let is_due = maintenance.is_due(now()) && cluster_job_host(state) == Some(host);
    let mut restores = state.restores.unfinished.values();
    (is_due && restores.all(|restore| restore.phase != RestorePhase::Downloading)).then_some(maintenance)
}

/// Never returns: the stored result cancels it.
async fn run_and_record(agent: &AgentState, before: &Stored<Maintenance>) {
    let mut after = Maintenance::clone(before);
    let error = run(agent, before, &mut after).await.err();
    let error = error.map(|error| format!("on {}: {error}", agent.identity.name()));
    after.note_end(error, now());
    if let Some(problem) = after.error.as_ref().or(after.damage.as_ref()) {
        tracing::warn!("the maintenance of the backups has failed: {problem}");
    }
    loop {
        agent.store.write(&store_maintenance(before, &after)).await;
        sleep(STORE_RETRY_INTERVAL).await;
    }
}

/// Deletes nothing from a damaged repository: an expired snapshot may be the last good one.
async fn run(agent: &AgentState, before: &Stored<Maintenance>, after: &mut Maintenance) -> Result<(), ClusterError> {
    wait_for_confirmation(agent, before).await;
    let repository = agent.repository().await?;
    match repository.restic.check(after.part + 1, Maintenance::PARTS).await {
        Ok(()) => after.note_check(None),
        Err(error @ ResticError::Damaged(_)) => {
            after.note_check(Some(error.to_string()));
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    }
    pause::wait_at("maintenance-checked").await;
    wait_for_confirmation(agent, before).await;
    let backups = agent.store.snapshot().backups.clone();
    repository.apply_retention(&backups, after).await
}

/// Waits until a majority confirms the run, since a host that is cut off may have an old setting.
async fn wait_for_confirmation(agent: &AgentState, due: &Stored<Maintenance>) {
    loop {
        let view = agent.store.quorum_view().await;
        if view.is_ok_and(|view| due_on(&view, &agent.identity.id) == Some(due)) {
            return;
        }
        sleep(STORE_RETRY_INTERVAL).await;
    }
}
