//! Records each deploy as a release, lists releases, and finds the services whose specs a release has rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use berth_compose::remedies;
use berth_compose::stack::StackService;
use berth_sdk::EngineClient;
use berth_wire::clock::parse_rfc3339;
use berth_wire::duration;
use berth_wire::message;
use berth_wire::message::{Message, Remedy, printable, shell_word};
use berth_wire::releases::{Beginning, Ending, ReleaseList, ReleaseNumber, ReleaseOutcome, ReleaseRow};
use nix::unistd::{Uid, User, gethostname};
use serde_json::json;

use super::order::{blame, refuse_overtaken};
use super::plan::DeployPlan;
use crate::args::{GlobalFlags, Output};
use crate::commands::compose::calls;
use crate::commands::compose::state::{ProjectState, percent_encode};
use crate::commands::docker::containers::now_unix_seconds;
use crate::commands::docker::output::format_table;
use crate::commands::documents;
use crate::plumbing::exit::{Failure, Outcome, error_message};
use crate::plumbing::terminal::{eprint_line, print, print_diagnostic, print_line};

/// Keeps a row of the table on one line. Further services are only counted.
const MAX_LISTED_SERVICES: usize = 4;

/// In a huge or remote checkout, git may take longer. The release then has no commit.
const GIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The last line of a deploy that has succeeded, if it has a release.
#[derive(Debug, Default)]
pub(super) struct Released(Option<String>);

impl Released {
    pub(super) fn print(self) {
        if let Some(line) = self.0 {
            eprint_line(&line);
        }
    }

    fn describe(project: &str, list: &ReleaseList, number: u64) -> Self {
        let row = list.releases.iter().find(|row| row.number == number);
        Self(row.map(|row| match row.restores {
            _ if !list.changed.is_empty() && !row.images.is_empty() => {
                format!(
                    "release {number}, changed since: {}",
                    short_names(project, &list.changed)
                )
            }
            _ if !list.is_settled => format!("release {number} ({})", row.outcome.as_str()),
            Some(target) => format!("release {number} (rollback to {target})"),
            None => format!("release {number}"),
        }))
    }
}

/// Which release a plan makes.
#[derive(Debug, Clone)]
pub(super) enum Record {
    Nothing,
    /// One from the files, unless it changes nothing. `is_whole` is false for `up SERVICE`.
    Deploy {
        is_whole: bool,
        commit: String,
    },
    /// A return to the release with this number.
    Rollback(u64),
}

/// The release of a plan that is being applied. If it is dropped, as by Ctrl-C, the release stays unfinished.
#[derive(Debug)]
pub(super) enum Recording {
    /// The plan makes none, and leaves these.
    Unchanged(ReleaseList),
    Open {
        number: u64,
        is_whole: bool,
    },
}

impl Recording {
    /// Opens a release in the cluster, unless the plan makes none.
    pub(super) async fn begin(plan: &DeployPlan<'_>) -> Result<Self, Failure> {
        let DeployPlan { client, project, .. } = *plan;
        let mut request = Beginning {
            who: user_at_machine(),
            ..Beginning::default()
        };

        let is_whole = match &plan.record {
            Record::Nothing => return Ok(Self::Unchanged(ReleaseList::default())),
            Record::Rollback(target) => {
                request.restores = Some(*target);
                true
            }
            Record::Deploy { is_whole, commit } => {
                let list = fetch(client, project).await?;
                // Files that equal what an interrupted deploy or a change by hand has left make that a release.
                let confirms_state = *is_whole && !list.is_settled && !list.releases.is_empty();
                if plan.changes_nothing() && !confirms_state {
                    return Ok(Self::Unchanged(list));
                }

                request.commit.clone_from(commit);
                request.returning = plan.without_failure_action();
                *is_whole
            }
        };

        let failure = match documents::post(client, &path(project), &request).await {
            Ok(ReleaseNumber { number }) => return Ok(Self::Open { number, is_whole }),
            Err(failure) => failure,
        };
        if let Some(order) = plan.order
            && let Ok(standing) = order.standing().await
        {
            refuse_overtaken(&standing)?;
            // A later command deploys the same, and records the release.
            if standing.is_behind {
                return Ok(Self::Unchanged(ReleaseList::default()));
            }
        }
        Err(failure)
    }

