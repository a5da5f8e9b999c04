//! `berth drain` and `berth rebalance`. The scheduler moves the containers; these commands report its progress.

mod leftovers;
mod restart;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_sdk::EngineClient;
use berth_wire::cluster::{Availability, HostDocument, HostRow, MoveRow, PlacementRow, SettingsChange};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::operations::RebalancePlan;
use berth_wire::reasons::Reason;
use tokio::time::sleep;

use crate::args::{DrainArgs, GlobalFlags, Output, RebalanceArgs};
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{confirm, eprint_message, print, print_line, print_message};

/// Poll interval while waiting for containers to move to other hosts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of polls while waiting for a drained host to report no running containers.
const MAX_EMPTY_HOST_POLLS: usize = 30;
/// Outlasts an election. After this time without quorum, the wait for a container fails.
const QUORUM_GRACE_SECONDS: u64 = 30;
/// A drain waits for this many restarts. At the next, it reports what stays.
const MAX_RESTARTS: usize = 5;

/// One run of `berth drain`.
struct Drain<'a> {
    engine: &'a EngineClient,
    host: HostDocument,
    moves_volumes: bool,
    /// The placements from before the drain.
    initial_placements: Vec<PlacementRow>,
    /// For how many more restarts it waits.
    restarts_left: usize,
    /// The IDs of the containers and slots whose outcome is known.
    concluded_ids: Vec<String>,
    /// The old copies that have been printed.
    old_copies: BTreeSet<String>,
}

/// Drains a host and follows its containers until each has moved or is known to stay. `--undo` activates it again.
pub(super) async fn drain(global: &GlobalFlags, args: &DrainArgs) -> Outcome {
    let engine = &engine_client(global)?;
    let initial_placements = engine.placements(None).await?;
    let hosts = engine.hosts().await?;
    let Some(row) = resolve_host(&hosts, &args.name) else {
        // The daemon knows whether the host or the cluster is missing.
        engine.change_host(&args.name, &SettingsChange::default()).await?;
        return Err(Failure::usage(message!(
            "node {} not found. List the hosts: {}",
            args.name,
            remedies::list_hosts()
        )));
    };

    let id = &row.host.id;
    let name = &row.host.name;
    if args.undo {
        set_availability(engine, id, Availability::Active).await?;
        let rebalance = Remedy::new("berth rebalance");
        eprint_message(message!(
            "{name} gets containers again. To move some there: {}",
            rebalance
        ));
        return Ok(0);
    }

    let mut at_start = leftovers::fetch(engine, id).await?;
    leftovers::warn(&at_start, |_| true);
    let mut drain = Drain {
        engine,
        host: row.host.clone(),
        moves_volumes: args.volumes,
        initial_placements,
        restarts_left: if row.silent.is_none() { MAX_RESTARTS } else { 0 },
        concluded_ids: Vec::new(),
        old_copies: BTreeSet::new(),
    };
    let code = drain.run().await?;

    if at_start.monitor_ms > 0 && !drain.has_moved_any().await? {
        at_start.monitor_ms = 0;
    }
    let at_end = leftovers::monitor(engine, id, &at_start, &drain.concluded_ids).await?;
    if at_start.problem.is_none()
        && let Some(problem) = &at_end.problem
    {
        eprint_message(at_end.remedies.message(problem));
    }
    for message in &at_end.remaining {
        eprint_message(at_end.remedies.message(message));
    }
    Ok(if at_end.ended.is_empty() { code } else { FAILED })
}

async fn set_availability(engine: &EngineClient, host: &str, availability: Availability) -> Result<(), Failure> {
    let change = SettingsChange {
        availability: Some(availability),
        ..SettingsChange::default()
    };
    engine.change_host(host, &change).await?;
    Ok(())
}

