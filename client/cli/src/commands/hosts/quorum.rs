//! `berth cluster restore-quorum`: shows what the cluster loses, asks, and has the daemon restore the quorum.

use std::collections::BTreeSet;

use berth_sdk::EngineClient;
use berth_wire::clock::{NANOS_PER_SECOND, render_zulu};
use berth_wire::duration;
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::operations::{QuorumOrder, Warnings};
use berth_wire::recovery::QuorumPlan;

use crate::args::Output;
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{Failure, Outcome, new_route_failure};
use crate::plumbing::terminal::{eprint_message, print_line, require_confirmation};

const PATH: &str = "/berth/quorum";

/// Restores the quorum with the hosts that still respond. `is_confirmed` skips the question.
pub(super) async fn restore(engine: &EngineClient, is_confirmed: bool, output: Output) -> Outcome {
    let plan: QuorumPlan = documents::get(engine, PATH).await.map_err(new_route_failure)?;
    if let Some(obstacle) = &plan.obstacle {
        return Err(Failure::usage(plan.remedies.message(obstacle)));
    }
    print_losses(&plan);
    if !is_confirmed && !require_confirmation("nothing was changed")? {
        return Ok(1);
    }

    eprint_message("restarting the store, which continues even after Ctrl-C; containers keep running");
    let order = QuorumOrder {
        survivors: plan.survivors.iter().cloned().collect(),
    };
    let response: Option<Warnings> = documents::post(engine, PATH, &order).await?;
    let response = response.unwrap_or_default();
    for warning in &response.warnings {
        eprint_message(message!("warning: {}", response.remedies.message(warning)));
    }
    print_line(&match output {
        Output::Text => "the cluster has quorum again".to_owned(),
        Output::Json => serde_json::to_string(&plan)?,
    })?;
    print_next_steps(&plan);
    Ok(0)
}

fn print_next_steps(plan: &QuorumPlan) {
    let lost: Vec<&str> = plan.lost.iter().map(|host| host.name.as_str()).collect();
    if plan.last_backup.is_some() && plan.lost.iter().any(|host| !host.volumes.is_empty()) {
        eprint_message(message!(
            "to bring back the last snapshots of the lost hosts' volumes: {}",
            remedies::restore_lost_volumes()
        ));
    }
    if !lost.is_empty() {
        eprint_message(message!(
            "only if the lost hosts are gone for good: {}",
            remedies::force_remove_hosts(&lost)
        ));
    }
    eprint_message(message!(
        "a grant that was revoked just before the failure may be back. Check them: {}",
        Remedy::new("berth access ls")
    ));
}

/// Prints what the cluster loses with this plan, so that the user can still decline it.
fn print_losses(plan: &QuorumPlan) {
    let list = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    eprint_message(format!("the cluster continues with {}", list(&plan.survivors)));
    for host in &plan.lost {
        eprint_message(format!(
            "{} does not respond, and counts as lost until it returns",
            host.name
        ));
        if !host.containers.is_empty() {
            eprint_message(format!(
                "  containers, which fail over if they can: {}",
                list(&host.containers)
            ));
        }
        if !host.volumes.is_empty() {
            eprint_message(format!("  volumes, which stay there: {}", list(&host.volumes)));
        }
        if !host.can_follow {
            eprint_message("  its older berth would resume the old cluster: upgrade it before it returns");
        }
    }

    let age = duration::like_docker(plan.silent_secs.try_into().unwrap_or(i64::MAX)).to_lowercase();
    eprint_message(format!(
        "the store loses the latest writes: all since this host last reached a majority, which was {age} ago or, \
         after a restart, earlier"
    ));
    if let Some(time) = plan.last_backup {
        let time = render_zulu(time.saturating_mul(NANOS_PER_SECOND), false);
        eprint_message(message!(
            "this host knows no backup after {time}. A volume that was restored elsewhere since would return to its \
             old data. Prefer `berth recover` only if the repository has a later snapshot of the cluster itself: {}",
            Remedy::new("restic snapshots --tag kind=cluster")
        ));
    }

    eprint_message(
        "if the lost hosts still run behind a broken link, containers run twice until it is repaired, even with \
         berth.single, and the store's writes there are lost too",
    );
}
