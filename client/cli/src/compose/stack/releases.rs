//! Records each deploy as a release, lists releases, and keeps other commands from rolling out a rejected one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use berth_compose::LoadOptions;
use berth_compose::stack::{StackService, StackStatus};
use berth_sdk::EngineClient;
use berth_wire::clock::parse_rfc3339;
use berth_wire::releases::{Beginning, Ending, ReleaseList, ReleaseOutcome, ReleaseRow};
use nix::unistd::{Uid, User, gethostname};
use serde::Deserialize;
use serde_json::json;

use super::removal::remove_services;
use super::rollout::Deploy;
use crate::args::{GlobalFlags, Output};
use crate::compose::executor::ignore_not_found;
use crate::compose::state::{ProjectState, percent_encode};
use crate::docker::containers::now_unix_seconds;
use crate::docker::output::{format_age, format_table};
use crate::exit::{Failure, Outcome};
use crate::remote::cluster_command;
use crate::terminal::{eprint_line, print, print_diagnostic, print_line, shell_line};

/// Keeps a row of the table on one line. Further services are only counted.
const MAX_LISTED_SERVICES: usize = 4;

/// How the command line has selected the project, for the commands that are printed.
static TYPED: OnceLock<LoadOptions> = OnceLock::new();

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

/// A release that has begun. If it is dropped, as by Ctrl-C, it stays unfinished.
#[derive(Debug, Deserialize)]
pub(super) struct OpenRelease {
    number: u64,
}

impl OpenRelease {
    pub(super) async fn begin(client: &EngineClient, project: &str, restores: Option<u64>) -> Result<Self, Failure> {
        let request = Beginning {
            who: user_at_machine(),
            restores,
        };
        Ok(serde_json::from_value(
            client.post_value(&path(project), &json!(request)).await?,
        )?)
    }

    /// Records the result of [`Deploy::run_for_versions`], and passes its failure on, with the way back.
    pub(super) async fn finish(
        self,
        client: &EngineClient,
        project: &str,
        is_whole: bool,
        result: Result<BTreeMap<String, u64>, Failure>,
    ) -> Result<Released, Failure> {
        let versions = result.as_ref().ok().cloned();
        let ending = Ending {
            has_succeeded: versions.is_some(),
            is_whole,
            versions: versions.unwrap_or_default(),
        };
        let mut number = self.number;
        match client
            .post_value(&format!("{}/{number}/end", path(project)), &json!(ending))
            .await
        {
            Ok(response) => number = serde_json::from_value::<Self>(response)?.number,
            Err(error) => print_diagnostic(&format!(
                "warning: release {number} stays unfinished: {}",
                error.chain()
            )),
        }
        let list = fetch(client, project).await.ok().flatten().unwrap_or_default();
        if let Err(mut failure) = result {
            if let Some(error) = failure.error.take() {
                print_diagnostic(&format!("{error:#}"));
            }
            print_diagnostic(&format!(
                "release {number} has failed{}",
                advice(project, &list, number)
            ));
            return Err(failure);
        }
        let lacks_specs = |row: &ReleaseRow| row.outcome != ReleaseOutcome::Unfinished && row.images.is_empty();
        if list.releases.iter().any(|row| row.number == number && lacks_specs(row)) {
            print_diagnostic(&format!(
                "warning: the cluster's state is full, so no rollback can return to release {number}"
            ));
        }
        Ok(Released::describe(project, &list, number))
    }
}

/// The way back from a failed release, unless that would undo a later one.
fn advice(project: &str, list: &ReleaseList, failed: u64) -> String {
    let later = list
        .releases
        .iter()
        .rfind(|row| row.number > failed && row.outcome != ReleaseOutcome::Failed);
    match (later, list.rollback_target) {
        (Some(ReleaseRow { number, who, .. }), _) => format!("; release {number} by {who} has superseded it"),
        (None, Some(target)) => format!(
            "; to return all services to release {target}: {} rollback {target}",
            compose_command(project)
        ),
        (None, None) => String::new(),
    }
}

