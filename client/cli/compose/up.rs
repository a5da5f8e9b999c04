//! `up` and `create`.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_compose::{Found, OnExisting, Plan, Project, Recreate, Service, UpOptions};
use berth_sdk::EngineClient;

use super::calls::Carrier;
use super::logs::{Ended, Follow, Style};
use super::{found, image_ids, images};
use crate::args::{CreateArgs, MakingArgs, ScaleArgs, UpArgs};
use crate::docker::containers::now;
use crate::exit::{self, Failure, Outcome};
use crate::terminal::{StopSignals, note};

/// `up`.
pub(super) async fn up(client: &EngineClient, project: &Project, args: &UpArgs) -> Outcome {
    let options = UpOptions {
        no_deps: args.no_deps,
        no_start: args.no_start,
        wait: args.wait,
        ..options(&args.services, &args.making)?
    };
    if project.services.is_empty() {
        return Err(Failure::usage(
            "no service is wanted: there is none in the files, or only of profiles that are not asked for"
                .to_owned(),
        ));
    }
    if let Some(name) = &args.exit_code_from {
        project.check_names(std::slice::from_ref(name))?;
    }
    let begun = now();
    let carrier = Carrier::new(client).grace(args.timeout);
    let making = make(&carrier, client, project, &options, &args.making);
    match args.wait_timeout {
        None => making.await?,
        Some(seconds) => {
            let made = tokio::time::timeout(Duration::from_secs(seconds), making).await;
            made.map_err(|_| Failure::usage(format!("not all services are ready after {seconds} s")))??;
        }
    }
    if args.detach || args.no_start || args.wait {
        return Ok(0);
    }
    stay(&carrier, client, project, &options, args, begun).await
}

/// `create`.
pub(super) async fn create(client: &EngineClient, project: &Project, args: &CreateArgs) -> Outcome {
    let options = UpOptions {
        no_start: true,
        ..options(&args.services, &args.making)?
    };
    make(&Carrier::new(client), client, project, &options, &args.making).await?;
    Ok(0)
}

/// `scale`.
pub(super) async fn scale(
    client: &EngineClient,
    project: &Project,
    named: Vec<String>,
    args: &ScaleArgs,
) -> Outcome {
    let options = UpOptions {
        services: named,
        no_deps: args.no_deps,
        scale: numbers(&args.services)?,
        ..UpOptions::default()
    };
    make(
        &Carrier::new(client),
        client,
        project,
        &options,
        &MakingArgs::default(),
    )
    .await?;
    Ok(0)
}

/// `SERVICE=NUMBER` for each.
fn numbers(texts: &[String]) -> Result<BTreeMap<String, u32>, Failure> {
    let pair = |text: &String| {
        let pair = text.split_once('=');
        let pair = pair.and_then(|(name, number)| Some((name.to_owned(), number.parse().ok()?)));
        pair.ok_or_else(|| Failure::usage(format!("{text:?}: it must be SERVICE=NUMBER")))
    };
    texts.iter().map(pair).collect()
}

fn options(services: &[String], args: &MakingArgs) -> Result<UpOptions, Failure> {
    Ok(UpOptions {
        services: services.to_vec(),
        recreate: match (args.force_recreate, args.no_recreate) {
            (true, _) => Recreate::Always,
            (_, true) => Recreate::Never,
            _ => Recreate::Changed,
        },
        with_needs: args.always_recreate_deps,
        new_volumes: args.renew_anon_volumes,
        scale: numbers(&args.scale)?,
        remove_orphans: args.remove_orphans,
        ..UpOptions::default()
    })
}

/// Has the images, and does what the plan says.
pub(super) async fn make(
    carrier: &Carrier,
    client: &EngineClient,
    project: &Project,
    options: &UpOptions,
    args: &MakingArgs,
) -> Result<(), Failure> {
    let wanted = project.with_needs(&options.services, options.no_deps)?;
    let mut found: Found = found(client, &project.name, Some(project)).await?;
    let services: Vec<&Service> = wanted
        .iter()
        .filter_map(|name| project.services.get(name))
        .collect();
    if images::prepare(client, project, &services, &found.images, args).await? {
        found.images = image_ids(client, Some(project)).await?;
    }
    carrier.carry_out(project.up(&found, options)?).await
}

/// The code to end with when a container has ended: that of the service that was named, whenever that one ends.
fn code_of(args: &UpArgs, ended: &Ended, code: u8) -> u8 {
    if args.exit_code_from.as_ref() == Some(&ended.service) {
        exit::of_container(ended.code)
    } else {
        code
    }
}

/// Shows the output until all have ended or a person ends it.
async fn stay(
    carrier: &Carrier,
    client: &EngineClient,
    project: &Project,
    options: &UpOptions,
    args: &UpArgs,
    begun: i64,
) -> Outcome {
    let wanted = project.with_needs(&options.services, options.no_deps)?;
    let found = found(client, &project.name, None).await?;
    let attached = wanted
        .iter()
        .filter(|name| project.services.get(*name).is_some_and(|service| service.attach));
    let services: Vec<String> = attached.cloned().collect();
    let style = Style {
        timestamps: args.timestamps,
        prefix: !args.no_log_prefix,
    };
    let mut follow = Follow::new(client, &found, &services, style, begun);
    let mut signals = StopSignals::new()?;
    let ends = args.abort_on_container_exit || args.exit_code_from.is_some();
    let mut code = 0;
    loop {
        tokio::select! {
            _ = signals.next() => {
                code = exit::INTERRUPTED;
                break;
            }
            ended = follow.next() => match ended? {
                None => return Ok(code),
                Some(ended) => {
                    if args.exit_code_from.as_ref().is_none_or(|name| *name == ended.service) && ends {
                        code = exit::of_container(ended.code);
                    }
                    if ends {
                        break;
                    }
                }
            },
        }
    }
    note("Stopping the services; Ctrl-C once more kills them");
    let plan = Plan::on_existing(&found, Some(project), &[], OnExisting::Stop);
    let stopping = carrier.carry_out(plan);
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            stopped = &mut stopping => {
                stopped?;
                while let Some(ended) = follow.next().await? {
                    code = code_of(args, &ended, code);
                }
                return Ok(code);
            }
            _ = signals.next() => {
                let plan = Plan::on_existing(&found, Some(project), &[], OnExisting::Kill);
                carrier.carry_out(plan).await?;
                return Ok(exit::INTERRUPTED);
            }
            // What they say at their end is shown, too.
            ended = follow.next() => match ended? {
                Some(ended) => code = code_of(args, &ended, code),
                None => {
                    (&mut stopping).await?;
                    return Ok(code);
                }
            },
        }
    }
}