impl Drain<'_> {
    async fn run(&mut self) -> Outcome {
        self.order().await?;
        loop {
            match self.follow().await {
                Err(failure) if self.restarts_left > 0 && restart::is_interruption(&failure) => self.restarts_left -= 1,
                outcome => return outcome,
            }
            if !restart::wait_for_host(self.engine, &self.host).await? {
                self.restarts_left = 0;
                continue;
            }
            if self.moves_volumes {
                volumes::report_moved(self).await?;
            }
            // Only a new order retries what the restart has made fail or stay.
            self.order().await?;
        }
    }

    async fn order(&self) -> Result<(), Failure> {
        if self.moves_volumes {
            volumes::order(self.engine, &self.host.id).await
        } else {
            set_availability(self.engine, &self.host.id, Availability::Drain).await
        }
    }

    /// Follows the drained host's volumes, if they are to move, and its containers. Then reports what stays.
    async fn follow(&mut self) -> Outcome {
        let have_volumes_moved = !self.moves_volumes || volumes::follow(self).await?;
        follow_drain(self).await?;
        let code = report_drain(self).await?;
        let name = &self.host.name;
        if !have_volumes_moved {
            eprint_message(format!(
                "not all volumes have left {name}; remove the causes above, then repeat the command"
            ));
            return Ok(FAILED);
        }

        let has_volume =
            |row: &PlacementRow| row.host == *name && matches!(row.stays_reason, Some(Reason::Volume { .. }));
        if self.moves_volumes || !self.engine.placements(None).await?.iter().any(has_volume) {
            return Ok(code);
        }

        let move_volumes = Remedy::new("berth drain --volumes").arg(name);
        if find_host(self.engine, name).await?.silent.is_none() {
            eprint_message(message!("to move volumes too, with what uses them: {}", move_volumes));
        } else {
            eprint_message(message!(
                "its volumes can move only once {name} is back: {}. If it is gone, go back to their snapshots: {}",
                move_volumes,
                remedies::restore_lost_volumes()
            ));
        }
        Ok(code)
    }

    /// Whether any of the containers and slots that it has followed has left the host.
    async fn has_moved_any(&self) -> Result<bool, Failure> {
        let rows = self.engine.placements(None).await?;
        let has_stayed = |id: &String| rows.iter().any(|row| row.id == *id && row.host == self.host.name);
        Ok(!self.concluded_ids.iter().all(has_stayed))
    }

    /// Interrupts [`Self::follow`] if the host may be restarting.
    fn check_silence(&self, is_silent: bool) -> Result<(), Failure> {
        if is_silent && self.restarts_left > 0 {
            return Err(restart::HostSilent.into());
        }
        Ok(())
    }

    async fn host_row(&self) -> Result<HostRow, Failure> {
        let row = find_host(self.engine, &self.host.name).await?;
        self.check_silence(row.silent.is_some())?;
        Ok(row)
    }
}

/// Reports the containers and slots that have failed to move, or else whether any still runs on the host.
async fn report_drain(drain: &Drain<'_>) -> Outcome {
    let name = drain.host.name.as_str();
    let mut rows = drain.engine.placements(None).await?;
    // Find containers that failed to move in the scheduler's placement records, because the host's own list
    // of running containers is stale right after an aborted move.
    let has_failed = |row: &PlacementRow| {
        let is_waiting = !row.waits.is_empty();
        if row.host != name {
            return is_waiting;
        }
        let fits_nowhere = row.stays_reason == Some(Reason::NoHostFits);
        fits_nowhere || (is_waiting && row.stays.is_empty())
    };
    rows.retain(|row| drain.concluded_ids.contains(&row.id) && has_failed(row));

    for row in rows.iter().filter(|row| row.host != name) {
        eprint_message(waiting_message(row));
    }
    if rows.is_empty() {
        return report_remaining_containers(drain).await;
    }
    eprint_message(message!(
        "{name} is drained, but not all of its containers run elsewhere. See why: {}",
        remedies::why(&rows[0].name)
    ));
    Ok(FAILED)
}

