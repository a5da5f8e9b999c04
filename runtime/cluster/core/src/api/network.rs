//! Routes under `/berth/network`: the mode, `berth network check` and `berth why --from`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::Query;
use berth_cluster_model::services::Port;
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::maps::CollectMap as _;
use berth_wire::network::{Cidr, Mode, NetworkReport, NetworkSetting, port_key};
use serde::Deserialize;
use tokio::task::JoinSet;

use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse};
use crate::agent::ports::is_taken;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::network::path::{PathEnd, explain_path};
use crate::network::report::{LocalReport, LocalReports, build_report, build_report_of};
use crate::state::WRITE_TIMEOUT;
use crate::transport::engine_api::RESPONSE_TIMEOUT;

/// How long a change of mode waits for the other hosts. The report then names those that are not done.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a host may take to finish building its tunnel and ping its peers. It is then reported as not checked.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deploy waits for a host to try its new ports. It then continues without a warning.
const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The rest of a large range of new ports is not tried.
const MAX_CHECKED_PORTS: usize = 100;

#[derive(Debug, Deserialize)]
pub(super) struct ReportQuery {
    #[serde(default)]
    probe: BoolQueryParam,
    /// The ID of the only host to ask and describe.
    host: Option<String>,
    /// Between hosts: the store index of a change of mode to wait for.
    index: Option<u64>,
    /// Between hosts: the ports that a deploy is about to publish, separated by commas.
    ports: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PathQuery {
    to: String,
    from: String,
}

/// Unlike in [`NetworkSetting`], the mode is required, so that a misspelled field does not switch the network off.
#[derive(Debug, Deserialize)]
struct SettingRequest {
    mode: Mode,
    range: Option<Cidr>,
}

pub(super) async fn report(InCluster(joined): InCluster, Query(query): Query<ReportQuery>) -> ApiResult {
    let Some(only) = query.host.as_deref().map(HostId::new) else {
        return json_response(&collect_report(&joined, query.probe.0, |_| true).await?);
    };

    let responses = collect_responses(&joined, query.probe.0, |host| *host == only).await?;
    json_response(&build_report_of(&joined.store.snapshot(), &responses, |host| {
        *host == only
    }))
}

/// Serves another host's request for this host's part of the report. With `ports`, it says only which of them are
/// taken. With `index`, it only waits until this host has applied that change of mode.
pub(super) async fn local_report(InCluster(joined): InCluster, Query(query): Query<ReportQuery>) -> ApiResult {
    if let Some(ports) = &query.ports {
        let ports = ports.split(',').take(MAX_CHECKED_PORTS);
        let taken = ports.filter(|port| !joined.network.has_ingress_port(port) && is_taken(port));
        let mut report = LocalReport::default();
        report.status.taken_ports.extend(taken.map(str::to_owned));
        return json_response(&report);
    }

    if let Some(index) = query.index {
        joined
            .store
            .wait_for_cached_state(WRITE_TIMEOUT, |view| (view.index >= index).then_some(()))
            .await;
        joined.network.wait_until_connected().await;
        return json_response(&LocalReport::default());
    }

    json_response(&joined.network.local_report(query.probe.0).await?)
}

/// Names the hosts on which another program holds an ingress port that the service `id` is about to get.
pub(super) async fn taken_port_warnings(joined: &JoinedHost, id: &ServiceId, wanted: &[Port]) -> Vec<String> {
    let view = joined.store.snapshot();
    let service = view.services.all.get(id);
    let new: Vec<String> = wanted
        .iter()
        .filter(|port| port.published != 0 && service.is_none_or(|old| !old.current.settings.ingress.contains(port)))
        .take(MAX_CHECKED_PORTS)
        .map(|port| port_key(port.published, port.protocol))
        .collect();

    let query = format!("ports={}", new.join(","));
    let mut warnings = Vec::new();
    for (host, report) in query_hosts(joined, &query, PORT_CHECK_TIMEOUT, |_| !new.is_empty()).await {
        let host = view.host_name(&host);
        let taken = report.unwrap_or_default().status.taken_ports;
        for port in taken {
            warnings.push(format!(
                "another program holds port {port} on {host}, and gets its traffic until it frees it"
            ));
        }
    }
    warnings
}

/// Changes the network's mode or range, waits for the hosts to follow, and responds with a fresh report.
pub(super) async fn change_setting(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let SettingRequest { mode, range } = parse(&body)?;
    joined.store.wait_for_initial_sync().await;

    // The range must not overlap a subnet that any host uses.
    let mut routes = BTreeSet::new();
    if mode != Mode::Off || range.is_some() {
        let reports = query_hosts(&joined, "", RESPONSE_TIMEOUT, |_| true).await;
        routes.extend(reports.into_values().flatten().flat_map(LocalReport::into_used_subnets));
    }
    joined
        .network
        .change_setting(&NetworkSetting { mode, range }, &routes)
        .await?;

    let index = joined
        .store
        .snapshot()
        .network
        .setting
        .as_ref()
        .map_or(0, |setting| setting.index);
    query_hosts(&joined, &format!("index={index}"), SWITCH_TIMEOUT, |_| true).await;
    json_response(&collect_report(&joined, true, |_| true).await?)
}

pub(super) async fn path(InCluster(joined): InCluster, Query(query): Query<PathQuery>) -> ApiResult {
    let to = inspect_end(&joined, &query.to).await?;
    let from = inspect_end(&joined, &query.from).await?;

    // Traffic within one host uses no tunnel, so no host needs to probe for it.
    let is_involved = |host: &HostId| from.host != to.host && (*host == from.host || *host == to.host);
    let report = collect_report(&joined, true, is_involved).await?;
    json_response(&explain_path(&joined.store.snapshot(), &report, &from, &to))
}

/// Reads the state and networks of a container at one end of a path. Both stay empty if its host is lost.
async fn inspect_end(joined: &JoinedHost, reference: &str) -> Result<PathEnd, ClusterError> {
    let (host, id) = joined.router.find_container(reference).await?;
    let mut end = PathEnd::new(reference.to_owned(), host.clone());
    if joined.store.snapshot().is_host_lost(&host) {
        return Ok(end);
    }

    let engine = joined.engines.for_host(&host);
    let missing = || ClusterError::not_found(format!("No such container: {reference}"));
    let mut inspected = engine.container(id.as_str()).await?.ok_or_else(missing)?;
    end.state.clone_from(&inspected.state.status);
    if let Some(owner) = inspected.host_config.network_mode.strip_prefix("container:") {
        inspected = engine.container(owner).await?.unwrap_or_default();
    }

    end.networks = inspected.network_settings.networks;
    for name in end.networks.keys() {
        let network = engine.network(name).await?.unwrap_or_default();
        if network.internal {
            end.internal.insert(name.clone());
        }
        let icc = network.options.get("com.docker.network.bridge.enable_icc");
        if matches!(icc.map(String::as_str), Some("false" | "0")) {
            end.without_icc.insert(name.clone());
        }
    }
    Ok(end)
}

/// Builds the network report from the cluster state and the selected hosts' own reports. With `probe`, those hosts
/// ping their peers first.
async fn collect_report(
    joined: &JoinedHost,
    probe: bool,
    is_selected: impl Fn(&HostId) -> bool,
) -> Result<NetworkReport, ClusterError> {
    let responses = collect_responses(joined, probe, is_selected).await?;
    Ok(build_report(&joined.store.snapshot(), &responses))
}

/// Asks no host while the network is off.
async fn collect_responses(
    joined: &JoinedHost,
    probe: bool,
    is_selected: impl Fn(&HostId) -> bool,
) -> Result<LocalReports, ClusterError> {
    joined.store.wait_for_initial_sync().await;
    joined.store.require_synced()?;
    if joined.store.snapshot().network.mode() == Mode::Off {
        return Ok(LocalReports::new());
    }

    let limit = if probe { PROBE_TIMEOUT } else { RESPONSE_TIMEOUT };
    Ok(query_hosts(joined, &format!("probe={probe}"), limit, is_selected).await)
}

/// Requests the reports of the selected live hosts concurrently.
async fn query_hosts(
    joined: &JoinedHost,
    query: &str,
    limit: Duration,
    is_selected: impl Fn(&HostId) -> bool,
) -> LocalReports {
    let view = joined.store.snapshot();
    let mut requests = JoinSet::new();
    for host in view.hosts.keys() {
        if !is_selected(host) || view.is_host_lost(host) {
            continue;
        }

        let engines = Arc::clone(&joined.engines);
        let id = host.clone();
        let target = format!("/berth/network/local?{query}");
        requests.spawn(async move {
            let report = engines.get(&id, &target, limit).await.and_then(|response| {
                let report = response.error_for_status()?.json::<LocalReport>();
                report.map_err(|error| ClusterError::internal("reading a network report", &error))
            });
            (id, report)
        });
    }
    requests.join_all().await.into_iter().collect_map()
}
