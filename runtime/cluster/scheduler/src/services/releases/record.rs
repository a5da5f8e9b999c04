//! Writes and deletes releases. The specs of a large stack exceed a transaction, so they go ahead of its history.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::docker::service::is_service_name;
use berth_wire::labels::COMPOSE_PROJECT_LABEL;
use berth_wire::releases::{Beginning, Ending, ReleaseOutcome};
use berth_wire::transaction::Transaction;

use super::{Stack, has_finished, is_changing_tasks, is_settled};
use crate::model::{State, TransactionBuilder, budget, to_json};
use crate::services::commands::revision_of;
use crate::services::ownership::{needed_versions, released_versions};
use crate::services::{History, Release, ReleasedService, Secret, Service, ServiceError, error, guard, keys};

/// The releases that a stack keeps, besides one that is under way. Older ones are dropped.
const MAX_RELEASES: usize = 5;
/// The store allows 100 conditions and writes per transaction. Further writes go into the next one.
const MAX_WRITES: usize = 90;
/// Leaves space for the largest spec, escaped, in a transaction. Further specs go into the next one.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The encrypted data that the cluster keeps only for releases. Beyond it, a deploy drops all that it may.
const MAX_RELEASED_DATA_BYTES: usize = 8 << 20;
/// Enough for `user@machine`, or a commit. A longer text is cut.
const MAX_TEXT_CHARS: usize = 128;

/// A transaction, with the release's number if it is the last one. Otherwise, commit it and ask again.
pub type Step = (Transaction, Option<u64>);

/// The stack's services as a release would have them.
struct Snapshot {
    /// Has only the fields about services, which are empty if the state has no space for them.
    release: Release,
    /// Stores the next of those that no release has yet.
    missing: Option<Transaction>,
}

/// Begins a release. What runs becomes a release first, unless it is one or stems from a deploy that did not succeed.
///
/// # Errors
/// If the name is invalid, or the target of a rollback is unknown.
pub fn begin(state: &State, name: &str, request: &Beginning, now: i64) -> Result<Step, ServiceError> {
    guard::check_supported(state)?;
    if !is_service_name(&format!("{name}_a")) {
        return Err(error(400, format!("{name:?} is not the name of a stack")));
    }
    let stack = Stack::read(state, name);
    if let Some(target) = request.restores
        && let Some(transaction) = stack.restore_secret(stack.release(target)?, now)
    {
        return Ok((transaction, None));
    }
    let mut history = stack.history.clone();
    if history
        .releases
        .last()
        .is_none_or(|last| last.is_good() && !stack.changed_since(last).is_empty())
        && let Some(time) = stack.services.values().map(|service| service.updated).max()
    {
        let Snapshot { release, missing } = stack.snapshot(stack.earlier_jobs(), true)?;
        if let Some(transaction) = missing {
            return Ok((transaction, None));
        }
        let is_well = stack
            .services
            .values()
            .all(|one| stack.runs_once(&one.current) || is_settled(state, one));
        let outcome = if is_well {
            ReleaseOutcome::Found
        } else {
            ReleaseOutcome::Partial
        };
        history.push(Release {
            time,
            outcome,
            ..release
        });
    }
    let deployed = stack.services.keys().copied();
    let number = history.push(Release {
        time: now,
        who: short_line(&request.who),
        commit: short_line(&request.commit),
        returning: deployed
            .filter(|name| request.returning.contains(*name))
            .map(str::to_owned)
            .collect(),
        restores: request.restores,
        ..Release::default()
    });
    Ok((stack.write_history(history, MAX_RELEASES + 1), Some(number)))
}

fn short_line(text: &str) -> String {
    let letters = text.chars().filter(|letter| !letter.is_control());
    letters.take(MAX_TEXT_CHARS).collect()
}

