//! `berth compose stats`: the resource use of a project's containers, on whichever hosts they run.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use berth_compose::{has_unknown_state, names};
use berth_sdk::EngineClient;
use berth_wire::docker::{ContainerStats, ContainerSummary};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::ProjectContext;
use super::operations::{container_display_name, service_containers};
use crate::args::{ComposeStatsArgs, GlobalFlags, Output};
use crate::commands::docker::stats::{SAMPLE_INTERVAL, Sampled, print_stats};
use crate::commands::usage;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{print_diagnostic, print_raw};

/// A container whose host takes longer is left out of that round.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Each takes a connection. Further containers wait their turn.
const MAX_CONCURRENT_SAMPLES: usize = 32;

const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

type Samples = BTreeMap<String, ContainerStats>;

/// Follows the containers on a terminal, also through updates. Scripts get one round.
pub(super) async fn stats(global: &GlobalFlags, context: &ProjectContext, args: &ComposeStatsArgs) -> Outcome {
    if let Some(period) = usage::Period::of(&args.recorded) {
        return usage::print_project(global, &context.client, period, &context.name, &args.services).await;
    }

    let follows = !args.no_stream && global.output == Output::Text && std::io::stdout().is_terminal();
    let mut containers = selected(context, args).await?;
    if containers.is_empty() {
        return Err(Failure::usage("no service is running".to_owned()));
    }

    let mut previous_samples = sample(&context.client, &containers).await;
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let samples = sample(&context.client, &containers).await;

        let mut rows = Vec::new();
        let mut unsampled = Vec::new();
        for container in &containers {
            let name = container_display_name(container);
            let Some(stats) = samples.get(&container.id) else {
                unsampled.push(name);
                continue;
            };
            let mut row = Sampled::new(stats.clone(), previous_samples.get(&container.id).unwrap_or(stats));
            row.stats.name = format!("/{name}");
            row.host = container.labels.get(names::HOST_LABEL).cloned();
            rows.push(row);
        }

        if follows {
            print_raw(CLEAR_SCREEN)?;
        }
        print_stats(global, args.template.as_deref(), &rows, args.no_trunc)?;
        if !unsampled.is_empty() {
            print_diagnostic(format!("warning: no figures for {}", unsampled.join(", ")));
        }
        if !follows {
            return Ok(if rows.is_empty() {
                crate::plumbing::exit::FAILED
            } else {
                0
            });
        }

        previous_samples = samples;
        // An election must not end the display.
        containers = selected(context, args).await.unwrap_or(containers);
    }
}

async fn selected(context: &ProjectContext, args: &ComposeStatsArgs) -> Result<Vec<ContainerSummary>, Failure> {
    let containers = context.state(&args.services).await?.containers();
    let mut rows = service_containers(&containers, &args.services);
    rows.retain(|row| args.all || row.state == "running" || has_unknown_state(row));
    Ok(rows.into_iter().cloned().collect())
}

async fn sample(client: &EngineClient, containers: &[ContainerSummary]) -> Samples {
    let mut samples = Samples::new();
    for batch in containers.chunks(MAX_CONCURRENT_SAMPLES) {
        let mut calls = JoinSet::new();
        for container in batch {
            let client = client.clone();
            let id = container.id.clone();
            calls.spawn(berth_futures::boxed(async move {
                let stats = timeout(SAMPLE_TIMEOUT, client.stats(&id)).await.ok()?.ok()?;
                Some((id, stats))
            }));
        }
        samples.extend(calls.join_all().await.into_iter().flatten());
    }
    samples
}
