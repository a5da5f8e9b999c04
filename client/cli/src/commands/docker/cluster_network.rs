//! `berth network check`, and what `up`, `join` and `why` report about the cluster network.

use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::network::{Backend, HostReport, Mode, NetworkReport};

use crate::args::{GlobalFlags, Output};
use crate::commands::docker::containers::engine_client;
use crate::plumbing::exit::{FAILED, Outcome};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{eprint_line, print, print_line, report_line};

/// Local containers that are named per host, so that they do not bury the token. The rest are counted.
const MAX_NAMED_CONTAINERS: usize = 20;

/// Runs `berth network check`. Exits with 1 if there is a problem.
pub(crate) async fn check(global: &GlobalFlags) -> Outcome {
    let report = engine_client(global)?.network_report(true).await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&report)?)?,
        Output::Text => print(&format_report(&report))?,
    }
    Ok(if report.problems.is_empty() { 0 } else { FAILED })
}

/// The mode, and the range if there is one.
pub(crate) fn format_setting(report: &NetworkReport) -> String {
    let mode = match report.mode {
        Mode::Off => "off",
        Mode::Plain => "plain",
        Mode::Encrypted => "encrypted",
    };
    report
        .range
        .map_or_else(|| mode.to_owned(), |range| format!("{mode}, range {range}"))
}

fn format_report(report: &NetworkReport) -> String {
    let mut text = format!("{}\n", format_setting(report));
    if !report.hosts.is_empty() {
        let header = ["NAME", "BLOCK", "MTU", "TUNNEL", "STATE"];
        text += &format_table(&header, report.hosts.iter().map(|host| host_row(host, report)));
    }
    text.extend(problems(report).map(report_line));
    text
}

fn host_row(host: &HostReport, report: &NetworkReport) -> Vec<String> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let tunnel = match host.backend {
        Backend::None => "-",
        Backend::Kernel => "kernel",
        Backend::Userspace => "user space (slow)",
    };
    let state = match host.unreachable.len() {
        _ if host.problem.is_some() || host.block.is_none() => "not connected".to_owned(),
        0 if report.why_unchecked(&host.name).is_some() => "not checked".to_owned(),
        0 => "ok".to_owned(),
        count => format!("{count} unreachable"),
    };
    vec![
        host.name.escape_debug().to_string(),
        or_dash(host.block.map(|block| block.to_string())),
        or_dash((host.mtu > 0).then(|| host.mtu.to_string())),
        tunnel.to_owned(),
        state,
    ]
}

/// Prints the local containers and the problems to standard error.
pub(crate) fn warn(report: &NetworkReport) {
    for line in local_notes(report).into_iter().chain(problems(report)) {
        eprint_line(report_line(line).trim_end());
    }
}

fn problems(report: &NetworkReport) -> impl Iterator<Item = Message> {
    report.problems.iter().map(|problem| report.remedies.message(problem))
}

/// Says why other hosts do not reach `subject`, a part of the host's default network.
pub(crate) fn local_note(host: &HostReport, subject: &str) -> Message {
    let cause = if host.has_explicit_subnet {
        "because of --subnet"
    } else {
        "until its next start"
    };
    message!(
        "{subject} on {}: local {cause}; other hosts reach only its published ports",
        host.name
    )
}

fn local_notes(report: &NetworkReport) -> Vec<Message> {
    let mut notes = Vec::new();
    for host in &report.hosts {
        let names = &host.local_containers;
        notes.extend(
            names
                .iter()
                .take(MAX_NAMED_CONTAINERS)
                .map(|name| local_note(host, name)),
        );
        if names.len() > MAX_NAMED_CONTAINERS {
            let rest = names.len() - MAX_NAMED_CONTAINERS;
            let list = Remedy::new("berth network check -o json");
            notes.push(message!("and {rest} more on {}. List them: {}", host.name, list));
        } else if names.is_empty() && host.has_explicit_subnet {
            notes.push(local_note(host, "the default network"));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_names_hosts_problems_and_local_containers() {
        assert_eq!(format_report(&NetworkReport::default()), "off\n");
        let report = json!({"mode": "encrypted", "range": "10.56.0.0/13", "problems": ["c: one\nline"], "hosts": [
            {"name": "a", "block": "10.56.4.0/22", "mtu": 1390, "backend": "kernel", "has_explicit_subnet": true},
            {"name": "b", "block": "10.56.8.0/22", "mtu": 1170, "backend": "userspace", "unreachable": ["a"],
                "local_containers": vec!["web"; MAX_NAMED_CONTAINERS + 2]},
            {"name": "c"},
        ]});
        let report = serde_json::from_value(report).expect("a report");
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(
            format_report(&report).lines().map(squeeze).collect::<Vec<_>>(),
            [
                "encrypted, range 10.56.0.0/13",
                "NAME BLOCK MTU TUNNEL STATE",
                "a 10.56.4.0/22 1390 kernel ok",
                "b 10.56.8.0/22 1170 user space (slow) 1 unreachable",
                "c - - - not connected",
                "c: one\\nline",
            ]
        );
        let notes = local_notes(&report);
        assert!(
            notes[0]
                .text()
                .starts_with("the default network on a: local because of --subnet")
        );
        assert!(notes[1].text().starts_with("web on b: local until its next start"));
        assert!(notes[MAX_NAMED_CONTAINERS + 1].text().starts_with("and 2 more on b"));
    }
}
