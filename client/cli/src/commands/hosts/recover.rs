//! `berth recover`: has this host's daemon create a cluster from a snapshot, and prints what is left to do.

use std::time::Duration;

use berth_sdk::{EngineClient, SdkError};
use berth_wire::clock::render_zulu;
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::recovery::{RecoveryReport, RecoveryRequest};
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::time::{sleep, timeout};

use super::NETWORK_REPORT_TIMEOUT;
use super::backup_setting::read_access;
use crate::args::{Output, RecoverArgs};
use crate::commands::docker::cluster_network;
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{Failure, INTERRUPTED, Outcome, new_route_failure};
use crate::plumbing::progress::Progress;
use crate::plumbing::terminal::{eprint_message, print_line};

const ROUTE: &str = "/berth/backups/recovery";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct JsonOutput<'a> {
    #[serde(flatten)]
    report: &'a RecoveryReport,
    token: &'a str,
}

/// Recovers the cluster and prints the report. Repeating the command after an interruption waits for the same recovery.
pub(super) async fn run(engine: &EngineClient, args: RecoverArgs, output: Output) -> Outcome {
    let request = RecoveryRequest {
        access: read_access(&args.repository, args.backup_env.as_deref(), &args.backup_key)?,
        snapshot: args.snapshot,
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr,
        drop_keys: args.drop_keys,
        stopped: args.stopped,
        skip_damaged_images: args.skip_damaged_images,
    };

    // This request only shows whether the daemon supports recovery.
    documents::get::<IgnoredAny>(engine, ROUTE)
        .await
        .map_err(new_route_failure)?;
    let response = tokio::select! {
        response = documents::post::<RecoveryReport>(engine, ROUTE, &request) => response,
        () = show_progress(engine) => unreachable!("it never ends"),
        _ = tokio::signal::ctrl_c() => {
            eprint_message("the recovery continues on the host: the same command waits for its result");
            return Ok(INTERRUPTED);
        }
    };
    let report = response.inspect_err(|failure| {
        if failure
            .sdk_error()
            .is_some_and(|error| !matches!(error, SdkError::Engine { .. }))
        {
            eprint_message("the recovery was interrupted: repeat the command once the daemon runs");
        }
    })?;

    let token = engine.join_token().await?;
    let probe = false;
    if let Ok(Ok(network)) = timeout(NETWORK_REPORT_TIMEOUT, engine.network_report(probe)).await {
        eprint_message(format!(
            "the cluster network is {}",
            cluster_network::format_setting(&network)
        ));
        cluster_network::warn(&network);
    }
    match output {
        Output::Text => print_report(&report, &token)?,
        Output::Json => print_line(&serde_json::to_string(&JsonOutput {
            report: &report,
            token: &token,
        })?)?,
    }

    // The daemon keeps the result for a repeated command, so delete it only once it has been printed.
    documents::delete::<IgnoredAny>(engine, ROUTE).await?;
    Ok(0)
}

async fn show_progress(engine: &EngineClient) {
    let mut progress = Progress::new(false);
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if let Ok(message) = documents::get(engine, ROUTE).await {
            progress.show(&message);
        }
    }
}

/// Prints what was recovered, and the next steps. `token` lets the other hosts join.
fn print_report(report: &RecoveryReport, token: &str) -> Result<(), Failure> {
    let [hosts, services, volumes] = [&report.old_hosts, &report.services, &report.volumes]
        .map(|names| Vec::from_iter(names.iter().map(String::as_str)).join(", "));
    let time = render_zulu(report.time.saturating_mul(1_000_000_000), false);
    eprint_message(format!(
        "recovered the cluster of {hosts} as of {time} (snapshot {:.8})",
        report.snapshot
    ));
    if !services.is_empty() {
        eprint_message(format!("services: {services}"));
    }
    eprint_message("locks, and keys that would expire within a day, were left out");
    for warning in &report.warnings {
        eprint_message(message!("warning: {}", report.remedies.message(warning)));
    }

    eprint_message("to add the other hosts, run there:");
    print_line(&format!("berth join {token}"))?;
    if !volumes.is_empty() {
        eprint_message(message!(
            "an old host that has survived keeps its newer volumes if it joins now. First run there: {}",
            remedies::force_leave().on_host("HOST")
        ));
    }

    eprint_message("then, here:");
    if !volumes.is_empty() {
        eprint_message(message!(
            "the users of {volumes} wait for their data: {}",
            remedies::restore_lost_volumes()
        ));
    }
    eprint_message(message!(
        "what has started stays on this host until: {}",
        Remedy::new("berth rebalance --force")
    ));
    eprint_message(message!(
        "backups are off. Unless this is a drill, resume them with the same arguments: {}",
        Remedy::new("berth cluster set --backup-to LOCATION --backup-key FILE")
    ));
    Ok(())
}
