//! Networks: create, list, inspect, connect, disconnect, remove, prune.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{
    ConnectedContainer, Network, NetworkFailure, NetworkWithContainers, PSEUDO_NETWORKS, clock, find_pseudo_network,
};
use berth_wire::docker::{
    IpamConfig, NetworkConnect, NetworkContainer, NetworkCreate, NetworkCreated, NetworkDisconnect, NetworkIpam,
    NetworkResource, PruneNetworksResponse,
};
use berth_wire::maps::CollectMap as _;
use berth_wire::task_commands::{AGENT_PARAMETER, ContainerCommand};
use http::{Request, StatusCode};

use super::hosts::admit;
use super::params::Params;
use super::{Api, ApiResult, body, empty_response, json};
use crate::error::Failure;
use crate::filters::{FilterError, Filters, name_matches};

const LIST_FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];
const PRUNE_FILTERS: [&str; 3] = ["label", "label!", "until"];

/// Routes requests under `/networks`.
pub(crate) async fn route(
    api: &Arc<Api>,
    method: &str,
    rest: &[&str],
    params: &Params,
    request: Request<Body>,
) -> ApiResult {
    match (method, rest) {
        ("GET", []) => list(api, params).await,
        ("POST", ["create"]) => create(api, params, request).await,
        ("POST", ["prune"]) => prune(api, params).await,
        // `docker inspect X` tries every object type, so a miss must be a 404.
        ("GET", [name]) => inspect(api, name).await,
        ("POST", [name, "connect"]) => connect(api, name, request).await,
        ("POST", [name, "disconnect"]) => disconnect(api, name, params, request).await,
        ("DELETE", [name]) => remove(api, name).await,
        _ => Err(Failure::NoSuchPage),
    }
}

async fn create(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let id = super::create::assigned_id(params)?;
    let request: NetworkCreate = body::read_json(request).await?;
    // A network that moves between hosts has an ID, and must not fail for an option that it already has.
    let warning = if id.is_none() {
        check_ignored_options(&request)?
    } else {
        String::new()
    };
    let created = NetworkCreated {
        id: api.engine.networks().create_with_id(id, request).await?,
        warning,
    };
    json(StatusCode::CREATED, &created)
}

/// Refuses Docker's options that would change addresses or limit access, and returns a warning about other unread ones.
fn check_ignored_options(request: &NetworkCreate) -> Result<String, Failure> {
    let source_addresses = ["com.docker.network.host_ipv4", "com.docker.network.host_ipv6"];
    if let Some(option) = source_addresses
        .into_iter()
        .find(|name| request.options.contains_key(*name))
    {
        return Err(Failure::Unsupported(option));
    }

    // Its author relies on an isolation that only the field `Internal` gives.
    let internal = request.options.get("com.docker.network.internal");
    if !request.internal && internal.is_some_and(|value| !matches!(value.as_str(), "false" | "0")) {
        return Err(Failure::Unsupported(
            "the option com.docker.network.internal without --internal",
        ));
    }

    let is_ignored = |name: &&str| match name.strip_prefix("com.docker.network.") {
        Some(rest) => rest != "driver.mtu" && !rest.starts_with("bridge."),
        None => *name == "dsr" || (*name == "encrypted" && request.driver != "overlay"),
    };
    let ignored: Vec<&str> = request.options.keys().map(String::as_str).filter(is_ignored).collect();
    if ignored.is_empty() {
        return Ok(String::new());
    }

    let warning = format!(
        "network {:?}: these options have no effect: {}",
        request.name,
        ignored.join(", ")
    );
    tracing::warn!("{warning}");
    Ok(warning)
}

async fn list(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &LIST_FILTERS)?;
    validate_filter_values(&filters)?;
    let mut networks = api.engine.networks().list().await?;
    let pseudo = PSEUDO_NETWORKS.map(|(name, id)| (pseudo_network_resource(name, id), false));
    let real = networks.iter_mut().map(|view| {
        // A list shows no containers, so they are taken out of the view.
        let used = !std::mem::take(&mut view.rows).is_empty();
        (network_resource(view), used)
    });
    let mut rows: Vec<(NetworkResource, bool)> = real.chain(pseudo).collect();
    rows.retain(|(row, used)| matches_filters(&filters, row, *used));
    rows.sort_by(|(left, _), (right, _)| left.name.cmp(&right.name));
    let rows: Vec<NetworkResource> = rows.into_iter().map(|(row, _)| row).collect();
    json(StatusCode::OK, &rows)
}

