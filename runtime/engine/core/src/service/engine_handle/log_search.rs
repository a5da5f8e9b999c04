//! Searches the logs of all containers, and those that are kept of removed tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use berth_wire::grants::Projects;
use berth_wire::labels::{ONE_OFF_LABEL, STACK_LABEL};
use berth_wire::log_search::{FoundLines, LogSearch, Matches};
use berth_wire::logs::{KeptEntry, KeptFilter};
use berth_wire::network::owner::project_of;

use super::EngineHandle;
use crate::host::logs::{KeptLogs, search_log};
use crate::model::container::{Container, Status};
use crate::model::error::Failure;

impl EngineHandle {
    /// `service_names` has the names of the cluster's services, or of those in the searched projects, by ID.
    /// The logs are read one after the other, so a
    /// search takes one core, and ends with the current log if its caller is gone.
    ///
    /// # Errors
    /// If the engine has stopped. A log that cannot be read is named in the result.
    pub async fn search_logs(
        &self,
        search: LogSearch,
        service_names: BTreeMap<String, String>,
    ) -> Result<FoundLines, Failure> {
        let projects = Projects::from_parameter(&search.projects);
        let is_hidden = |project: &str| projects.as_ref().is_some_and(|projects| !projects.contains(project));
        let mut matches = Matches::new(search);
        let mut searched_tasks = BTreeSet::new();

        for container in self.containers().list().await? {
            // Docker Compose puts the project's label on its images too, but these two only on containers.
            let labels = &container.config.labels;
            let is_member = labels.contains_key(STACK_LABEL) || labels.contains_key(ONE_OFF_LABEL);
            let project = project_of(labels).filter(|_| is_member).unwrap_or_default();
            if is_hidden(project) || !may_have_lines(&container, matches.search()) {
                continue;
            }
            let path: PathBuf = self.containers().paths(&container).log.into();
            let task = container.task_id().map(str::to_owned);
            let search = move || {
                let has_log = search_container(&container, &path, &mut matches);
                (matches, has_log)
            };
            let has_log;
            (matches, has_log) = self.actions.run_blocking(search).await?;
            searched_tasks.extend(task.filter(|_| has_log));
        }

        // These come last, since a task's log is among them before its container goes.
        let searched_tasks = Arc::new(searched_tasks);
        let services = self.kept_logs().services().borrow().clone();
        for id in services {
            if projects.is_some() && !service_names.contains_key(&id) {
                continue;
            }
            let name = service_names.get(&id).unwrap_or(&id).clone();
            let (logs, searched_tasks) = (Arc::clone(&self.actions.shared.kept_logs), Arc::clone(&searched_tasks));
            let search = move || {
                if let Err(error) = search_kept(&logs, (&id, &name), &searched_tasks, &mut matches) {
                    matches.add_notice(format!("{name}: cannot read the logs of its ended tasks: {error}"));
                }
                matches
            };
            matches = self.actions.run_blocking(search).await?;
        }
        Ok(matches.finish())
    }
}

fn may_have_lines(container: &Container, search: &LogSearch) -> bool {
    let has_ended_before = container.run.status == Status::Exited && container.run.finished_at < search.since;
    container.run.status != Status::Created && !has_ended_before
}

/// Returns false if the container has no log, as after its removal.
fn search_container(container: &Container, path: &std::path::Path, matches: &mut Matches) -> bool {
    let name = &container.name;
    if !container.spec.log.kept {
        matches.add_notice(format!("{name}: its log driver keeps no lines on the host"));
        return false;
    }

    search_log(path, name, matches).unwrap_or_else(|error| {
        matches.add_notice(format!("{name}: cannot read its log: {error}"));
        true
    })
}

fn search_kept(
    logs: &KeptLogs,
    (id, name): (&str, &str),
    searched_tasks: &BTreeSet<String>,
    matches: &mut Matches,
) -> io::Result<()> {
    let filter = KeptFilter {
        since: matches.search().since,
        until: matches.search().until,
        ..KeptFilter::default()
    };

    for entry in logs.read(id, filter)? {
        match entry? {
            KeptEntry::Line(line) if searched_tasks.contains(&line.task) => {}
            KeptEntry::Line(line) => {
                let container = format!("{name}.{}.{}", line.slot, line.task);
                matches.offer(&container, line.is_stderr, &line.text, || line.time);
            }
            KeptEntry::Notice { text, .. } => matches.add_notice(format!("{name}: {text}")),
        }
    }
    Ok(())
}