/// Ends a release. A deploy that has only repeated the one before it leaves none, and gets that number.
///
/// # Errors
/// If the release is unknown or has ended.
pub fn finish(state: &State, name: &str, number: u64, ending: &Ending) -> Result<Step, ServiceError> {
    let stack = Stack::read(state, name);
    let begun = stack.release(number)?;
    if begun.outcome != ReleaseOutcome::Unfinished {
        return Err(error(409, format!("release {number} of project {name} has ended")));
    }
    let Snapshot { release, missing } = if let Some(target) = begun.restores.and_then(|one| stack.history.get(one)) {
        stack.snapshot(stack.completed_jobs(target), false)?
    } else {
        let mut jobs = stack.earlier_jobs();
        jobs.retain(|name, _| !ending.versions.contains_key(name));
        stack.snapshot(jobs, true)?
    };
    if let Some(transaction) = missing {
        return Ok((transaction, None));
    }
    let ended = Release {
        outcome: stack.judge(ending),
        returning: &begun.returning & &release.unsettled,
        services: release.services,
        unsettled: release.unsettled,
        earlier_jobs: release.earlier_jobs,
        ..begun.clone()
    };
    let mut history = stack.history.clone();
    let index = history.releases.partition_point(|release| release.number < number);
    let repeated = stack.history.releases[..index].last().filter(|before| {
        before.is_good() && ended.is_good() && ended.restores.is_none() && before.services == ended.services
    });
    if repeated.is_some() {
        history.releases.remove(index);
    } else {
        history.releases[index] = ended;
    }
    Ok((
        stack.write_history(history, MAX_RELEASES),
        Some(repeated.map_or(number, |before| before.number)),
    ))
}

fn unused<'a>(state: &'a State, name: &str) -> Vec<&'a String> {
    let releases = state
        .services
        .histories
        .get(name)
        .into_iter()
        .flat_map(|history| &history.releases);
    let used: BTreeSet<&String> = releases.flat_map(|release| release.services.values()).collect();
    state
        .services
        .released_ids(name)
        .filter(|id| !used.contains(id))
        .collect()
}

/// Whether a stack has specs that none of its releases refers to.
#[must_use]
pub fn has_unused(state: &State, name: &str) -> bool {
    !unused(state, name).is_empty()
}

/// Deletes some of those, which frees their images and secret data.
#[must_use]
pub fn delete_unused(state: &State, name: &str) -> Transaction {
    let mut writes = TransactionBuilder::default();
    for id in unused(state, name).into_iter().take(MAX_WRITES) {
        writes.delete(keys::releases(id));
    }
    guard::finish(state, &mut writes)
}

/// Deletes all releases of a stack.
#[must_use]
pub fn delete_all(state: &State, name: &str) -> Transaction {
    let mut writes = TransactionBuilder::default();
    if state.services.has_releases(name) {
        writes.delete_directory(keys::releases(name));
    }
    guard::finish(state, &mut writes)
}

/// Whether old releases must make way. They leave the last quarter of the state's budget to what runs.
fn is_short_of_space(state: &State) -> bool {
    let services = &state.services;
    let mut needed = needed_versions(services);
    needed.extend(services.secrets.values().map(|secret| secret.version.as_str()));
    let released = released_versions(services);
    let data = released
        .difference(&needed)
        .filter_map(|version| services.secret_data.get(*version));
    data.map(|data| data.len()).sum::<usize>() > MAX_RELEASED_DATA_BYTES || budget::is_nearly_full(state)
}