fn validate_filter_values(filters: &Filters) -> Result<(), Failure> {
    let mut kinds = filters.values("type").into_iter().flatten();
    if let Some(kind) = kinds.find(|kind| !["custom", "builtin"].contains(&kind.as_str())) {
        return Err(FilterError::NetworkType(kind.clone()).into());
    }
    filters.check_flag("dangling").map_err(|_| FilterError::Dangling.into())
}

fn matches_filters(filters: &Filters, row: &NetworkResource, used: bool) -> bool {
    let builtin = ["bridge", "host", "none"].contains(&row.name.as_str());
    filters.any("name", |pattern| name_matches(pattern, &row.name))
        && filters.any("id", |part| row.id.starts_with(part.as_str()))
        && filters.any("driver", |driver| *driver == row.driver)
        && filters.any("scope", |scope| *scope == row.scope)
        && filters.any("type", |kind| (kind == "builtin") == builtin)
        && filters.any("dangling", |value| {
            matches!(value.as_str(), "true" | "1") == (!used && !builtin)
        })
        && filters.matches_labels(&row.labels)
}

async fn inspect(api: &Arc<Api>, name: &str) -> ApiResult {
    if let Some((name, id)) = find_pseudo_network(name) {
        return json(StatusCode::OK, &pseudo_network_resource(name, id));
    }
    let view = api.engine.networks().find(name).await?;
    json(StatusCode::OK, &network_resource(&view))
}

async fn remove(api: &Arc<Api>, name: &str) -> ApiResult {
    api.engine.networks().remove(name).await?;
    Ok(empty_response(StatusCode::NO_CONTENT))
}

async fn connect(api: &Arc<Api>, name: &str, request: Request<Body>) -> ApiResult {
    let request: NetworkConnect = body::read_json(request).await?;
    admit(api, &request.container, ContainerCommand::Connect).await?;
    let settings = request.endpoint_config.unwrap_or_default();
    let networks = api.engine.networks();
    networks.connect(name, &request.container, settings).await?;
    Ok(empty_response(StatusCode::OK))
}

async fn disconnect(api: &Arc<Api>, name: &str, params: &Params, request: Request<Body>) -> ApiResult {
    let request: NetworkDisconnect = body::read_json(request).await?;
    if !params.flag(AGENT_PARAMETER) {
        admit(api, &request.container, ContainerCommand::Disconnect).await?;
    }
    api.engine
        .networks()
        .disconnect(name, &request.container, request.force)
        .await?;
    Ok(empty_response(StatusCode::OK))
}

async fn prune(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &PRUNE_FILTERS)?;
    let until = super::prune::parse_until_filter(&filters)?;
    let should_prune = |network: &Network| {
        filters.matches_labels(&network.labels)
            && filters.matches_negated_labels(&network.labels)
            && until.is_none_or(|until| network.created < until)
    };
    let deleted = api.engine.networks().prune(should_prune).await?;
    json(
        StatusCode::OK,
        &PruneNetworksResponse {
            networks_deleted: Some(deleted).filter(|deleted| !deleted.is_empty()),
        },
    )
}

/// `docker rm --link /web/db`: removes the link but not the container.
pub(crate) async fn unlink(api: &Arc<Api>, parent: &str, alias: &str, params: &Params) -> ApiResult {
    if !params.flag("link") {
        return Err(Failure::NoSuchPage);
    }
    api.engine.networks().remove_link(parent, alias).await?;
    Ok(empty_response(StatusCode::NO_CONTENT))
}