    /// Records the versions at which the services were well, or passes their failure on, with the way back.
    pub(super) async fn finish(
        self,
        plan: &DeployPlan<'_>,
        result: Result<BTreeMap<String, u64>, Failure>,
    ) -> Result<Released, Failure> {
        let DeployPlan { client, project, .. } = *plan;
        let overtaker = if result.is_err() { plan.overtaker().await } else { None };
        let (mut number, is_whole) = match self {
            Self::Open { number, is_whole } => (number, is_whole),
            Self::Unchanged(list) => {
                // Releases are numbered from 1, so 0 stands for none.
                let last = list.releases.last().map_or(0, |last| last.number);
                let released = result.map(|_| Released::describe(project, &list, last));
                return released.map_err(|failure| blame(failure, overtaker));
            }
        };

        let versions = result.as_ref().ok().cloned();
        let ending = Ending {
            has_succeeded: versions.is_some(),
            is_whole,
            versions: versions.unwrap_or_default(),
        };
        match client
            .post_value(&format!("{}/{number}/end", path(project)), &json!(ending))
            .await
        {
            Ok(response) => number = serde_json::from_value::<ReleaseNumber>(response)?.number,
            // A later `down` has deleted the release.
            Err(error) if overtaker.is_some() && calls::is_not_found(&error) => {}
            Err(error) => print_diagnostic(message!("warning: release {number} stays unfinished: {}", error)),
        }

        let list = fetch(client, project).await.unwrap_or_default();
        if let Err(mut failure) = result {
            if overtaker.is_some() {
                // A rollback would undo the later command.
                return Err(blame(failure, overtaker));
            }
            if let Some(error) = failure.error.take() {
                print_diagnostic(error_message(&error));
            }
            print_diagnostic(message!("release {number} has failed{}", advice(&list, number)));
            return Err(failure);
        }

        let lacks_specs = |row: &ReleaseRow| row.outcome != ReleaseOutcome::Unfinished && row.images.is_empty();
        if list.releases.iter().any(|row| row.number == number && lacks_specs(row)) {
            print_diagnostic(format!(
                "warning: the cluster's state is full, so no rollback can return to release {number}"
            ));
        }
        Ok(Released::describe(project, &list, number))
    }
}

/// The way back from a failed release, unless that would undo a later one.
fn advice(list: &ReleaseList, failed: u64) -> Message {
    let later = list
        .releases
        .iter()
        .rfind(|row| row.number > failed && row.outcome != ReleaseOutcome::Failed);
    match (later, list.rollback_target) {
        (Some(ReleaseRow { number, who, .. }), _) => message!("; release {number} by {who} has superseded it"),
        (None, Some(target)) => message!(
            ". To return all services to release {target}: {}",
            Remedy::new("compose rollback").arg(target.to_string())
        ),
        (None, None) => Message::default(),
    }
}

pub(super) fn path(project: &str) -> String {
    format!("/berth/releases/{}", percent_encode(project))
}

pub(super) async fn fetch(client: &EngineClient, project: &str) -> Result<ReleaseList, Failure> {
    documents::get(client, &path(project)).await
}

/// The releases, for a command that needs a stack.
pub(super) async fn require(client: &EngineClient, project: &str) -> Result<ReleaseList, Failure> {
    let state = ProjectState::fetch(client, project, None).await?;
    if let Some(error) = state.stack_error {
        return Err(error.into());
    }
    if state.stack.is_cluster_socket {
        let list = fetch(client, project).await?;
        if state.stack.exists() || !list.releases.is_empty() {
            return Ok(list);
        }
    }
    Err(Failure::usage(format!(
        "project {project} does not run as a stack, so it has no releases"
    )))
}

/// Deletes all releases, which frees their images and secret data.
pub(in crate::commands::compose) async fn remove(client: &EngineClient, project: &str) -> Result<(), Failure> {
    Ok(calls::delete_if_present(client, &path(project)).await?)
}

/// Whether a release holds the image of one of these Compose services.
pub(in crate::commands::compose) async fn keep_images(
    client: &EngineClient,
    project: &str,
    services: &[String],
) -> Result<bool, Failure> {
    let rows = fetch(client, project).await?.releases;
    Ok(services.iter().any(|name| {
        rows.iter()
            .any(|row| row.images.contains_key(&format!("{project}_{name}")))
    }))
}

/// Whether the files may still be those of a release that has failed or was rolled back.
pub(in crate::commands::compose) async fn are_files_rejected(
    client: &EngineClient,
    project: &str,
) -> Result<bool, Failure> {
    let list = fetch(client, project).await?;
    let has_failed = |last: &ReleaseRow| last.outcome == ReleaseOutcome::Failed && list.rollback_target.is_some();
    Ok(list
        .releases
        .last()
        .is_some_and(|last| last.restores.is_some() || has_failed(last)))
}

/// The ID of the image that a service has in the last good release, if its stored spec is not one that has worked.
pub(in crate::commands::compose) async fn image_before_failure(
    client: &EngineClient,
    project: &str,
    service: &StackService,
) -> Result<Option<String>, Failure> {
    let list = fetch(client, project).await?;
    let is_good = |row: &&ReleaseRow| matches!(row.outcome, ReleaseOutcome::Succeeded | ReleaseOutcome::Found);
    let is_unfinished_job = service.is_job() && !service.is_well();
    if !list.rejected.contains(&service.name) && !is_unfinished_job {
        return Ok(None);
    }
    let good = list.releases.iter().rfind(is_good);
    Ok(good.and_then(|row| row.images.get(&service.name).cloned()))
}

