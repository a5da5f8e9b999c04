//! `berth volume snapshots`: the state of all backups, or the history of one. Also `berth volume forget`.

use std::collections::BTreeSet;

use berth_sdk::{EngineClient, query_of};
use berth_wire::backups::ForgetOrder;
use berth_wire::backups::report::{BackupReport, HistoryRow, Problem, RowState};
use berth_wire::clock::{NANOS_PER_SECOND, render_zulu};
use berth_wire::message;
use berth_wire::{duration, size};
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::args::{GlobalFlags, Output};
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{FAILED, Failure, Outcome, new_route_failure};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{
    as_single_line, eprint_message, escape_as_single_line, laid_out, print, print_diagnostic, print_line, report_line,
    require_confirmation, write_stderr,
};

pub(crate) async fn run(global: &GlobalFlags, volume: Option<&str>) -> Outcome {
    let client = engine_client(global)?;
    if let Some(volume) = volume {
        print_history(&client, volume, global.output).await?;
        let report: BackupReport = fetch(&client, "status").await?;
        return Ok(print_problems(&report, &report.problems_of(volume)));
    }

    // JSON output keeps the fields that the table leaves out.
    let document: Value = fetch(&client, "status").await?;
    let report = BackupReport::deserialize(&document)?;
    if global.output == Output::Json {
        print_line(&document.to_string())?;
    } else {
        print_report(&report)?;
    }
    Ok(print_problems(&report, &Vec::from_iter(&report.problems)))
}

/// Returns the exit code.
fn print_problems(report: &BackupReport, problems: &[&Problem]) -> u8 {
    for problem in problems {
        print_diagnostic(as_single_line(
            report.remedies.message(problem.message().trim_end_matches(' ')),
        ));
    }
    if problems.is_empty() { 0 } else { FAILED }
}

async fn fetch<T: DeserializeOwned>(client: &EngineClient, target: &str) -> Result<T, Failure> {
    let response = documents::get(client, &format!("/berth/backups/{target}")).await;
    response.map_err(new_route_failure)
}

/// Prints a table of the volumes' backups, then the excluded volumes, the errors and the repository.
fn print_report(report: &BackupReport) -> Result<(), Failure> {
    let rows = report.rows.iter().map(|row| {
        let age = row.last_success.map(|time| report.time.saturating_sub(time));
        let pause = if row.is_live {
            "live".to_owned()
        } else {
            short_pause(row.pause_ms)
        };
        let state = row.state.as_str().to_owned();
        vec![row.name.clone(), row.host.clone(), short_age(age), pause, state]
    });
    print(&format_table(&["VOLUME", "HOST", "LAST", "PAUSE", "STATE"], rows))?;

    let excluded = report
        .excluded
        .iter()
        .map(|volume| report.remedies.message(&volume.describe()));
    let mut lines = Vec::from_iter(excluded.map(|volume| message!("not backed up: {}", volume)));
    // The problems explain the other rows.
    let troubled = report
        .rows
        .iter()
        .filter(|row| row.state <= RowState::Off && !row.error.is_empty());
    lines.extend(troubled.map(|row| message!("{}: {}", row.name, report.remedies.message(&row.error))));
    if !report.repository.is_empty() {
        lines.push(message!("repository: {}, keeping {}", report.repository, report.keep));
    }

    for line in lines {
        print(&report_line(line))?;
    }
    Ok(())
}

async fn print_history(client: &EngineClient, volume: &str, output: Output) -> Result<(), Failure> {
    let document: Value = fetch(client, &format!("snapshots?{}", query_of(&[("volume", volume)]))).await?;
    let rows = Vec::<HistoryRow>::deserialize(&document)?;
    if output == Output::Json {
        print_line(&document.to_string())?;
    } else if !rows.is_empty() {
        print(&history_table(&rows))?;
    }
    if !rows.is_empty() {
        return Ok(());
    }

    // Only the repository still has the name of a removed volume.
    let snapshots: Vec<HistoryRow> = fetch(client, "snapshots").await?;
    let names = Vec::from_iter(BTreeSet::from_iter(snapshots.into_iter().map(|row| row.name))).join(", ");
    let lead = if names.is_empty() { "" } else { "; these have: " };
    Err(Failure::usage(escape_as_single_line(&format!(
        "{volume} has no snapshots{lead}{names}"
    ))))
}

pub(crate) async fn forget(global: &GlobalFlags, volume: String, snapshot: Option<String>, yes: bool) -> Outcome {
    const ROUTE: &str = "/berth/backups/forget";
    let client = engine_client(global)?;
    let mut order = ForgetOrder {
        volume,
        snapshot,
        confirmed: Vec::new(),
    };
    let chosen = documents::post(&client, ROUTE, &order).await;
    let rows: Vec<HistoryRow> = chosen.map_err(new_route_failure)?;

    write_stderr(&history_table(&rows))?;
    eprint_message("This deletes these snapshots for good, with all volumes in them.");
    if !yes && !require_confirmation("nothing was deleted")? {
        return Ok(FAILED);
    }

    eprint_message("deleting them once no backup runs");
    order.confirmed = rows.into_iter().map(|row| row.id).collect();
    let deleted: Value = documents::post(&client, ROUTE, &order).await?;
    print_line(&match global.output {
        Output::Json => deleted.to_string(),
        Output::Text => laid_out(message!(
            "deleted; the daily maintenance frees their space. List any others: {}",
            remedies::list_snapshots().arg(&order.volume)
        )),
    })?;
    Ok(0)
}

fn history_table(rows: &[HistoryRow]) -> String {
    let header = ["SNAPSHOT", "TIME", "HOST", "SIZE", "PAUSE", "COPY", "SAVED WITH"];
    format_table(&header, rows.iter().map(history_cells))
}

fn history_cells(row: &HistoryRow) -> Vec<String> {
    let fate = match (row.is_superseded, row.is_removed) {
        _ if row.copy.is_empty() => "",
        _ if row.is_origin => " (restored)",
        (true, _) => " (superseded)",
        (false, true) => " (removed)",
        (false, false) => " (current)",
    };
    let cells = [
        format!("{:.8}", row.id),
        render_zulu(row.time.saturating_mul(NANOS_PER_SECOND), false),
        row.host.clone(),
        size::decimal(row.bytes),
        short_pause(row.pause_ms),
        format!("{}{fate}", row.copy),
        row.saved_with.join(", "),
    ];
    cells
        .iter()
        .map(|cell| escape_as_single_line(cell).trim_end().to_owned())
        .collect()
}

fn short_age(seconds: Option<i64>) -> String {
    match seconds {
        None => "never".to_owned(),
        Some(..-60) => "in the future".to_owned(),
        Some(age) => format!("{} ago", duration::rough_word(age)),
    }
}

fn short_pause(millis: Option<u64>) -> String {
    let tenths = millis.map(|millis| millis.div_ceil(100));
    tenths
        .map(|tenths| format!("{}.{}s", tenths / 10, tenths % 10))
        .unwrap_or_default()
}
