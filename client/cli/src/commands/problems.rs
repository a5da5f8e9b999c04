//! Fetches the list of problems, and lays it out for `status`, `why` and `compose ps`. Nothing here judges.

pub(crate) mod local_time;

use std::time::Duration;

use berth_sdk::EngineClient;
use berth_wire::message::{Remedy, printable};
use berth_wire::problems::{PROBLEMS_PATH, Problem, ProblemList, Severity, Subject, SubjectKind};
use tokio::time::timeout;

use crate::advice;
use crate::commands::documents;
use local_time::LocalClock;

/// After this time, a command that only adds the problems to its own output goes on without them.
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// A longer name gets no column, so that it does not push the other lines to the right.
const MAX_COLUMN_CHARS: usize = 32;
/// The spaces after the longest name.
const COLUMN_GAP: usize = 3;
/// Further affected subjects are only counted. The JSON has them all.
const MAX_AFFECTED_NAMES: usize = 10;

/// `None` if the daemon has no such list, or does not respond in time.
pub(crate) async fn fetch(client: &EngineClient) -> Option<ProblemList> {
    let response = timeout(FETCH_TIMEOUT, documents::get(client, PROBLEMS_PATH)).await;
    response.ok()?.ok()
}

/// Whether a subject is the service or container that people call `name`, in full or as in its Compose file.
pub(crate) fn is_workload_named(subject: &Subject, name: &str) -> bool {
    let in_project = subject
        .stack
        .as_ref()
        .and_then(|stack| subject.name.strip_prefix(stack));
    let compose_name = if subject.kind == SubjectKind::Service {
        in_project.and_then(|rest| rest.strip_prefix('_'))
    } else {
        // Compose calls a container `PROJECT-SERVICE-NUMBER`.
        in_project.and_then(|rest| Some(rest.strip_prefix('-')?.rsplit_once('-')?.0))
    };
    let is_workload = matches!(subject.kind, SubjectKind::Service | SubjectKind::Container);
    is_workload && (subject.name == name || compose_name == Some(name))
}

/// One paragraph for each problem, with the names in a column. Users' text is escaped.
pub(crate) fn format(problems: &[Problem], clock: &LocalClock) -> String {
    let width = column_width(problems.iter().map(|problem| &problem.subject));
    let mut text = String::new();
    for problem in problems {
        let cause = with_beginning(&problem.cause, problem.since.map(|since| clock.recent(since)));
        text += &headline(&problem.subject, width, Some(problem.severity), &cause);

        let affected = affected_line(&problem.affected);
        let explanations = affected.iter().chain(&problem.details).cloned();
        let commands = problem
            .remedies
            .iter()
            .map(|remedy| format!("  {}", command_line(remedy)));
        text.extend(explanations.chain(commands).map(|line| indented(width, &line)));
    }
    text
}

/// The width of a column of these names, with its gap.
pub(crate) fn column_width<'a>(subjects: impl Iterator<Item = &'a Subject>) -> usize {
    let lengths = subjects.map(|subject| printable(&subject.to_string()).chars().count());
    lengths.filter(|length| *length <= MAX_COLUMN_CHARS).max().unwrap_or(0) + COLUMN_GAP
}

/// A line with a subject in its column, and what is said about it.
pub(crate) fn headline(subject: &Subject, width: usize, severity: Option<Severity>, text: &str) -> String {
    let name = printable(&subject.to_string()) + &" ".repeat(COLUMN_GAP);
    let mark = if severity == Some(Severity::Warning) {
        "warning: "
    } else {
        ""
    };
    format!("{name:width$}{mark}{}\n", printable(text))
}

/// A line that belongs to the [`headline`] above it.
pub(crate) fn indented(width: usize, line: &str) -> String {
    format!("{:width$}{}\n", "", printable(&line.replace('\t', " ")))
}

