//! `berth status`: prints the list of problems, or the timeline.

#[cfg(test)]
mod agreement;

use std::time::Duration;

use berth_wire::history::{HISTORY_PATH, Timeline};
use berth_wire::message;
use berth_wire::message::printable;
use berth_wire::problems::{PROBLEMS_PATH, ProblemList, Severity};
use serde::Deserialize as _;
use serde_json::Value;
use tokio::time::timeout;

use crate::args::{GlobalFlags, Output, StatusArgs};
use crate::commands::problems::local_time::LocalClock;
use crate::commands::{documents, problems};
use crate::plumbing::exit::{FAILED, Failure, Outcome, STATUS_UNKNOWN};
use crate::plumbing::terminal::{print, print_line, report_line};
use crate::remote;

/// A monitor that runs this command must get its exit code, also from a host that hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `berth status`. Its caller passes a failure through [`as_unknown`].
pub(crate) async fn run(global: &GlobalFlags, args: StatusArgs) -> Outcome {
    let clock = LocalClock::of_reader();
    let path = match args.since {
        Some(since) => format!("{HISTORY_PATH}?since={since}"),
        None => PROBLEMS_PATH.to_owned(),
    };
    let document = fetch(global, &path).await?;

    let (text, code) = if let Some(since) = args.since {
        (format_timeline(&Timeline::deserialize(&document)?, since, &clock), 0)
    } else {
        let list = ProblemList::deserialize(&document)?;
        (format_list(&list, &clock), exit_code(&list))
    };
    match global.output {
        // The document passes through, so that it keeps what the text leaves out.
        Output::Json => print_line(&document.to_string())?,
        Output::Text => print(&text)?,
    }
    Ok(code)
}

/// Exit code 1 means a serious problem, so no error may have it, not even that of a login.
pub(crate) fn as_unknown(failure: Failure) -> Failure {
    let code = if failure.code == FAILED {
        STATUS_UNKNOWN
    } else {
        failure.code
    };
    Failure { code, ..failure }
}

async fn fetch(global: &GlobalFlags, path: &str) -> Result<Value, Failure> {
    let client = remote::engine_client(global)?;
    let endpoint = client.endpoint();
    let Ok(response) = timeout(REQUEST_TIMEOUT, documents::get(&client, path)).await else {
        return Err(Failure::usage(format!(
            "{endpoint} did not respond within {REQUEST_TIMEOUT:?}"
        )));
    };

    response.map_err(|failure| match failure.engine_status() {
        Some(404) if path != PROBLEMS_PATH => Failure::usage(format!(
            "{endpoint} has no history: it is an engine without a store, or Docker's daemon"
        )),
        Some(404) => Failure::usage(format!("{endpoint} has no list of problems: it is not Berth")),
        Some(_) | None => failure,
    })
}

fn exit_code(list: &ProblemList) -> u8 {
    if list
        .problems
        .iter()
        .any(|problem| problem.severity == Severity::Serious)
    {
        FAILED
    } else if list.is_complete {
        0
    } else {
        STATUS_UNKNOWN
    }
}

fn format_list(list: &ProblemList, clock: &LocalClock) -> String {
    let mut text = problems::format(&list.problems, clock);
    if !list.is_complete {
        text += "there may be more: the list has only what this host can observe now\n";
    } else if list.problems.is_empty() {
        text += "no problems\n";
    }
    text.extend(list.notes.iter().map(|note| report_line(message!("note: {}", note))));
    text
}

/// One line for each entry, oldest first, and then what the timeline lacks.
fn format_timeline(timeline: &Timeline, since: i64, clock: &LocalClock) -> String {
    let width = problems::column_width(timeline.entries.iter().map(|entry| &entry.subject));
    let mut text = String::new();
    for entry in &timeline.entries {
        let time = format!("{}  ", clock.dated(entry.time));
        text += &time;
        text += &problems::headline(&entry.subject, width, entry.severity, &entry.text);
        text.extend(
            entry
                .details
                .iter()
                .map(|line| problems::indented(time.len() + width, line)),
        );
    }
    if timeline.entries.is_empty() {
        text += &format!("nothing is recorded since {}\n", clock.dated(since));
    }

    let omissions = omissions(timeline, clock).into_iter();
    text.extend(omissions.map(|omission| format!("missing: {}\n", printable(&omission))));
    text
}

fn omissions(timeline: &Timeline, clock: &LocalClock) -> Vec<String> {
    let mut omissions = Vec::new();
    if let Some(oldest) = timeline.entries.first().filter(|_| timeline.is_truncated) {
        let time = clock.dated(oldest.time);
        omissions.push(format!("the entries before {time}, since there are too many"));
    }
    for gap in &timeline.gaps {
        let (from, until) = (clock.dated(gap.from), clock.dated(gap.until));
        omissions.push(format!(
            "what host {} saw from {from} to {until}: {}",
            gap.host, gap.cause
        ));
    }
    for host in &timeline.missing_hosts {
        omissions.push(format!("what host {host} saw: it does not respond"));
    }
    omissions
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_complete_list_says_that_all_is_well() {
        let note = json!({"message": "backups are off. See: `berth hosts`", "remedies": [{"command": "berth hosts"}]});
        let well = ProblemList::deserialize(json!({"is_complete": true, "notes": [note]})).unwrap();
        let text = format_list(&well, &LocalClock::utc(0));
        assert_eq!(text, "no problems\nnote: backups are off.\n  See:\n    berth hosts\n");
        assert_eq!(exit_code(&well), 0);

        let cut_off = ProblemList::default();
        assert!(format_list(&cut_off, &LocalClock::utc(0)).starts_with("there may be more"));
        assert_eq!(exit_code(&cut_off), STATUS_UNKNOWN);
    }

    #[test]
    fn a_timeline_says_what_it_lacks() {
        let timeline = json!({
            "entries": [
                {"id": "1", "time": 60, "kind": "deploy", "subject": {"kind": "stack", "name": "shop"},
                    "text": "release 2 is deployed", "details": ["by ann\r"]},
                {"id": "2", "time": 120, "kind": "new", "subject": {"kind": "host", "name": "b"},
                    "text": "lost\n", "severity": "warning"},
            ],
            "is_truncated": true,
            "gaps": [{"host": "a", "from": 0, "until": 86_400, "cause": "its history is damaged"}],
            "missing_hosts": ["b\u{1b}"],
        });
        let clock = LocalClock::utc(0);
        let text = format_timeline(&Timeline::deserialize(timeline).unwrap(), 0, &clock);
        assert_eq!(
            Vec::from_iter(text.lines()),
            [
                "1970-01-01 00:01  stack shop   release 2 is deployed",
                "                               by ann\\r",
                "1970-01-01 00:02  host b       warning: lost\\n",
                "missing: the entries before 1970-01-01 00:01, since there are too many",
                "missing: what host a saw from 1970-01-01 00:00 to 1970-01-02 00:00: its history is damaged",
                "missing: what host b\\u{1b} saw: it does not respond",
            ]
        );
        let empty = format_timeline(&Timeline::default(), 60, &clock);
        assert_eq!(empty, "nothing is recorded since 1970-01-01 00:01\n");
    }
}
