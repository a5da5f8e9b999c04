//! Explains whether clients reach a service at its HTTPS routes.

use berth_wire::https::HttpsReport;
use berth_wire::stacks::StackService;
use tokio::time::timeout;

use super::engine::ENGINE_TIMEOUT;
use crate::args::GlobalFlags;
use crate::commands::docker::containers::engine_client;
use crate::commands::https;
use crate::plumbing::terminal::report_line;

/// The statuses of requests that the proxy could not read. They may have been for any route.
const UNREADABLE_STATUSES: [u16; 3] = [400, 414, 431];

/// The report with only the routes of `services`; `None` if they have none, or no cluster responds in time.
pub(super) async fn fetch_report(global: &GlobalFlags, services: &[&StackService]) -> Option<HttpsReport> {
    if services.is_empty() {
        return None;
    }
    let client = engine_client(global).ok()?;
    let mut report = timeout(ENGINE_TIMEOUT, https::fetch_with_reasons(&client))
        .await
        .ok()?
        .ok()?;
    let HttpsReport { routes, reasons, .. } = &mut report;
    routes.retain(|route| services.iter().any(|service| service.name == route.service));
    reasons.retain(|reason| match &reason.route {
        Some(name) => routes.iter().any(|route| route.route == *name),
        None => UNREADABLE_STATUSES.contains(&reason.status),
    });
    (!report.routes.is_empty()).then_some(report)
}

/// `is_judged` leaves the routes' problems to the list of problems.
pub(super) fn format_report(report: &HttpsReport, is_judged: bool) -> String {
    let routes = report.routes.iter().map(|route| report_line(https::describe(route)));
    let problems = if is_judged { Vec::new() } else { https::problems(report) };
    let lines = routes.chain(problems.into_iter().map(report_line));
    lines.chain([https::format_errors(report)]).collect()
}