/// Prints, for each container of a drained host, whether it moved or stays, and adds it to `drain.concluded_ids`.
///
/// Fails if the drain is undone in the meantime, or if the quorum is lost.
async fn follow_drain(drain: &mut Drain<'_>) -> Result<(), Failure> {
    let engine = drain.engine;
    let name = drain.host.name.as_str();
    let mut placements = drain.initial_placements.clone();
    let mut pending: BTreeMap<String, MoveStatusPrinter> = BTreeMap::new();

    loop {
        for row in &placements {
            if is_leaving(row, name) && !drain.concluded_ids.contains(&row.id) {
                pending.entry(row.id.clone()).or_default();
            }
        }
        if pending.is_empty() {
            return Ok(());
        }

        require_quorum(&engine.hosts().await?, QUORUM_GRACE_SECONDS)?;
        sleep(POLL_INTERVAL).await;
        placements = engine.placements(None).await?;
        let drained = drain.host_row().await?;

        if drained.settings.availability != Availability::Drain {
            let has_begun = |row: &&PlacementRow| pending.contains_key(&row.id) && row.host != name;
            for row in placements.iter().filter(has_begun) {
                eprint_message(format!(
                    "{} had begun to move, and continues to {}{}",
                    row.name,
                    row.host,
                    volumes_left_behind_note(row)
                ));
            }
            return Err(Failure::usage(format!("{name} is no longer drained")));
        }

        for (id, mut progress) in std::mem::take(&mut pending) {
            let Some(row) = placements.iter().find(|row| row.id == id) else {
                drain.concluded_ids.push(id);
                continue;
            };
            match unmovable_reason(row, &drained).filter(|_| row.host == name) {
                Some(why) => print_message(message!("{} stays: {}", row.name, row.remedies.message(why)))?,
                None if row.host != name && row.is_settled => print_line(&moved_message(row))?,
                // The caller reports the failure.
                None if waits_indefinitely(row) => {}
                None => {
                    progress.report(row);
                    pending.insert(id, progress);
                    continue;
                }
            }
            drain.concluded_ids.push(id);
        }
    }
}

/// Whether a container is on `host`, or is still moving off it, perhaps because of an earlier command.
fn is_leaving(row: &PlacementRow, host: &str) -> bool {
    row.host == host || (!row.is_settled && row.moved_from.as_deref() == Some(host))
}

fn waiting_message(row: &PlacementRow) -> Message {
    message!("{} {}", row.name, row.remedies.message(&row.waits))
}

fn moved_message(row: &PlacementRow) -> String {
    format!("{} moved to {}{}", row.name, row.host, volumes_left_behind_note(row))
}

/// Whether a move has failed and is being retried, or has taken a replica's volume to a host that is now lost.
fn waits_indefinitely(row: &PlacementRow) -> bool {
    matches!(row.waits_reason, Some(Reason::Retry | Reason::LostVolume { .. }))
}

/// Without a majority no lease expires, so the reported progress would never change.
fn require_quorum(hosts: &[HostRow], grace_seconds: u64) -> Result<(), Failure> {
    let silent = hosts.iter().find(|row| row.is_own).and_then(|row| row.silent);
    if silent.is_some_and(|seconds| seconds >= grace_seconds) {
        let message = "this host cannot reach a majority of the store's members: repeat the command when it is ready";
        return Err(Failure::usage(message.to_owned()));
    }
    Ok(())
}

/// Why a container cannot leave a drained host; `None` while it may still move.
fn unmovable_reason<'a>(row: &'a PlacementRow, drained: &HostRow) -> Option<&'a String> {
    if !row.stays.is_empty() {
        return Some(&row.stays);
    }

    let waits_for_silent_host = drained.silent.is_some() && !matches!(row.waits_reason, Some(Reason::Image { .. }));
    let is_stuck = row.waits_reason == Some(Reason::Retry) || waits_for_silent_host;
    (is_stuck && !row.waits.is_empty()).then_some(&row.waits)
}

/// Message suffix for a move that left anonymous volumes on the old host.
fn volumes_left_behind_note(row: &PlacementRow) -> String {
    let left = row.left_data.as_ref();
    left.map(|left| format!("; {left}")).unwrap_or_default()
}