/// Removes the orphans and runs the deploy, as a release unless it changes nothing. `is_whole` is false for
/// `up SERVICE`.
pub(super) async fn deploy(
    deploy: Deploy<'_>,
    stack: &StackStatus,
    orphans: Vec<&StackService>,
    is_whole: bool,
    timeout: Option<Duration>,
) -> Result<Released, Failure> {
    let (client, project) = (deploy.client, deploy.project);
    let list = fetch(client, project).await?;
    // Files that equal what an interrupted deploy or a change by hand has left make that a release.
    let confirms = |list: &ReleaseList| is_whole && !list.is_settled && !list.releases.is_empty();
    let release = match &list {
        Some(list) if !orphans.is_empty() || !deploy.changes_nothing(stack) || confirms(list) => {
            Some(OpenRelease::begin(client, project, None).await?)
        }
        Some(_) | None => None,
    };
    let work = async {
        remove_services(client, project, orphans).await?;
        deploy.run_for_versions(timeout).await
    };
    let result = work.await;
    if let Some(release) = release {
        return release.finish(client, project, is_whole, result).await;
    }
    result?;
    let list = list.unwrap_or_default();
    Ok(list
        .releases
        .last()
        .map(|last| Released::describe(project, &list, last.number))
        .unwrap_or_default())
}

pub(super) fn path(project: &str) -> String {
    format!("/berth/releases/{}", percent_encode(project))
}

