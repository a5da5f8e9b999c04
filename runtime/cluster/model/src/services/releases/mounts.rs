//! A release holds neither volumes nor host paths. So a rollback checks that it leaves no data behind, and that the
//! paths to which it returns still exist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use berth_wire::binds::{BindRecord, BindUse, PathKind, PathQueries, PathState, SurveyedHost, TreeQuery};
use berth_wire::data::Evidence;
use berth_wire::host_paths::docker_data_subpath;
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;

use super::{Stack, is_unproven};
use crate::causes::{EarlierStorage, ReleaseCause};
use crate::schema::State;
use crate::services::binds::{binds_of, check_return, current_record};
use crate::services::constraints::allows_host;
use crate::services::writers::written_sources;
use crate::services::{Deployment, Release, Service, Task, TaskReport, TaskState};

/// A task that fails after running this long has probably stored something.
const MIN_WORKING_NANOS: i64 = 30_000_000_000;

/// The host paths that a plan for the return to this release needs to know.
#[must_use]
pub fn paths_to_survey(state: &State, name: &str, number: u64) -> PathQueries {
    let stack = Stack::read(state, name);
    let Some(release) = stack.history.get(number) else {
        return PathQueries::default();
    };

    let mut paths = BTreeSet::<String>::new();
    for (service, kept) in stack.services_of(release) {
        // These are the paths that the return takes up or leaves.
        let present = stack.services.get(service).map(|present| host_paths(&present.current));
        let earlier = host_paths(&kept.deployment);
        paths.extend(earlier.symmetric_difference(&present.unwrap_or_default()).cloned());

        // A path of data that has vanished would be recreated empty.
        if !kept.deployment.settings.is_stateless && kept.deployment.settings.replicas != Some(0) {
            paths.extend(written_paths(&kept.deployment).filter(|path| earlier.contains(path)));
        }
    }
    paths.into_iter().map(|path| (path, None)).collect_map()
}

/// The written paths that the return to this release would leave, if their record can show that nothing was written.
#[must_use]
pub fn trees_to_survey(state: &State, name: &str, number: u64) -> BTreeMap<String, TreeQuery> {
    let stack = Stack::read(state, name);
    let mut kept_paths = BTreeSet::new();
    if let Some(release) = stack.history.get(number) {
        kept_paths.extend(
            stack
                .services_of(release)
                .flat_map(|(_, kept)| host_paths(&kept.deployment)),
        );
    }

    let binds = current_record(state, name).binds.into_iter();
    let left = binds.filter(|bind| !bind.since.is_empty() && !kept_paths.contains(&bind.source));
    left.map(|bind| (bind.source, TreeQuery::default())).collect_map()
}

/// The sources of the deployment's binds that may hold data.
fn written_paths(deployment: &Deployment) -> impl Iterator<Item = String> {
    let binds = binds_of(deployment).into_iter();
    binds
        .filter(|bind| bind.usage == BindUse::Written)
        .map(|bind| bind.source)
}

/// The deployment's host paths that a host mounts exactly as the spec has them: neither templates nor paths in Docker's
/// data directory.
fn host_paths(deployment: &Deployment) -> BTreeSet<String> {
    let sources = binds_of(deployment).into_iter().map(|bind| bind.source);
    sources
        .filter(|path| path.starts_with('/') && !path.contains("{{") && docker_data_subpath(Path::new(path)).is_none())
        .collect()
}

/// The source at each target. A volume that is bound to a path counts as that path.
fn sources(deployment: &Deployment) -> BTreeMap<String, String> {
    let mounts = deployment.spec.task_template.container_spec.mounts.iter();
    let binds = binds_of(deployment).into_iter().map(|bind| (bind.target, bind.source));
    let mut sources = BTreeMap::from_iter(mounts.map(|mount| (mount.target.clone(), mount.source.clone())));
    sources.extend(binds);
    sources
}

/// Those of [`sources`] that hold data.
fn data_sources(state: &State, deployment: &Deployment) -> BTreeMap<String, String> {
    let mut written = BTreeSet::from_iter(written_paths(deployment));
    if !deployment.settings.is_stateless
        && let Some(revision) = state.services.revision(&deployment.revision)
    {
        written.extend(written_sources(&revision.spec));
    }

    let mut sources = sources(deployment);
    sources.retain(|_, source| written.contains(source));
    sources
}

/// Whether the service is in an update whose tasks have not come up. It stays paused even if a restart succeeds.
fn has_never_worked(state: &State, service: &Service) -> bool {
    if !is_unproven(state, service) {
        return false;
    }

    // A change of constraints keeps the revision, so the host counts too.
    let belongs_to = |deployment: &Deployment, task: &Task| {
        let Some(host) = &task.host else { return false };
        task.revision == deployment.revision && allows_host(state, deployment, host)
    };
    let is_new = |task: &Task| {
        let previous = service.previous.as_ref();
        belongs_to(&service.current, task) && previous.is_none_or(|previous| !belongs_to(previous, task))
    };

    let new_tasks = state
        .services
        .tasks_of(&service.id)
        .filter(|stored| is_new(stored.task));
    !new_tasks
        .filter_map(|stored| stored.report)
        .any(|report| has_worked(report))
}

