//! Collects why the hosts' proxies have made responses themselves. The counts never enter the store, so that visitors
//! cause no writes to it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_futures::boxed;
use berth_https::ReasonCount;
use berth_wire::https::{HttpsReport, ReasonReport};
use berth_wire::ids::HostId;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{ApiResult, InCluster, json_response};
use crate::cluster::JoinedHost;

/// The route of one host's reasons.
const LOCAL_PATH: &str = "/berth/https/local";
/// A host that has not responded by then is named as missing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Beyond this, a report leaves out the oldest reasons of the lowest class of status.
const MAX_REASONS: usize = 2_000;

#[derive(Debug, Deserialize)]
pub(super) struct ReportQuery {
    /// Whether to ask the hosts for their reasons.
    #[serde(default)]
    pub(super) reasons: bool,
}

pub(super) async fn own_reasons(InCluster(joined): InCluster) -> ApiResult {
    json_response(&of_own_proxy(&joined))
}

/// Adds the reasons of all running hosts that have a proxy: the gravest first, and of those the latest.
pub(super) async fn add_reasons(joined: &Arc<JoinedHost>, state: &State, report: &mut HttpsReport) {
    let mut requests = JoinSet::new();
    let hosts = state.https.hosts.keys();
    for host in hosts.filter(|host| **host != joined.identity.id && state.is_host_ready(host)) {
        let (joined, host, name) = (Arc::clone(joined), host.clone(), state.host_name(host).to_owned());
        requests.spawn(boxed(async move { ask_host(&joined, &host).await.ok_or(name) }));
    }

    report.reasons = of_own_proxy(joined);
    while let Some(outcome) = requests.join_next().await {
        match outcome {
            Ok(Ok(reasons)) => report.reasons.extend(reasons),
            Ok(Err(name)) => report.missing_hosts.push(name),
            Err(error) => tracing::warn!(%error, "cannot ask a host for its proxy's reasons"),
        }
    }

    report.missing_hosts.sort();
    let reasons = &mut report.reasons;
    reasons.sort_by_key(|reason| Reverse((reason.status / 100, reason.last)));
    reasons.truncate(MAX_REASONS);
}

/// `None` if the host does not respond in time.
async fn ask_host(joined: &JoinedHost, host: &HostId) -> Option<Vec<ReasonReport>> {
    let request = joined.engines.get(host, LOCAL_PATH, REQUEST_TIMEOUT);
    let response = timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()?;
    response.error_for_status().ok()?.json().ok()
}

fn of_own_proxy(joined: &JoinedHost) -> Vec<ReasonReport> {
    let (host, counts) = (
        joined.identity.name(),
        joined.https.watch_counters().borrow().reasons.clone(),
    );
    let describe = |count: ReasonCount| ReasonReport {
        host: host.clone(),
        route: count.route,
        task: count.task,
        status: count.status,
        reason: count.reason,
        count: count.count,
        first: count.first,
        last: count.last,
    };
    counts.into_iter().map(describe).collect()
}
