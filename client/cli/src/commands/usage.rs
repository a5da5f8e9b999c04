//! `berth stats --since` and `berth compose stats --since`: prints the usage that the hosts have recorded.

mod marks;
mod table;

use std::collections::BTreeSet;

use berth_sdk::{EngineClient, query_of};
use berth_wire::duration;
use berth_wire::history::{Entry, HISTORY_PATH, Timeline, TimelineQuery};
use berth_wire::message::printable;
use berth_wire::usage::{Series, SeriesKind, SeriesUsage, USAGE_PATH, UsageReport};
use serde::Serialize;

use crate::args::{GlobalFlags, Output, RecordedUsageArgs};
use crate::commands::documents;
use crate::commands::problems::local_time::LocalClock;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{print, print_line};

/// Fits a screen, and gives 12 hours the rows of half an hour.
const DEFAULT_ROWS: u32 = 25;

/// The time that a command asks for, in Unix seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Period {
    since: i64,
    until: Option<i64>,
    rows: u32,
}

impl Period {
    /// `None` without `--since`.
    pub(crate) fn of(args: &RecordedUsageArgs) -> Option<Self> {
        Some(Self {
            since: args.since?,
            until: args.until,
            rows: args.rows.unwrap_or(DEFAULT_ROWS),
        })
    }

    async fn fetch(self, client: &EngineClient, filters: &[(&str, &str)]) -> Result<UsageReport, Failure> {
        let rows = if filters.is_empty() { 0 } else { self.rows };
        let until = self.until.map(|time| format!("&until={time}")).unwrap_or_default();
        let (since, filters) = (self.since, query_of(filters));
        let path = format!("{USAGE_PATH}?since={since}{until}&rows={rows}&{filters}");
        documents::get_recorded(client, &path, "recorded usage").await
    }
}

/// The JSON output.
#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    report: &'a UsageReport,
    /// The entries of the timeline that concern its series.
    marks: Vec<&'a Entry>,
}

/// Prints the course of each name, or without any a line for everything.
pub(crate) async fn print_named(
    global: &GlobalFlags,
    client: &EngineClient,
    period: Period,
    names: &[String],
) -> Outcome {
    let mut reports = Vec::new();
    for name in names {
        reports.push((name.as_str(), fetch_named(client, period, name).await?));
    }
    if names.is_empty() {
        reports.push(("any host", period.fetch(client, &[]).await?));
    }
    print_reports(global, client, period, reports).await
}

/// Prints the course of each service, or without any a line for each and the course of their sum.
pub(crate) async fn print_project(
    global: &GlobalFlags,
    client: &EngineClient,
    period: Period,
    project: &str,
    services: &[String],
) -> Outcome {
    let mut reports = Vec::new();
    for service in services {
        let filters = [("project", project), ("service", service)];
        reports.push((service.as_str(), period.fetch(client, &filters).await?));
    }
    if services.is_empty() {
        reports.push((project, period.fetch(client, &[("project", project)]).await?));
    }
    print_reports(global, client, period, reports).await
}

/// A replica or a container's ID stands for the series in which it counts.
async fn fetch_named(client: &EngineClient, period: Period, name: &str) -> Result<UsageReport, Failure> {
    let report = period.fetch(client, &[("name", name)]).await?;
    if report.series.is_empty()
        && let Ok(container) = client.inspect(name).await
    {
        // The cluster socket puts the host before the name.
        let own_name = container.name.rsplit('/').next().unwrap_or_default();
        let series = Series::of_container(own_name, &container.config.labels);
        return period.fetch(client, &[("name", &series.name)]).await;
    }
    Ok(report)
}