/// Those of `services` whose stored spec is that of a failed update. Fails for a job that a rollback has left behind.
pub(super) async fn rejected<'a>(
    client: &EngineClient,
    project: &str,
    services: &[&'a StackService],
) -> Result<Vec<&'a StackService>, Failure> {
    let list = fetch(client, project).await?;
    let mut rejected = Vec::new();
    for service in services {
        let is_rejected = list.rejected.contains(&service.name);
        if is_rejected && service.is_job_or_finished() {
            return Err(Failure::usage(message!(
                "job {} is that of a release that was rolled back. To run the one in the files: {}",
                shell_word(service.compose_name()),
                remedies::rerun_job(service.compose_name())
            )));
        }
        rejected.extend(is_rejected.then_some(*service));
    }
    Ok(rejected)
}

/// `berth compose releases`.
pub(in crate::commands::compose) async fn list(global: &GlobalFlags, client: &EngineClient, project: &str) -> Outcome {
    let list = require(client, project).await?;
    if global.output == Output::Json {
        print_line(&json!(list.releases).to_string())?;
        return Ok(0);
    }

    let mut header = vec!["RELEASE", "CREATED", "BY", "STATUS", "CHANGES"];
    let has_commits = list.releases.iter().any(|row| !row.commit.is_empty());
    header.extend(has_commits.then_some("COMMIT"));
    let lines = list.releases.iter().map(|row| {
        let mut cells = cells(project, row, now_unix_seconds());
        cells.extend(has_commits.then(|| printable(&row.commit)));
        cells
    });
    print(&format_table(&header, lines))?;

    if list.releases.is_empty() {
        print_diagnostic("note: the next up that changes something first records what runs as release 1");
    } else if !list.changed.is_empty()
        && let Some(last) = list.releases.iter().rfind(|row| !row.images.is_empty())
    {
        print_diagnostic(format!(
            "note: changed since release {}: {}",
            last.number,
            short_names(project, &list.changed)
        ));
    }
    Ok(0)
}

fn cells(project: &str, row: &ReleaseRow, now: i64) -> Vec<String> {
    let age = now - parse_rfc3339(&row.time).unwrap_or_default() / 1_000_000_000;
    let rollback = row.restores.map(|target| format!("rollback to {target}"));
    vec![
        row.number.to_string(),
        format!("{} ago", duration::like_docker(age)),
        if row.who.is_empty() {
            "unknown".to_owned()
        } else {
            row.who.clone()
        },
        format!(
            "{}{}",
            row.outcome.as_str(),
            if row.is_current { " (current)" } else { "" }
        ),
        rollback.unwrap_or_else(|| short_names(project, &row.changes)),
    ]
}

/// A service's name in the Compose files.
pub(super) fn compose_name<'a>(project: &str, name: &'a str) -> &'a str {
    name.strip_prefix(project)
        .and_then(|rest| rest.strip_prefix('_'))
        .unwrap_or(name)
}

fn short_names(project: &str, names: &BTreeSet<String>) -> String {
    let listed = names
        .iter()
        .take(MAX_LISTED_SERVICES)
        .map(|name| compose_name(project, name));
    let listed = Vec::from_iter(listed).join(", ");
    match names.len().saturating_sub(MAX_LISTED_SERVICES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

pub(super) fn user_at_machine() -> String {
    let user = User::from_uid(Uid::current()).ok().flatten().map(|user| user.name);
    let user = std::env::var("SUDO_USER")
        .ok()
        .or(user)
        .unwrap_or_else(|| Uid::current().to_string());
    format!("{user}@{}", gethostname().unwrap_or_default().to_string_lossy())
}

/// The commit that `directory` has checked out, as in [`Beginning::commit`].
pub(super) async fn git_commit(directory: &Path) -> String {
    let mut git = std::process::Command::new("git");
    git.args(["describe", "--always", "--dirty", "--exclude=*"])
        .current_dir(directory)
        .env("GIT_OPTIONAL_LOCKS", "0")
        .stdin(Stdio::null());
    let (sender, output) = tokio::sync::oneshot::channel();
    // The runtime would wait for a blocking task at the command's end.
    std::thread::spawn(move || drop(sender.send(git.output())));
    match tokio::time::timeout(GIT_TIMEOUT, output).await {
        Ok(Ok(Ok(output))) if output.status.success() => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        Ok(_) | Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rollback_is_advised_over_a_later_release() {
        for (outcome, expected) in [
            ("succeeded", "superseded it"),
            ("unfinished", "superseded it"),
            ("failed", "rollback 7`"),
        ] {
            let row = json!({ "number": 9, "time": "", "who": "ann", "outcome": outcome, "is_current": true,
                "images": {}, "changes": [] });
            let list = ReleaseList {
                releases: vec![serde_json::from_value(row).unwrap()],
                rollback_target: Some(7),
                ..ReleaseList::default()
            };
            assert!(advice(&list, 8).text().ends_with(expected), "{outcome}");
        }
    }
}
