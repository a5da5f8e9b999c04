//! `berth https`, and what `compose` and `why` report about routes.

mod reasons;

use berth_sdk::EngineClient;
use berth_wire::https::{HttpsReport, HttpsSettingRequest, RouteReport};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};

use crate::args::{GlobalFlags, HttpsAction, Output};
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::plumbing::exit::{FAILED, Failure, Outcome, new_route_failure};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{eprint_message, print, print_line, report_line};
pub(crate) use reasons::format_errors;

pub(crate) const PATH: &str = "/berth/https";

/// Runs `berth https`.
pub(crate) async fn run(global: &GlobalFlags, action: Option<HttpsAction>) -> Outcome {
    match action {
        None => list(global).await,
        Some(HttpsAction::Retry) => retry(global).await,
    }
}

/// Brings the next orders forward, and prints the problems that remain, which have the times of those that must wait.
async fn retry(global: &GlobalFlags) -> Outcome {
    let client = engine_client(global)?;
    let mut report = fetch(&client).await?;
    if report.routes.iter().all(|route| route.problem.is_none()) {
        eprint_message(message!("no order has failed, so there is nothing to retry"));
    } else {
        // Each write of the setting ends the backoffs, and this one changes nothing else.
        documents::submit(&client, PATH, &HttpsSettingRequest::default()).await?;
        report = fetch(&client).await?;
        eprint_message(message!(
            "any order that has failed is repeated as soon as the CA's limits allow. See the result: {}",
            berth_wire::remedy::list_routes()
        ));
    }

    match global.output {
        Output::Json => print_line(&serde_json::to_string(&report)?)?,
        Output::Text => print(&String::from_iter(problems(&report).into_iter().map(report_line)))?,
    }
    Ok(0)
}

/// Exits with 1 if a route is not served, or there is a problem.
async fn list(global: &GlobalFlags) -> Outcome {
    let report = fetch_with_reasons(&engine_client(global)?).await?;
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&report)?)?,
        Output::Text if report.routes.is_empty() => eprint_message(message!(
            "no service has a route. Add the label berth.https in its Compose file, or: {}",
            Remedy::new("docker service update --label-add berth.https=NAME SERVICE")
        )),
        Output::Text => print(&format_report(&report))?,
    }
    Ok(if report.is_healthy() { 0 } else { FAILED })
}

pub(crate) async fn fetch(client: &EngineClient) -> Result<HttpsReport, Failure> {
    documents::get(client, PATH).await.map_err(new_route_failure)
}

/// Each problem once, those of the routes first. Routes with one name or service have the same.
pub(crate) fn problems(report: &HttpsReport) -> Vec<Message> {
    let of_routes = report.routes.iter().filter_map(|route| route.problem.as_ref());
    let mut problems = Vec::new();
    for text in of_routes.chain(&report.problems) {
        let problem = report.remedies.message(text);
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// A line with the route's URL and state, not yet escaped.
pub(crate) fn describe(route: &RouteReport) -> String {
    let state = match &route.redirects_to {
        Some(name) if route.is_served => format!("redirects to https://{name}"),
        None if route.is_served => format!("leads to service {}", route.service),
        Some(_) | None if route.is_pending && route.not_after.is_some() => "is being loaded by the hosts".to_owned(),
        Some(_) | None if route.is_pending => "waits for its certificate".to_owned(),
        Some(_) | None => "is not served".to_owned(),
    };
    format!("https://{} {state}", route.route)
}

/// Like [`fetch`], with the reasons of the proxies' errors, for which the daemon asks every host.
pub(crate) async fn fetch_with_reasons(client: &EngineClient) -> Result<HttpsReport, Failure> {
    let path = format!("{PATH}?reasons=true");
    documents::get(client, &path).await.map_err(new_route_failure)
}

fn format_report(report: &HttpsReport) -> String {
    let header = ["ROUTE", "SERVICE", "TASKS", "HOSTS", "CERTIFICATE"];
    let mut text = format_table(&header, report.routes.iter().map(route_row));
    text.extend(problems(report).into_iter().map(report_line));
    text + &format_errors(report)
}

fn route_row(route: &RouteReport) -> Vec<String> {
    let (name, tasks) = match &route.redirects_to {
        Some(target) => (format!("{} -> {target}", route.route), "-".to_owned()),
        None => (
            route.route.clone(),
            format!("{}/{}", route.ready_tasks, route.wanted_tasks),
        ),
    };
    vec![
        name,
        route.service.clone(),
        tasks,
        format!("{}/{}", route.serving_hosts, route.hosts),
        route.certificate.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn report_has_each_route_and_each_problem_once() {
        let problem = "b.example has no valid certificate. See why: `berth https`";
        let report = json!({"problems": ["host c: one\nline"], "remedies": [{"command": "berth https"}], "routes": [
            {"route": "a.example", "service": "web", "ready_tasks": 2, "wanted_tasks": 3, "serving_hosts": 1,
                "hosts": 2, "certificate": "valid until 2027-03-30", "is_served": true},
            {"route": "b.example", "service": "blog", "certificate": "none: \u{1b}[2J", "problem": problem},
            {"route": "b.example/api", "service": "api", "certificate": "none", "problem": problem},
            {"route": "c.example", "service": "web", "redirects_to": "a.example", "certificate": "pending",
                "is_pending": true},
        ]});
        let report: HttpsReport = serde_json::from_value(report).expect("a report");
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(
            format_report(&report).lines().map(squeeze).collect::<Vec<_>>(),
            [
                "ROUTE SERVICE TASKS HOSTS CERTIFICATE",
                "a.example web 2/3 1/2 valid until 2027-03-30",
                "b.example blog 0/0 0/0 none: \\u{1b}[2J",
                "b.example/api api 0/0 0/0 none",
                "c.example -> a.example web - 0/0 pending",
                "b.example has no valid certificate.",
                "See why:",
                "berth https",
                "host c: one\\nline",
            ]
        );
        assert_eq!(
            Vec::from_iter(report.routes.iter().map(describe)),
            [
                "https://a.example leads to service web",
                "https://b.example is not served",
                "https://b.example/api is not served",
                "https://c.example waits for its certificate",
            ]
        );
    }
}