/// Reports whether containers still run on a drained host. Succeeds only if the host responds and runs none.
async fn report_remaining_containers(drain: &Drain<'_>) -> Outcome {
    let name = &drain.host.name;
    let mut running = 0;

    for _ in 0..MAX_EMPTY_HOST_POLLS {
        let drained = drain.host_row().await?;
        running = drained.running;
        // An unreachable host's container count is unreliable: it excludes containers rescheduled elsewhere,
        // which a partitioned host may still be running.
        if drained.silent.is_some() {
            eprint_message(format!(
                "{name} is drained, but it is silent and may still run containers. It removes those that have moved when it is back"
            ));
            return Ok(FAILED);
        }

        if running == 0 {
            // The host's report lags behind a start, and its count omits paused and restarting containers.
            let active = leftovers::fetch(drain.engine, &drain.host.id).await?.active;
            running = active.unwrap_or(0) as u64;
            if running == 0 {
                let doubt = if active.is_some() { "" } else { ", by its last report" };
                eprint_message(message!(
                    "no container runs on {name}{doubt}. To let it have some again: {}",
                    Remedy::new("berth drain --undo").arg(name)
                ));
                return Ok(0);
            }
        }
        sleep(POLL_INTERVAL).await;
    }

    let containers = if running == 1 { "container" } else { "containers" };
    eprint_message(message!(
        "{name} gets no new containers, but still runs {running} {containers}, by its last report. A drain leaves \
         those that cannot move, and those that were started without the cluster. List them: {}",
        Remedy::new("berth -H cluster ps --filter").arg(format!("node={name}"))
    ));
    Ok(FAILED)
}

async fn find_host(engine: &EngineClient, reference: &str) -> Result<HostRow, Failure> {
    let found = resolve_host(&engine.hosts().await?, reference).cloned();
    found.ok_or_else(|| Failure::usage(format!("{reference} has left the cluster")))
}

/// Finds a host by its name, `self`, or a unique prefix of its ID.
fn resolve_host<'a>(hosts: &'a [HostRow], reference: &str) -> Option<&'a HostRow> {
    let named = hosts
        .iter()
        .find(|row| row.host.name == reference || reference == "self" && row.is_own);
    let mut prefixed = hosts
        .iter()
        .filter(|row| !reference.is_empty() && row.host.id.starts_with(reference));
    named.or_else(|| prefixed.next().filter(|_| prefixed.next().is_none()))
}

/// The last status printed for a container that is moving to another host, kept to avoid repeating it.
#[derive(Debug, Default)]
struct MoveStatusPrinter(String);

impl MoveStatusPrinter {
    fn report(&mut self, row: &PlacementRow) {
        if !row.waits.is_empty() && self.0 != row.waits {
            eprint_message(waiting_message(row));
            self.0.clone_from(&row.waits);
        }
    }
}

/// The moves that would even out the hosts, and why other containers are skipped.
async fn fetch_rebalance_plan(engine: &EngineClient) -> Result<(Vec<MoveRow>, Vec<Message>), Failure> {
    let plan: RebalancePlan = documents::get(engine, "/berth/moves?skipped=1").await?;
    let skipped = plan.skipped.iter().map(|text| plan.remedies.message(text)).collect();
    Ok((plan.moves, skipped))
}