/// A network's subnets: the IPv4 subnet, its further blocks, and then the IPv6 subnet.
fn ipam_configs(network: &Network) -> Vec<IpamConfig> {
    let subnet = IpamConfig {
        subnet: format!("{}/{}", network.subnet.0, network.subnet.1),
        ip_range: network
            .range
            .map(|(address, length)| format!("{address}/{length}"))
            .unwrap_or_default(),
        gateway: network.gateway.to_string(),
        auxiliary_addresses: network
            .kept
            .iter()
            .map(|(name, address)| (name.clone(), address.to_string()))
            .collect_map(),
    };

    let subnet6 = network.ipv6.as_ref().map(|ipv6| IpamConfig {
        subnet: format!("{}/{}", ipv6.subnet.0, ipv6.subnet.1),
        gateway: ipv6.gateway.to_string(),
        ip_range: ipv6
            .range
            .map(|(address, length)| format!("{address}/{length}"))
            .unwrap_or_default(),
        auxiliary_addresses: ipv6
            .kept
            .iter()
            .map(|(name, address)| (name.clone(), address.to_string()))
            .collect_map(),
    });

    let blocks = network.blocks.iter().map(|block| IpamConfig {
        subnet: block.to_string(),
        gateway: block.nth(1).to_string(),
        ..IpamConfig::default()
    });
    std::iter::once(subnet).chain(blocks).chain(subnet6).collect()
}

fn network_resource(view: &NetworkWithContainers) -> NetworkResource {
    let network = &view.network;
    NetworkResource {
        name: network.name.clone(),
        id: network.id.clone(),
        created: clock::render(network.created),
        scope: if network.is_overlay() { "swarm" } else { "local" }.to_owned(),
        driver: network.driver().to_owned(),
        enable_ipv6: network.ipv6.is_some(),
        ipam: NetworkIpam {
            driver: "default".to_owned(),
            options: (!network.is_default_bridge()).then(BTreeMap::new),
            config: ipam_configs(network),
        },
        internal: network.internal,
        attachable: network.attachable,
        containers: view.rows.iter().map(network_container_entry).collect_map(),
        options: network.options.clone(),
        labels: network.labels.clone(),
        ..NetworkResource::default()
    }
}

fn network_container_entry(row: &ConnectedContainer) -> (String, NetworkContainer) {
    let address = &row.address;
    let ipv6 = address.endpoint.as_ref().and_then(|endpoint| endpoint.ipv6.as_ref());
    let document = NetworkContainer {
        name: row.name.clone(),
        endpoint_id: address.endpoint_id.clone(),
        mac_address: address.mac.clone(),
        ipv4_address: format!("{}/{}", address.address, address.prefix_len),
        ipv6_address: ipv6
            .map(|ipv6| format!("{}/{}", ipv6.address, ipv6.prefix_len))
            .unwrap_or_default(),
    };
    (row.container.clone(), document)
}

fn pseudo_network_resource(name: &str, id: &str) -> NetworkResource {
    NetworkResource {
        name: name.to_owned(),
        id: id.to_owned(),
        created: clock::render(0),
        scope: "local".to_owned(),
        driver: if name == "none" { "null" } else { name }.to_owned(),
        ipam: NetworkIpam {
            driver: "default".to_owned(),
            options: None,
            config: Vec::new(),
        },
        options: BTreeMap::new(),
        ..NetworkResource::default()
    }
}

/// Maps a network error to its HTTP status.
pub(super) fn network_error_status(failure: &NetworkFailure) -> StatusCode {
    match failure {
        NetworkFailure::Cluster(rejection) => {
            StatusCode::from_u16(rejection.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
        }
        NetworkFailure::NotFound(_) | NetworkFailure::NoEndpoint(_) | NetworkFailure::NoDriver(_) => {
            StatusCode::NOT_FOUND
        }
        NetworkFailure::NameTaken(_) | NetworkFailure::Busy => StatusCode::CONFLICT,
        NetworkFailure::Overlap
        | NetworkFailure::InUse { .. }
        | NetworkFailure::Predefined(_)
        | NetworkFailure::PredefinedName(_)
        | NetworkFailure::AlreadyConnected { .. }
        | NetworkFailure::HostNetwork
        | NetworkFailure::Shared
        | NetworkFailure::AddressTaken => StatusCode::FORBIDDEN,
        NetworkFailure::Ambiguous { .. }
        | NetworkFailure::Invalid { .. }
        | NetworkFailure::Subnet(_)
        | NetworkFailure::Refused(_)
        | NetworkFailure::NotInSubnet(_)
        | NetworkFailure::NoSuchLinkTarget { .. } => StatusCode::BAD_REQUEST,
        NetworkFailure::NoSubnetLeft
        | NetworkFailure::TooMany
        | NetworkFailure::NotConnected { .. }
        | NetworkFailure::Exhausted { .. } => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