/// Whether a task has run, and has not failed soon after.
fn has_worked(report: &TaskReport) -> bool {
    let has_run = report.running_since != 0;
    let run_nanos = report.time.saturating_sub(report.running_since);
    let has_failed_early = report.state == TaskState::Failed && run_nanos < MIN_WORKING_NANOS;
    has_run && !has_failed_early
}

/// The last deployment of the service that may have stored something.
fn last_working<'a>(state: &State, service: &'a Service) -> &'a Deployment {
    match &service.previous {
        Some(previous) if has_never_worked(state, service) => previous,
        Some(_) | None => &service.current,
    }
}

/// Whether the deployment's constraints allow some of the surveyed hosts, and each of those passes the test.
fn on_all_hosts(
    state: &State,
    deployment: &Deployment,
    hosts: &[SurveyedHost],
    test: impl Fn(&SurveyedHost) -> bool,
) -> bool {
    let is_allowed = |host: &&SurveyedHost| allows_host(state, deployment, &HostId::new(&host.id));
    let mut allowed = hosts.iter().filter(is_allowed).peekable();
    allowed.peek().is_some() && allowed.all(test)
}

fn is_empty(path: &PathState) -> bool {
    matches!(
        path.kind,
        PathKind::Missing | PathKind::EmptyDirectory | PathKind::EmptyFile
    )
}

/// Fails if a path that the deployment writes is on a disk that one of its hosts has not mounted.
fn check_disks(state: &State, deployment: &Deployment, hosts: &[SurveyedHost]) -> Result<(), ReleaseCause> {
    let may_get_task =
        |host: &&SurveyedHost| host.is_available && allows_host(state, deployment, &HostId::new(&host.id));
    for source in data_sources(state, deployment).into_values() {
        for host in hosts.iter().filter(may_get_task) {
            let Some(surveyed) = host.paths.get(&source) else {
                continue;
            };
            let evidence = Evidence {
                is_empty: is_empty(surveyed),
                unmounted: surveyed.unmounted.clone(),
                files_at: surveyed.files_at.clone(),
                ..Evidence::default()
            };
            if let Some(problem) = evidence.check() {
                let host_name = host.name.clone();
                return Err(ReleaseCause::DataUnusable {
                    host_name,
                    source,
                    problem,
                });
            }
        }
    }
    Ok(())
}

/// Fails if none of the deployment's hosts still has one of its host paths.
fn check_paths_exist(state: &State, deployment: &Deployment, hosts: &[SurveyedHost]) -> Result<(), ReleaseCause> {
    for path in host_paths(deployment) {
        let lacks_path = |host: &SurveyedHost| {
            let surveyed = host.paths.get(&path);
            surveyed.is_some_and(|surveyed| surveyed.kind == PathKind::Missing)
        };
        if on_all_hosts(state, deployment, hosts, lacks_path) {
            return Err(ReleaseCause::HostPathGone { path });
        }
    }
    Ok(())
}

/// Whether the host has nothing at the `present` path, or the same files at the `earlier` one.
fn is_empty_or_same(host: &SurveyedHost, present: &str, earlier: &str) -> bool {
    let Some(present) = host.paths.get(present) else {
        return false;
    };
    // A path whose disk is not mounted only seems empty.
    if is_empty(present) && present.unmounted.is_none() {
        return true;
    }

    let earlier = host.paths.get(earlier);
    !present.identity.is_empty() && earlier.is_some_and(|earlier| earlier.identity == present.identity)
}

/// Whether no file at the `present` path has changed since a bind took that path, and the host still has files at the
/// `earlier` one.
fn is_unwritten(record: &BindRecord, host: &SurveyedHost, present: &str, earlier: &str) -> bool {
    let mut binds = record.binds.iter().filter(|bind| bind.source == present);
    let Some(bound_since) = binds.find_map(|bind| bind.since.get(host.id.as_str())) else {
        return false;
    };
    let Some(PathState {
        is_remote: false,
        tree: Some(tree),
        ..
    }) = host.paths.get(present)
    else {
        return false;
    };

    let has_earlier_files = host.paths.get(earlier).is_some_and(|surveyed| !is_empty(surveyed));
    tree.written <= *bound_since && has_earlier_files
}