/// The beginning belongs to the state, which is the cause's first clause: `down since 03:12: exits with 1`.
fn with_beginning(cause: &str, beginning: Option<String>) -> String {
    let Some(beginning) = beginning else {
        return cause.to_owned();
    };
    let clause_end = [": ", "; "].iter().filter_map(|mark| cause.find(mark)).min();
    let (state, rest) = cause.split_at(clause_end.unwrap_or(cause.len()));
    format!("{state} since {beginning}{rest}")
}

fn affected_line(affected: &[Subject]) -> Option<String> {
    let names = Vec::from_iter(affected.iter().take(MAX_AFFECTED_NAMES).map(Subject::to_string)).join(", ");
    match affected.len() {
        0 => None,
        1..=MAX_AFFECTED_NAMES => Some(format!("affects {names}")),
        count => Some(format!("affects {names} and {} more", count - MAX_AFFECTED_NAMES)),
    }
}

/// No sentence introduces the command, so a shell's comment says if it is for another host.
fn command_line(remedy: &Remedy) -> String {
    match remedy.host() {
        Some(host) => format!("{}   # on host {host}", remedy.command()),
        None => advice::complete(remedy.command()),
    }
}

#[cfg(test)]
mod tests {
    use berth_wire::problems::ProblemKind;

    use super::*;

    const DAY: i64 = 86_400;

    #[test]
    fn a_problem_has_its_beginning_cause_details_and_remedies() {
        let worker = Subject::new(SubjectKind::Service, "shop_worker");
        let down = Problem {
            since: Some(DAY + 3 * 3600 + 12 * 60),
            details: vec!["ImportError:\t\u{1b}[2J\nstripe".to_owned()],
            remedies: vec![Remedy::new("compose -p shop rollback")],
            ..Problem::new(
                ProblemKind::ServiceDown,
                worker,
                Severity::Serious,
                "down: exits with 1; 41 times",
            )
        };
        let host = Subject::new(SubjectKind::Host, "b");
        let numbered = |number| Subject::new(SubjectKind::Service, format!("s{number}"));
        let disk = Problem {
            since: Some(DAY - 60),
            affected: (0..12).map(numbered).collect(),
            remedies: vec![Remedy::new("berth image prune --all").on_host("b")],
            ..Problem::new(
                ProblemKind::DiskFull,
                host,
                Severity::Warning,
                "disk 92 % full; images: 14 GB",
            )
        };
        let long = Subject::new(SubjectKind::Container, "c".repeat(33));
        let failing = Problem::new(ProblemKind::ContainerFailing, long, Severity::Serious, "crashed");

        let text = format(&[down, failing, disk], &LocalClock::utc(DAY + 5 * 3600));
        assert_eq!(
            Vec::from_iter(text.lines()),
            [
                "shop_worker   down since 03:12: exits with 1; 41 times",
                "              ImportError: \\u{1b}[2J\\nstripe",
                "                berth -H cluster compose -p shop rollback",
                "ccccccccccccccccccccccccccccccccc   crashed",
                "host b        warning: disk 92 % full since yesterday 23:59; images: 14 GB",
                "              affects s0, s1, s2, s3, s4, s5, s6, s7, s8, s9 and 2 more",
                "                berth image prune --all   # on host b",
            ]
        );
    }

    #[test]
    fn a_workload_has_its_full_name_and_that_of_its_compose_file() {
        for (kind, full_name, name, expected) in [
            (SubjectKind::Service, "shop_web", "shop_web", true),
            (SubjectKind::Service, "shop_web", "web", true),
            (SubjectKind::Service, "shop_old_web", "web", false),
            (SubjectKind::Service, "shop_web", "shop", false),
            (SubjectKind::Container, "shop-job-queue-2", "job-queue", true),
            (SubjectKind::Container, "shop-job-queue-2", "job", false),
            (SubjectKind::Host, "web", "web", false),
        ] {
            let subject = Subject {
                stack: Some("shop".to_owned()),
                ..Subject::new(kind, full_name)
            };
            assert_eq!(is_workload_named(&subject, name), expected, "{full_name} as {name}");
        }
    }
}
