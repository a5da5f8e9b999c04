//! Ends a deploy with the URL of each route, or with the reason why it is not served.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_compose::Project;
use berth_compose::stack::StackStatus;
use berth_sdk::EngineClient;
use berth_wire::https::{HTTPS_LABEL, HttpsReport};
use berth_wire::message;
use berth_wire::message::{Remedy, printable};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::https;
use crate::plumbing::exit::{Failure, error_message};
use crate::plumbing::terminal::{as_single_line, eprint_line, print_diagnostic, print_warning};

/// A first certificate takes a few seconds. After this time, the command ends with a warning.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// An app without a health check may still be starting. After this time, its closed port gets a warning.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time without a response, the routes are not shown.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The names in the cluster of the services that have routes in the files.
pub(in crate::commands::compose) fn services_of_files(project: &Project) -> BTreeSet<String> {
    let routed = project.services.values().filter(|service| service.has_routes());
    routed
        .map(|service| project.stack_service_name(&service.name))
        .collect()
}

/// Likewise for what is deployed.
pub(super) fn services_of_stack(stack: &StackStatus) -> BTreeSet<String> {
    let routed = stack
        .services()
        .filter(|service| !service.label(HTTPS_LABEL).is_empty());
    routed.map(|service| service.name.clone()).collect()
}

/// Prints the routes of these services. The deploy has succeeded, and DNS often moves later, so this only warns.
pub(in crate::commands::compose) async fn print(client: &EngineClient, services: &BTreeSet<String>) {
    if services.is_empty() {
        return;
    }
    let report = match wait_for_certificates(client, services).await {
        Ok(report) => report,
        Err(failure) => {
            let cause = failure.error.map(|error| message!(": {}", error_message(&error)));
            return print_diagnostic(message!("warning: cannot say whether the routes are served{}", cause));
        }
    };
    for route in &report.routes {
        let line = printable(&https::describe(route));
        if route.is_served {
            eprint_line(&line);
        } else if route.is_pending {
            print_diagnostic(message!(
                "warning: {line}. Check it later: {}",
                Remedy::new("berth https")
            ));
        } else {
            print_warning(line);
        }
    }
    for problem in https::problems(&report) {
        print_warning(as_single_line(problem));
    }
}

async fn wait_for_certificates(client: &EngineClient, services: &BTreeSet<String>) -> Result<HttpsReport, Failure> {
    let (started, mut is_announced) = (Instant::now(), false);
    loop {
        let mut report = timeout(POLL_TIMEOUT, https::fetch(client)).await??;
        report.routes.retain(|route| services.contains(&route.service));

        let is_pending = report.routes.iter().any(|route| route.is_pending);
        let may_listen_soon = report
            .routes
            .iter()
            .any(|route| route.ready_tasks == 0 && route.wanted_tasks > 0);
        let elapsed = started.elapsed();
        if !(is_pending && elapsed < CERTIFICATE_TIMEOUT || may_listen_soon && elapsed < LISTEN_TIMEOUT) {
            return Ok(report);
        }

        if is_pending && !std::mem::replace(&mut is_announced, true) {
            let has_certificates = report.routes.iter().all(|route| route.not_after.is_some());
            let awaited = if has_certificates {
                "the hosts' proxies"
            } else {
                "certificates"
            };
            eprint_line(&format!(
                "Waiting up to {} s for {awaited}",
                CERTIFICATE_TIMEOUT.as_secs()
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}