impl Stack<'_> {
    fn write_history(&self, mut history: History, count: usize) -> Transaction {
        history.trim(if is_short_of_space(self.state) { 0 } else { count });
        guard::finish(
            self.state,
            TransactionBuilder::default().set(keys::history(self.name), &history),
        )
    }

    fn judge(&self, ending: &Ending) -> ReleaseOutcome {
        let is_well = |service: &&Service| match ending.versions.get(&service.name) {
            Some(version) => *version == service.generation,
            None => ending.is_whole || is_settled(self.state, service) && service.rollback_cause.is_empty(),
        };
        if !ending.has_succeeded {
            ReleaseOutcome::Failed
        } else if self.services.values().all(is_well) {
            ReleaseOutcome::Succeeded
        } else {
            ReleaseOutcome::Partial
        }
    }

    /// The entries of a release for the one-time jobs that had completed at its end.
    fn completed_jobs(&self, release: &Release) -> BTreeMap<String, String> {
        let mut jobs = release.services.clone();
        jobs.retain(|name, _| {
            !release.unsettled.contains(name)
                && self
                    .released(release, name)
                    .is_some_and(|kept| self.runs_once(&kept.deployment))
        });
        jobs
    }

    /// `jobs` are entries of an earlier release, which take the place of the deployed one-time jobs.
    fn snapshot(&self, jobs: BTreeMap<String, String>, has_other_jobs: bool) -> Result<Snapshot, ServiceError> {
        let (state, mut release) = (self.state, Release::default());
        for (name, id) in &jobs {
            let deployed = self.services.get(name.as_str()).zip(state.services.released.get(id));
            if !deployed.is_some_and(|(job, kept)| self.runs(job, kept)) {
                release.earlier_jobs.insert(name.clone(), self.stamp(name));
            }
        }
        release.services = jobs;
        let (mut all, mut batch, mut bytes) = (TransactionBuilder::default(), TransactionBuilder::default(), 0);
        for service in self.services.values() {
            let is_job = self.runs_once(&service.current);
            if is_job && (!has_other_jobs || release.services.contains_key(&service.name)) {
                continue;
            }
            if is_changing_tasks(state, service) || is_job && !is_settled(state, service) {
                release.unsettled.insert(service.name.clone());
            }
            let shared = self.history.releases.iter().rfind(|release| {
                self.released(release, &service.name)
                    .is_some_and(|kept| self.equals(service, kept))
            });
            let id = shared.and_then(|release| release.services.get(&service.name).cloned());
            let id = id.unwrap_or_else(|| format!("{}/{}", self.name, self.stamp(&service.name)));
            if !state.services.released.contains_key(&id) {
                let kept = ReleasedService {
                    deployment: service.current.clone(),
                    revision: revision_of(state, service)?.clone(),
                    has_finished: has_finished(state, service),
                };
                all.set(keys::releases(&id), &kept);
                bytes += to_json(&kept).len();
                if batch.operations() == 0 || batch.operations() < MAX_WRITES && bytes <= MAX_BATCH_BYTES {
                    batch.set(keys::releases(&id), &kept);
                }
            }
            release.services.insert(service.name.clone(), id);
        }
        if budget::admit(state, all.build()).is_err() {
            return Ok(Snapshot {
                release: Release::default(),
                missing: None,
            });
        }
        let missing = (batch.operations() > 0).then(|| guard::finish(state, &mut batch));
        Ok(Snapshot { release, missing })
    }

    /// Gives the next of the project's own secrets and configs the release's data again, so that a deploy of the
    /// release's files changes nothing.
    fn restore_secret(&self, release: &Release, now: i64) -> Option<Transaction> {
        let services = &self.state.services;
        let files = self
            .services_of(release)
            .flat_map(|(_, kept)| &kept.revision.spec.files);
        let mut files =
            Vec::from_iter(files.filter_map(|file| Some((services.secret_data.get(&file.version)?.index, file))));
        // After a deploy of only some services, a release may have several versions.
        files.sort_by_key(|(index, _)| *index);
        let newest = BTreeMap::from_iter(files.into_iter().map(|(_, file)| (&file.secret, &file.version)));
        let (old, version) = newest.into_iter().find_map(|(id, version)| {
            let secret = services.secrets.get(id)?;
            let is_own = secret
                .labels
                .get(COMPOSE_PROJECT_LABEL)
                .is_some_and(|project| project == self.name);
            (is_own && secret.version != *version).then_some((secret, version))
        })?;
        let secret = Secret {
            generation: old.generation + 1,
            version: version.clone(),
            updated: now.max(old.updated),
            ..Secret::clone(old)
        };
        let mut writes = TransactionBuilder::default();
        writes
            .if_exists(keys::secret_data(version))
            .set(keys::secret(&secret.id), &secret);
        Some(guard::finish(self.state, &mut writes))
    }
}
