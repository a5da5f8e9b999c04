//! Shows why the HTTPS proxies have made responses themselves.

use std::time::UNIX_EPOCH;

use berth_wire::duration;
use berth_wire::https::{HttpsReport, ReasonReport};

use crate::plumbing::table::format_table;
use crate::plumbing::terminal::report_line;

/// Further rows are only counted. JSON has them.
const MAX_ROWS: usize = 20;

/// A table of the errors, after a blank line; empty without any. Redirects and passed checks are left to JSON.
pub(crate) fn format_errors(report: &HttpsReport) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    format_errors_at(report, now.try_into().unwrap_or(i64::MAX))
}

fn format_errors_at(report: &HttpsReport, now: i64) -> String {
    let errors = Vec::from_iter(report.reasons.iter().filter(|reason| reason.status >= 400));
    let mut text = String::new();
    if !errors.is_empty() {
        let header = ["ERRORS", "STATUS", "ROUTE", "TASK", "HOST", "LAST", "REASON"];
        text.push('\n');
        text += &format_table(&header, errors.iter().take(MAX_ROWS).map(|error| row(error, now)));
    }

    if errors.len() > MAX_ROWS {
        text += &report_line(format!("{} more rows are in the JSON output", errors.len() - MAX_ROWS));
    }
    if !report.missing_hosts.is_empty() {
        let hosts = report.missing_hosts.join(", ");
        text += &report_line(format!("these hosts have not reported their proxy's errors: {hosts}"));
    }
    text
}

fn row(error: &ReasonReport, now: i64) -> Vec<String> {
    vec![
        error.count.to_string(),
        error.status.to_string(),
        error.route.as_deref().unwrap_or("-").to_owned(),
        error.task.as_deref().unwrap_or("-").to_owned(),
        error.host.clone(),
        format!("{} ago", duration::like_docker(now.saturating_sub(error.last))),
        error.reason.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_errors_get_a_row_with_their_reason() {
        let report = json!({"missing_hosts": ["c"], "reasons": [
            {"host": "a", "route": "a.example", "task": "web.1.x", "status": 502, "reason": "one", "count": 7},
            {"host": "b", "status": 400, "reason": "two", "count": 1, "last": 295},
            {"host": "b", "route": "a.example", "status": 308, "reason": "three", "count": 9},
        ]});
        let text = format_errors_at(&serde_json::from_value(report).expect("a report"), 300);
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(
            text.lines().map(squeeze).collect::<Vec<_>>(),
            [
                "",
                "ERRORS STATUS ROUTE TASK HOST LAST REASON",
                "7 502 a.example web.1.x a 5 minutes ago one",
                "1 400 - - b 5 seconds ago two",
                "these hosts have not reported their proxy's errors: c",
            ]
        );
        assert_eq!(format_errors_at(&HttpsReport::default(), 0), "");
    }
}
