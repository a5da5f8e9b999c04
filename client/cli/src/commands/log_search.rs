//! `berth logs --all`: prints the lines that the hosts have found in all their logs.

use std::fmt::Write as _;

use berth_sdk::{EngineClient, LogsOptions};
use berth_wire::clock::{parse_moment, render_fixed, render_zulu};
use berth_wire::log_search::{FoundLine, FoundLines, LOG_SEARCH_PATH, LogSearch, MAX_FOUND_BYTES, without_colors};
use berth_wire::message::printable;
use serde_json::json;

use crate::args::{GlobalFlags, LogsArgs, Output};
use crate::commands::documents;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{print, print_diagnostic, print_warning};

pub(crate) async fn run(
    global: &GlobalFlags,
    client: &EngineClient,
    args: &LogsArgs,
    options: &LogsOptions,
) -> Outcome {
    // As in Docker, 0 stands for no limit.
    let time_of = |flag: &Option<String>| flag.as_deref().and_then(parse_moment).filter(|time| *time != 0);
    let search = LogSearch {
        since: time_of(&options.since).unwrap_or_default(),
        until: time_of(&options.until),
        grep: args.grep.clone().unwrap_or_default(),
        ignore_case: args.ignore_case,
        tail: options.tail.and_then(|lines| lines.try_into().ok()),
        ..LogSearch::default()
    };
    if search.until.is_some_and(|until| until < search.since) {
        return Err(Failure::usage("--since is later than --until"));
    }

    let path = format!("{LOG_SEARCH_PATH}?{}", search.to_query());
    let found: FoundLines = documents::get_recorded(client, &path, "search of logs").await?;
    print(&found.lines.iter().fold(String::new(), |mut text, line| {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{}", format_line(line, global.output));
        text
    }))?;

    for notice in &found.notices {
        print_warning(printable(notice));
    }
    if let Some(time) = found.truncated_until {
        let (time, mebibytes) = (render_fixed(time), MAX_FOUND_BYTES >> 20);
        print_warning(format!(
            "only the newest {mebibytes} MiB of matches are shown; for those before them, add --until {time}"
        ));
    }
    if found.lines.is_empty() && search.tail != Some(0) {
        print_diagnostic("no line matches");
    }
    Ok(0)
}

/// One container's line must not pass for another's, so its control characters are escaped.
fn format_line(line: &FoundLine, output: Output) -> String {
    let time = render_zulu(line.time, true);
    let FoundLine { host, container, .. } = line;
    match output {
        Output::Text => {
            let text = without_colors(&line.text).replace('\t', " ");
            printable(&format!("{time} {host} {container} | {text}"))
        }
        Output::Json => {
            let stream = if line.is_stderr { "stderr" } else { "stdout" };
            json!({ "time": time, "host": host, "container": container, "stream": stream, "log": line.text })
                .to_string()
        }
    }
}