/// Prints the moves that would even out the hosts. Once confirmed, executes them in order, up to the first failure.
pub(super) async fn rebalance(global: &GlobalFlags, args: &RebalanceArgs) -> Outcome {
    let engine = engine_client(global)?;
    let (moves, skipped) = fetch_rebalance_plan(&engine).await?;
    for skipped in skipped {
        eprint_message(message!("skipped {}", skipped));
    }
    let rows = engine.placements(None).await?;

    if global.output == Output::Json {
        print_line(&serde_json::to_string(&moves)?)?;
    } else if moves.is_empty() {
        eprint_message("no move would make the hosts more even. Only containers that would fail over are moved");
    } else {
        let lines = moves
            .iter()
            .map(|planned| vec![planned.names.join(", "), planned.from.clone(), planned.to.clone()]);
        print(&format_table(&["CONTAINERS", "FROM", "TO"], lines))?;
    }

    let mut sources = Vec::new();
    for name in moves.iter().map(|planned| &planned.from).collect::<BTreeSet<_>>() {
        let id = find_host(&engine, name).await?.host.id;
        let before = leftovers::fetch(&engine, &id).await?;
        leftovers::warn(&before, |slot| moves.iter().any(|planned| planned.names.contains(slot)));
        sources.push((id, before));
    }

    if moves.is_empty() || args.dry_run {
        return Ok(0);
    }
    let question = "Each container is stopped and recreated on the other host, losing the files that it has written, \
                    also those in anonymous volumes.\n";
    if !args.force && !confirm(question, "nothing was moved")? {
        return Ok(0);
    }

    for planned in &moves {
        // Track containers by ID, because one may be renamed while it waits to be moved.
        let members = rows.iter().filter(|row| planned.names.contains(&row.name));
        let ids: Vec<&String> = members.map(|row| &row.id).chain([&planned.id]).collect();
        if !execute_move(&engine, planned, &ids).await? {
            return Ok(FAILED);
        }
    }

    let Some((host, before)) = sources.iter().max_by_key(|(_, before)| before.monitor_ms) else {
        return Ok(0);
    };
    let moved: Vec<String> = moves.iter().map(|planned| planned.id.clone()).collect();
    let after = leftovers::monitor(&engine, host, before, &moved).await?;
    Ok(if after.ended.is_empty() { 0 } else { FAILED })
}

/// Asks the scheduler to move the containers `ids` to another host, and waits until each is settled: created on its
/// assigned host and no longer moving. Returns false if the move failed.
async fn execute_move(engine: &EngineClient, planned: &MoveRow, ids: &[&String]) -> Result<bool, Failure> {
    engine.order_move(planned).await?;
    let mut progress = MoveStatusPrinter::default();
    let settled = loop {
        let mut rows = engine.placements(None).await?;
        rows.retain(|row| ids.contains(&&row.id));
        let Some(moving) = rows.iter().find(|row| !row.is_settled) else {
            break rows;
        };
        progress.report(moving);
        if moving.waits_reason == Some(Reason::Retry) {
            return Ok(false);
        }

        require_quorum(&engine.hosts().await?, QUORUM_GRACE_SECONDS)?;
        sleep(POLL_INTERVAL).await;
    };

    if let Some(row) = settled.first()
        && row.host == planned.from
    {
        eprint_message(message!(
            "{} stayed on {}, since the cluster has changed or the move has failed. See why: {}",
            planned.names.join(", "),
            row.host,
            remedies::why(&row.name)
        ));
        return Ok(false);
    }

    for row in &settled {
        eprint_message(moved_message(row));
    }
    if let Some(waiting) = settled.iter().find(|row| !row.waits.is_empty()) {
        progress.report(waiting);
        return Ok(false);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_loss_of_quorum_ends_the_wait() {
        for (is_own, seconds, is_ok) in [(true, 5, true), (true, 30, false), (false, 30, true)] {
            let row = HostRow {
                is_own,
                silent: Some(seconds),
                ..HostRow::default()
            };
            assert_eq!(require_quorum(&[row], QUORUM_GRACE_SECONDS).is_ok(), is_ok);
        }
    }

    #[test]
    fn a_drain_does_not_wait_for_the_lost_host_of_a_volume() {
        let lost_volume = Reason::LostVolume {
            host: "b".to_owned(),
            volume: "data".to_owned(),
        };

        for (waits_reason, wanted) in [
            (Some(lost_volume), true),
            (Some(Reason::AwaitsData), false),
            (None, false),
        ] {
            let row = PlacementRow {
                waits_reason,
                ..PlacementRow::default()
            };
            assert_eq!(waits_indefinitely(&row), wanted, "{row:?}");
        }
    }
}