/// `None` if the daemon is too old for releases.
pub(super) async fn fetch(client: &EngineClient, project: &str) -> Result<Option<ReleaseList>, Failure> {
    match client.get_value(&path(project)).await {
        Ok(document) => Ok(Some(serde_json::from_value(document)?)),
        Err(error) if error.engine_status() == Some(404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The releases, for a command that needs a stack.
pub(super) async fn require(client: &EngineClient, project: &str) -> Result<ReleaseList, Failure> {
    let state = ProjectState::fetch(client, project, None).await?;
    if let Some(error) = state.stack_error {
        return Err(error.into());
    }
    let list = if state.stack.is_cluster_socket {
        fetch(client, project).await?
    } else {
        None
    };
    match list {
        Some(list) if state.stack.exists() || !list.releases.is_empty() => Ok(list),
        None if state.stack.exists() => Err(Failure::usage(
            "releases need a newer berth on the host: upgrade it".to_owned(),
        )),
        Some(_) | None => Err(Failure::usage(format!(
            "project {project} does not run as a stack, so it has no releases"
        ))),
    }
}

/// Deletes all releases, which frees their images and secret data.
pub(in crate::compose) async fn remove(client: &EngineClient, project: &str) -> Result<(), Failure> {
    Ok(ignore_not_found(client.delete_value(&path(project)).await.map(drop))?)
}

/// Whether a release holds the image of one of these Compose services.
pub(in crate::compose) async fn keep_images(
    client: &EngineClient,
    project: &str,
    services: &[String],
) -> Result<bool, Failure> {
    let rows = fetch(client, project).await?.unwrap_or_default().releases;
    Ok(services.iter().any(|name| {
        rows.iter()
            .any(|row| row.images.contains_key(&format!("{project}_{name}")))
    }))
}

/// Whether the files may still be those of a release that has failed or was rolled back.
pub(in crate::compose) async fn are_files_rejected(client: &EngineClient, project: &str) -> Result<bool, Failure> {
    let list = fetch(client, project).await?.unwrap_or_default();
    let has_failed = |last: &ReleaseRow| last.outcome == ReleaseOutcome::Failed && list.rollback_target.is_some();
    Ok(list
        .releases
        .last()
        .is_some_and(|last| last.restores.is_some() || has_failed(last)))
}

/// Fails if sending the stored spec of one of `services` would roll out what a deploy or rollback has rejected.
pub(super) async fn refuse_rejected(
    client: &EngineClient,
    project: &str,
    services: &[&StackService],
) -> Result<(), Failure> {
    let list = fetch(client, project).await?;
    for service in services {
        let is_rejected = if let Some(list) = &list {
            list.rejected.contains(&service.name)
        } else {
            let document = client.get_value(&format!("/services/{}", service.id)).await?;
            !service.is_job()
                && document
                    .pointer("/UpdateStatus/State")
                    .is_some_and(|state| state == "paused")
        };
        if !is_rejected {
            continue;
        }
        let (name, command) = (service.compose_name(), compose_command(project));
        if service.is_job_or_finished() {
            return Err(Failure::usage(format!(
                "job {name} is that of a release that was rolled back: {command} up --force-recreate --no-deps \
                 {name} runs the one in the files"
            )));
        }
        let target = list.as_ref().and_then(|list| list.rollback_target);
        let rollback = target
            .map(|target| format!(", or run {command} rollback {target}"))
            .unwrap_or_default();
        return Err(Failure::usage(format!(
            "service {name}: this would roll out its failed update: first deploy working files with up{rollback}"
        )));
    }
    Ok(())
}

/// `berth compose releases`.
pub(in crate::compose) async fn list(global: &GlobalFlags, client: &EngineClient, project: &str) -> Outcome {
    let list = require(client, project).await?;
    if global.output == Output::Json {
        print_line(&json!(list.releases).to_string())?;
        return Ok(0);
    }
    let (now, header) = (now_unix_seconds(), ["RELEASE", "CREATED", "BY", "STATUS", "CHANGES"]);
    print(&format_table(
        &header,
        list.releases.iter().map(|row| cells(project, row, now)),
    ))?;
    if list.releases.is_empty() {
        print_diagnostic("note: the next up that changes something first records what runs as release 1");
    } else if let Some(last) = list
        .releases
        .iter()
        .rfind(|row| !row.images.is_empty() && !list.changed.is_empty())
    {
        print_diagnostic(&format!(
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
        format!("{} ago", format_age(age)),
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

fn user_at_machine() -> String {
    let user = User::from_uid(Uid::current()).ok().flatten().map(|user| user.name);
    let user = std::env::var("SUDO_USER")
        .ok()
        .or(user)
        .unwrap_or_else(|| Uid::current().to_string());
    format!("{user}@{}", gethostname().unwrap_or_default().to_string_lossy())
}

/// Keeps the flags that a printed `rollback` must repeat.
pub(in crate::compose) fn remember_flags(options: &LoadOptions) {
    TYPED.get_or_init(|| options.clone());
}

fn flag_for_each<'a>(flag: &'a str, paths: &'a [PathBuf]) -> impl Iterator<Item = &'a str> {
    paths
        .iter()
        .filter_map(|path| path.to_str())
        .flat_map(move |path| [flag, path])
}

/// This command line, up to its subcommand.
fn compose_command(project: &str) -> String {
    let typed = TYPED.get().cloned().unwrap_or_default();
    let mut arguments = vec!["compose"];
    arguments.extend(flag_for_each("-f", &typed.files));
    arguments.extend(flag_for_each("--project-directory", typed.directory.as_slice()));
    arguments.extend(flag_for_each("--env-file", &typed.env_files));
    // The name may come from standard input, or from a variable that was set for one command only.
    let reads_input = typed.files.iter().any(|file| file == Path::new("-"));
    if typed.name.is_some() || reads_input || !typed.current_dir.ends_with(project) {
        arguments.extend(["-p", project]);
    }
    format!("{} {}", cluster_command(), shell_line(&arguments))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rollback_is_advised_over_a_later_release() {
        for (outcome, expected) in [
            ("succeeded", "superseded it"),
            ("unfinished", "superseded it"),
            ("failed", "rollback 7"),
        ] {
            let row = json!({ "number": 9, "time": "", "who": "ann", "outcome": outcome, "is_current": true,
                "images": {}, "changes": [] });
            let list = ReleaseList {
                releases: vec![serde_json::from_value(row).unwrap()],
                rollback_target: Some(7),
                ..ReleaseList::default()
            };
            assert!(advice("shop", &list, 8).ends_with(expected), "{outcome}");
        }
    }
}
