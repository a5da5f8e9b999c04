//! `berth compose up`, `create` and `scale`.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_compose::{ContainerAction, ExistingResources, Plan, Project, RecreatePolicy, Service, UpOptions};
use berth_sdk::EngineClient;

use super::executor::PlanExecutor;
use super::logs::{LogFollower, LogStyle, ServiceExit};
use super::{fetch_resources, image_ids, images};
use crate::args::{ContainerCreationArgs, CreateArgs, ScaleArgs, UpArgs};
use crate::docker::containers::now_unix_seconds;
use crate::exit::{self, Failure, Outcome};
use crate::terminal::{StopSignals, eprint_line};

/// `berth compose up`.
pub(super) async fn up(client: &EngineClient, project: &Project, args: &UpArgs) -> Outcome {
    let options = UpOptions {
        no_deps: args.no_deps,
        no_start: args.no_start,
        wait: args.wait,
        ..build_up_options(&args.services, &args.making)?
    };
    if project.services.is_empty() {
        return Err(Failure::usage(
            "no service selected: the files define none, or only in inactive profiles".to_owned(),
        ));
    }
    if let Some(name) = &args.exit_code_from {
        project.check_names(std::slice::from_ref(name))?;
    }
    let started_at = now_unix_seconds();
    let executor = PlanExecutor::new(client).with_stop_timeout(args.timeout);
    let converging = bring_services_up(&executor, client, project, &options, &args.making);
    match args.wait_timeout {
        None => converging.await?,
        Some(seconds) => {
            let result = tokio::time::timeout(Duration::from_secs(seconds), converging).await;
            result.map_err(|_| Failure::usage(format!("not all services are ready after {seconds} s")))??;
        }
    }
    if args.detach || args.no_start || args.wait {
        return Ok(0);
    }
    run_attached(&executor, client, project, &options, args, started_at).await
}

/// `berth compose create`.
pub(super) async fn create(client: &EngineClient, project: &Project, args: &CreateArgs) -> Outcome {
    let options = UpOptions {
        no_start: true,
        ..build_up_options(&args.services, &args.making)?
    };
    bring_services_up(&PlanExecutor::new(client), client, project, &options, &args.making).await?;
    Ok(0)
}

/// `berth compose scale`.
pub(super) async fn scale(client: &EngineClient, project: &Project, named: Vec<String>, args: &ScaleArgs) -> Outcome {
    let options = UpOptions {
        services: named,
        no_deps: args.no_deps,
        scale: parse_replica_counts(&args.services)?,
        ..UpOptions::default()
    };
    bring_services_up(
        &PlanExecutor::new(client),
        client,
        project,
        &options,
        &ContainerCreationArgs::default(),
    )
    .await?;
    Ok(0)
}

/// Parses `SERVICE=NUMBER` arguments.
fn parse_replica_counts(texts: &[String]) -> Result<BTreeMap<String, u32>, Failure> {
    let pair = |text: &String| {
        let pair = text.split_once('=');
        let pair = pair.and_then(|(name, number)| Some((name.to_owned(), number.parse().ok()?)));
        pair.ok_or_else(|| Failure::usage(format!("{text:?}: it must be SERVICE=NUMBER")))
    };
    texts.iter().map(pair).collect()
}

fn build_up_options(services: &[String], args: &ContainerCreationArgs) -> Result<UpOptions, Failure> {
    Ok(UpOptions {
        services: services.to_vec(),
        recreate: match (args.force_recreate, args.no_recreate) {
            (true, _) => RecreatePolicy::Always,
            (_, true) => RecreatePolicy::Never,
            _ => RecreatePolicy::Changed,
        },
        recreate_dependencies: args.always_recreate_deps,
        new_volumes: args.renew_anon_volumes,
        scale: parse_replica_counts(&args.scale)?,
        remove_orphans: args.remove_orphans,
        ..UpOptions::default()
    })
}

/// Pulls or builds the images, then executes the `up` plan.
pub(super) async fn bring_services_up(
    executor: &PlanExecutor,
    client: &EngineClient,
    project: &Project,
    options: &UpOptions,
    args: &ContainerCreationArgs,
) -> Result<(), Failure> {
    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    let mut resources: ExistingResources = fetch_resources(client, &project.name, Some(project)).await?;
    let services: Vec<&Service> = selected.iter().filter_map(|name| project.services.get(name)).collect();
    if images::pull_or_build(client, project, &services, &resources.images, args).await? {
        resources.images = image_ids(client, Some(project)).await?;
    }
    executor.execute(project.plan_up(&resources, options)?).await
}

/// Returns the exited container's code if it belongs to the `--exit-code-from` service, otherwise `code` unchanged.
fn updated_exit_code(args: &UpArgs, exited: &ServiceExit, code: u8) -> u8 {
    if args.exit_code_from.as_ref() == Some(&exited.service) {
        exit::from_container_code(exited.code)
    } else {
        code
    }
}

/// Streams the logs until all containers exit or the user interrupts.
async fn run_attached(
    executor: &PlanExecutor,
    client: &EngineClient,
    project: &Project,
    options: &UpOptions,
    args: &UpArgs,
    started_at: i64,
) -> Outcome {
    let selected = project.with_dependencies(&options.services, options.no_deps)?;
    let resources = fetch_resources(client, &project.name, None).await?;
    let attached = selected
        .iter()
        .filter(|name| project.services.get(*name).is_some_and(|service| service.attach));
    let services: Vec<String> = attached.cloned().collect();
    let style = LogStyle {
        timestamps: args.timestamps,
        prefix: !args.no_log_prefix,
    };
    let mut follow = LogFollower::new(client, &resources, &services, style, started_at);
    let mut signals = StopSignals::new()?;
    let abort_on_exit = args.abort_on_container_exit || args.exit_code_from.is_some();
    let mut code = 0;
    loop {
        tokio::select! {
            _ = signals.next() => {
                code = exit::INTERRUPTED;
                break;
            }
            exited = follow.next() => match exited? {
                None => return Ok(code),
                Some(exited) => {
                    if args.exit_code_from.as_ref().is_none_or(|name| *name == exited.service) && abort_on_exit {
                        code = exit::from_container_code(exited.code);
                    }
                    if abort_on_exit {
                        break;
                    }
                }
            },
        }
    }
    eprint_line("Stopping the services; Ctrl-C once more kills them");
    let plan = Plan::for_existing_containers(&resources, Some(project), &[], ContainerAction::Stop);
    let stopping = executor.execute(plan);
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            stopped = &mut stopping => {
                stopped?;
                while let Some(exited) = follow.next().await? {
                    code = updated_exit_code(args, &exited, code);
                }
                return Ok(code);
            }
            _ = signals.next() => {
                let plan = Plan::for_existing_containers(&resources, Some(project), &[], ContainerAction::Kill);
                executor.execute(plan).await?;
                return Ok(exit::INTERRUPTED);
            }
            // Keep printing logs while the containers shut down.
            exited = follow.next() => match exited? {
                Some(exited) => code = updated_exit_code(args, &exited, code),
                None => {
                    (&mut stopping).await?;
                    return Ok(code);
                }
            },
        }
    }
}