/// Fails if `earlier` mounts another source where the `working` deployment has written data, unless `loses_nothing`
/// holds for those two sources.
fn check_written_targets(
    state: &State,
    working: &Deployment,
    earlier: &Deployment,
    loses_nothing: impl Fn(&str, &str) -> bool,
) -> Result<(), ReleaseCause> {
    let mut earlier_sources = sources(earlier);
    for (target, source) in data_sources(state, working) {
        let Some(earlier_source) = earlier_sources.remove(&target) else {
            continue;
        };
        if earlier_source == source || loses_nothing(&source, &earlier_source) {
            continue;
        }

        let earlier = if earlier_source.is_empty() {
            EarlierStorage::Temporary
        } else {
            EarlierStorage::Source(earlier_source)
        };
        return Err(ReleaseCause::WrittenSince {
            target,
            source,
            earlier,
        });
    }
    Ok(())
}

/// Whether the service returns from an update that has never worked to the very hosts and paths that it had before.
fn undoes_failed_update(state: &State, service: &Service, earlier: &Deployment) -> bool {
    let working = last_working(state, service);
    has_never_worked(state, service)
        && working.settings.constraints == earlier.settings.constraints
        && host_paths(working) == host_paths(earlier)
}

impl Stack<'_> {
    /// Checks that the service `name`, which may have been removed, can return to the mounts of `earlier`: it leaves no
    /// written data behind, and finds the disks and paths that it had. `hosts` says what each host has at those paths.
    pub(super) fn check_mounts(
        &self,
        name: &str,
        earlier: &Deployment,
        hosts: &[SurveyedHost],
    ) -> Result<(), ReleaseCause> {
        let state = self.state;
        let record = current_record(state, self.name);
        let present = self.services.get(name).copied();

        let mounts =
            |deployment: &Deployment, source: &str| sources(deployment).values().any(|mounted| mounted == source);
        // Whether a change from the present source of a mount to its earlier source leaves no data behind.
        let loses_nothing = |present_source: &str, earlier_source: &str| {
            let Some(service) = present else { return false };
            let working = last_working(state, service);
            let is_only_in_failed_update = mounts(&service.current, present_source) && !mounts(working, present_source);
            is_only_in_failed_update
                || on_all_hosts(state, working, hosts, |host| {
                    is_empty_or_same(host, present_source, earlier_source)
                        || is_unwritten(&record, host, present_source, earlier_source)
                })
        };

        if let Some(service) = present {
            check_written_targets(state, last_working(state, service), earlier, loses_nothing)?;
        }
        // `check_return` trusts the record of binds, which follows even a failed update to another host. Skip it when
        // undoing such an update, or the record would block the way back.
        if !present.is_some_and(|service| undoes_failed_update(state, service, earlier)) {
            check_return(state, earlier, loses_nothing)?;
        }
        check_disks(state, earlier, hosts)?;
        check_paths_exist(state, earlier, hosts)
    }

    /// Names the written files on hosts that the service leaves, if it returns to `earlier`.
    pub(super) fn left_host_warnings(&self, name: &str, earlier: &Deployment) -> Vec<ReleaseCause> {
        let record = current_record(self.state, self.name);
        let earlier_binds = binds_of(earlier);
        let recorded = earlier_binds
            .iter()
            .filter_map(|bind| record.find(&bind.service, &bind.target));

        let mut warnings = Vec::new();
        for bind in recorded.filter(|bind| bind.usage == BindUse::Written) {
            for (id, host) in &bind.hosts {
                if self.state.hosts.contains_key(id) && !allows_host(self.state, earlier, id) {
                    warnings.push(ReleaseCause::FilesStayOnHost {
                        service_name: name.to_owned(),
                        host_name: host.clone(),
                        path: bind.source.clone(),
                    });
                }
            }
        }
        warnings
    }

    /// Names the project's files that the release reads through live binds.
    pub(super) fn live_bind_warning(&self, release: &Release) -> Option<ReleaseCause> {
        let record = current_record(self.state, self.name);
        let deployments = self.services_of(release).map(|(_, kept)| &kept.deployment);
        let binds = deployments
            .filter(|deployment| !self.runs_once(deployment))
            .flat_map(binds_of);

        let mut paths = BTreeSet::new();
        for bind in binds {
            let recorded = record.find(&bind.service, &bind.target);
            let is_written_now = recorded.is_some_and(|recorded| recorded.usage == BindUse::Written);
            if bind.usage != BindUse::Read || is_written_now {
                continue;
            }

            let is_in_project = !bind.directory.is_empty() && Path::new(&bind.source).starts_with(&bind.directory);
            let was_relative = recorded.is_some_and(|recorded| recorded.name == "." || recorded.name.starts_with("./"));
            if is_in_project || was_relative {
                paths.insert(bind.source);
            }
        }

        let paths = Vec::from_iter(paths);
        (!paths.is_empty()).then_some(ReleaseCause::LiveBindsStay { paths })
    }
}