/// Each report comes with the name that was asked for. It fails if one of those has nothing, as after a typo.
async fn print_reports(
    global: &GlobalFlags,
    client: &EngineClient,
    period: Period,
    reports: Vec<(&str, UsageReport)>,
) -> Outcome {
    let clock = LocalClock::of_reader();
    let unknown = reports.iter().filter(|(_, report)| report.series.is_empty());
    let unknown = Vec::from_iter(unknown.map(|(name, _)| *name)).join(", ");

    let report = reports
        .into_iter()
        .map(|(_, report)| report)
        .reduce(combine)
        .unwrap_or_default();
    let timeline = fetch_timeline(client, period, &report).await;
    let marks = marks::select(timeline.as_ref(), &report.series);
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&Document { report: &report, marks })?)?,
        Output::Text => {
            let missing = omissions(&report, timeline.as_ref(), &clock).into_iter();
            let missing = String::from_iter(missing.map(|text| format!("missing: {}\n", printable(&text))));
            print(&(format_report(&report, &marks, &clock) + &missing))?;
        }
    }

    if unknown.is_empty() {
        return Ok(0);
    }
    let since = clock.dated(report.since);
    let scope = if report.missing_hosts.is_empty() {
        ""
    } else {
        " on the hosts that respond"
    };
    Err(Failure::usage(format!(
        "nothing is recorded of {unknown} since {since}{scope}"
    )))
}

fn combine(mut all: UsageReport, next: UsageReport) -> UsageReport {
    all.series.extend(next.series);
    all.gaps.extend(next.gaps);
    all.missing_hosts.extend(next.missing_hosts);
    all
}

/// `None` if it cannot be read. A report without rows has no use for one.
async fn fetch_timeline(client: &EngineClient, period: Period, report: &UsageReport) -> Option<Timeline> {
    if report.sum.is_empty() && report.series.iter().all(|usage| usage.rows.is_empty()) {
        return Some(Timeline::default());
    }
    let query = TimelineQuery {
        since: report.since,
        until: period.until,
        sparse: true,
    };
    let path = format!("{HISTORY_PATH}?{}", query.to_query());
    documents::get(client, &path).await.ok()
}

fn format_report(report: &UsageReport, marks: &[&Entry], clock: &LocalClock) -> String {
    let course = |title: &str, rows, series: &[SeriesUsage]| {
        let marks = marks.iter().copied().filter(|entry| marks::concerns_any(entry, series));
        let table = table::course(report, rows, &Vec::from_iter(marks), clock);
        format!(
            "{}, in rows of {}\n{table}",
            printable(title),
            duration::rough(report.step)
        )
    };
    let (courses, totals): (Vec<&SeriesUsage>, Vec<_>) = report.series.iter().partition(|usage| !usage.rows.is_empty());
    let (hosts, workloads): (Vec<_>, Vec<_>) = totals.iter().partition(|usage| usage.series.kind == SeriesKind::Host);

    let mut paragraphs = vec![table::overview("HOST", hosts), table::overview("NAME", workloads)];
    if !report.sum.is_empty() {
        paragraphs.push(course("the whole project", &report.sum, &report.series));
    }
    for usage in &courses {
        let title = title_of(&usage.series);
        paragraphs.push(course(&title, &usage.rows, std::slice::from_ref(usage)));
    }

    paragraphs.retain(|paragraph| !paragraph.is_empty());
    paragraphs.join("\n")
}

fn title_of(series: &Series) -> String {
    match series.kind {
        _ if !series.route.is_empty() => format!("route {} of {}", series.route, series.name),
        SeriesKind::Host => format!("host {}", series.name),
        SeriesKind::Service => format!("service {}", series.name),
        SeriesKind::Container => format!("container {}", series.name),
    }
}

fn omissions(report: &UsageReport, timeline: Option<&Timeline>, clock: &LocalClock) -> BTreeSet<String> {
    let mut omissions = BTreeSet::new();
    for gap in &report.gaps {
        let (host, from, until) = (&gap.host, clock.dated(gap.from), clock.dated(gap.until));
        omissions.insert(format!(
            "the usage of host {host} from {from} to {until}: {}",
            gap.cause
        ));
    }
    for host in &report.missing_hosts {
        omissions.insert(format!(
            "the usage of host {host}: it does not respond, or its release records none"
        ));
    }

    if timeline.is_none_or(|timeline| timeline.is_truncated || !timeline.gaps.is_empty()) {
        omissions.insert("some deploys and problems, since the timeline is incomplete".to_owned());
    }
    omissions
}
