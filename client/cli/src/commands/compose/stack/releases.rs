//! Lists releases, and finds the services whose specs a release has rejected.

mod deploys;

use berth_compose::stack::StackService;
use berth_sdk::EngineClient;
use berth_wire::clock::parse_rfc3339;
use berth_wire::deploys::{DeployPhase, DeployProgress};
use berth_wire::duration;
use berth_wire::message::{printable, shell_word};
use berth_wire::releases::{ReleaseList, ReleaseOutcome, ReleaseRow, short_names};
use berth_wire::{message, remedy};
use serde::Serialize;
use serde_json::json;

use crate::args::{GlobalFlags, Output, ReleasesArgs};
use crate::commands::compose::state::{ProjectState, percent_encode};
use crate::commands::documents;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{print, print_diagnostic, print_line};

/// A release in the list.
#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    release: &'a ReleaseRow,
    /// The deploy that makes it, until that has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    deploy: Option<&'a DeployProgress>,
}

pub(super) async fn fetch(client: &EngineClient, project: &str) -> Result<ReleaseList, Failure> {
    documents::get(client, &format!("/berth/releases/{}", percent_encode(project))).await
}

/// The releases, for a command that needs a stack.
pub(super) async fn require(client: &EngineClient, project: &str) -> Result<ReleaseList, Failure> {
    let list = fetch_if_stack(client, project).await?;
    list.ok_or_else(|| no_stack(project))
}

/// `None` if the project is no stack, and is not becoming one.
async fn fetch_if_stack(client: &EngineClient, project: &str) -> Result<Option<ReleaseList>, Failure> {
    let state = ProjectState::fetch(client, project, None).await?;
    if let Some(error) = state.stack_error {
        return Err(error.into());
    }
    if !state.stack.is_cluster_socket {
        return Ok(None);
    }

    let list = fetch(client, project).await?;
    let is_stack = state.stack.exists() || !list.releases.is_empty() || deploys::unfinished(&list).next().is_some();
    Ok(is_stack.then_some(list))
}

fn no_stack(project: &str) -> Failure {
    Failure::usage(format!(
        "project {project} does not run as a stack, so it has no releases"
    ))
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
                remedy::rerun_job(service.compose_name())
            )));
        }
        rejected.extend(is_rejected.then_some(*service));
    }
    Ok(rejected)
}

/// `berth compose releases`.
pub(in crate::commands::compose) async fn run(
    global: &GlobalFlags,
    client: &EngineClient,
    project: &str,
    args: &ReleasesArgs,
) -> Outcome {
    if !args.follow && !args.cancel {
        return print_list(global, project, &require(client, project).await?);
    }

    // A `down` that has ended leaves no stack, but a result.
    let list = match fetch_if_stack(client, project).await? {
        Some(list) => list,
        None => {
            let list = fetch(client, project).await.ok();
            list.filter(|list| !list.deploys.is_empty())
                .ok_or_else(|| no_stack(project))?
        }
    };
    if args.cancel {
        deploys::cancel(client, project, &list).await
    } else {
        deploys::follow(client, project, &list).await
    }
}

/// `berth compose promote`.
pub(in crate::commands::compose) async fn promote(client: &EngineClient, project: &str) -> Outcome {
    deploys::promote(client, project, &require(client, project).await?).await
}

fn print_list(global: &GlobalFlags, project: &str, list: &ReleaseList) -> Outcome {
    let rows = Vec::from_iter(list.releases.iter().map(|release| Listed {
        release,
        deploy: deploys::unfinished(list).find(|deploy| deploy.release == Some(release.number)),
    }));
    if global.output == Output::Json {
        print_line(&json!(rows).to_string())?;
        return Ok(0);
    }

    let mut header = vec!["RELEASE", "CREATED", "BY", "STATUS", "CHANGES"];
    let has_commits = list.releases.iter().any(|row| !row.commit.is_empty());
    header.extend(has_commits.then_some("COMMIT"));
    let lines = rows.iter().map(|row| {
        let mut cells = cells(project, row, now_unix_seconds());
        cells.extend(has_commits.then(|| printable(&row.release.commit)));
        cells
    });
    print(&format_table(&header, lines))?;

    if deploys::unfinished(list).next().is_some() {
        deploys::print_unfinished(list)?;
    } else if list.releases.is_empty() {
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

fn cells(project: &str, Listed { release, deploy }: &Listed<'_>, now: i64) -> Vec<String> {
    let age = now - parse_rfc3339(&release.time).unwrap_or_default() / 1_000_000_000;
    let who = if release.who.is_empty() {
        "unknown"
    } else {
        &release.who
    };
    let rollback = release.restores.map(|target| format!("rollback to {target}"));

    let is_canary = deploy.is_some_and(|deploy| deploy.phase == DeployPhase::Canary);
    let status = match release.outcome.as_str() {
        _ if is_canary => "canary".to_owned(),
        outcome if release.is_current => format!("{outcome} (current)"),
        outcome => outcome.to_owned(),
    };

    vec![
        release.number.to_string(),
        format!("{} ago", duration::like_docker(age)),
        who.to_owned(),
        status,
        rollback.unwrap_or_else(|| short_names(project, &release.changes)),
    ]
}
