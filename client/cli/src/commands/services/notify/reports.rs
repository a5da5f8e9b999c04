//! Polls the reports of the store's host, since a problem can begin without any event.

use std::time::Duration;

use berth_sdk::{EtcdClient, Method};
use berth_wire::backups::report::BackupReport;
use berth_wire::cluster::{Availability, HostRow};
use berth_wire::https::HttpsReport;
use berth_wire::problems::{PROBLEMS_PATH, ProblemList};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::planned::Plans;
use crate::args::GlobalFlags;
use crate::commands::services::why::services::Catalog;
use crate::plumbing::terminal::print_warning;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A poll without a response in this time is skipped.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Other events wait for the plans, so after this time a lost task is reported without asking why it has ended.
const PLANS_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one poll. A report is `None` if the host lacks it, or has not sent it this time.
#[derive(Debug)]
pub(super) struct Reports {
    pub(super) problems: Option<ProblemList>,
    pub(super) backups: Option<BackupReport>,
    pub(super) routes: Option<HttpsReport>,
}

/// The response of `/berth/hosts` on the store's port.
#[derive(Debug, Deserialize)]
struct HostList {
    hosts: Vec<ListedHost>,
}

#[derive(Debug, Deserialize)]
struct ListedHost {
    row: HostRow,
}

/// Why there is no report.
#[derive(Debug, PartialEq, Eq)]
enum Absence {
    Denied,
    Failed,
}

/// Sends the result of each poll until the channel closes.
pub(super) async fn watch(store: EtcdClient, sender: mpsc::Sender<Reports>) {
    let store = store.with_limit(POLL_TIMEOUT);
    let mut has_warned = false;
    while !sender.is_closed() {
        let (problems, backups, routes) = tokio::join!(
            get(&store, PROBLEMS_PATH),
            get(&store, "/berth/hosts/backups"),
            get(&store, "/berth/hosts/https")
        );

        let is_denied = matches!(
            (&problems, &backups),
            (Err(Absence::Denied), _) | (_, Err(Absence::Denied))
        );
        if is_denied && !has_warned {
            print_warning("problems, routes and backups are not watched: that needs sudo, the role root, or a grant");
            has_warned = true;
        }

        let reports = Reports {
            problems: problems.ok(),
            backups: backups.ok(),
            routes: routes.ok(),
        };
        drop(sender.send(reports).await);
        sleep(POLL_INTERVAL).await;
    }
}

/// Empty if neither the store nor an engine shows them to this caller.
pub(super) async fn fetch_plans(global: &GlobalFlags, store: &EtcdClient) -> Plans {
    let store = store.clone().with_limit(PLANS_TIMEOUT);
    let (services, list, problems) = tokio::join!(
        get(&store, "/berth/hosts/stacks"),
        get::<HostList>(&store, "/berth/hosts"),
        get::<ProblemList>(&store, PROBLEMS_PATH)
    );
    let services = match services {
        Ok(services) => services,
        // With authentication, a user who is not root may still reach this machine's engine.
        Err(_) => Catalog::fetch(global).await.into_services(),
    };

    let rows = list.into_iter().flat_map(|list| list.hosts).map(|host| host.row);
    let drained = rows.filter(|row| row.settings.availability == Availability::Drain);
    Plans {
        services,
        drained_hosts: drained.map(|row| row.host.id).collect(),
        has_problem_list: problems.is_ok(),
    }
}

async fn get<T: DeserializeOwned>(store: &EtcdClient, path: &str) -> Result<T, Absence> {
    let response = store.raw(Method::GET, path, None).await.map_err(|_| Absence::Failed)?;
    match response.status.as_u16() {
        200 => serde_json::from_slice(&response.body).map_err(|_| Absence::Failed),
        401 | 403 => Err(Absence::Denied),
        _ => Err(Absence::Failed),
    }
}
