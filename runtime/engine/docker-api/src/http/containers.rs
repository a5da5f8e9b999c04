//! Container list and inspect routes.

use std::sync::Arc;

use berth_engine::{Container, ImageNames, Status, Volumes, clock};
use berth_wire::docker::ContainerSummary;
use http::StatusCode;

use super::params::Params;
use super::{Api, ApiResult, json};
use crate::documents;
use crate::error::Failure;
use crate::filters::{FilterError, Filters, name_matches};

/// Filter keys that the container list supports.
const LIST_FILTERS: [&str; 15] = [
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];

/// Valid values of the `status` filter.
const STATES: [&str; 7] = [
    "created",
    "restarting",
    "running",
    "removing",
    "paused",
    "exited",
    "dead",
];

/// Valid values of the `health` filter.
const HEALTH_STATES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

/// Lists the containers that match the filters, newest first.
pub(crate) async fn list(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &LIST_FILTERS)?;
    validate_filter_values(&filters)?;
    let mut containers = api.engine.containers().list().await?;
    if let Some(projects) = params.projects() {
        containers.retain(|container| projects.owns(berth_wire::network::owner::project_of(&container.config.labels)));
    }
    let limit = params.get_or_empty("limit").parse::<usize>().ok();
    let limit = limit.filter(|limit| *limit > 0);
    let includes_stopped = params.flag("all") || limit.is_some() || has_status_filter(&filters);

    let images = api.engine.images().ids_by_name().await?;
    let range = ListRange::new(&containers, &filters, params)?;
    let volumes = api.engine.volumes();
    let now = clock::now();
    let links = documents::link_names(&containers);

    let mut rows: Vec<ContainerSummary> = Vec::new();
    for (index, container) in containers.iter().enumerate() {
        if limit == Some(rows.len()) {
            break;
        }
        let is_candidate = range.contains(index) && (includes_stopped || container.run.status.counts_as_running());
        if !is_candidate
            || !matches_filters(&filters, container, &images)
            || !matches_volume_filter(&filters, container, volumes)
        {
            continue;
        }

        let mut row = documents::container_summary(container, images.display_name(container), now);
        row.mounts = documents::mount_points(container, volumes);
        if let Some(link_names) = links.get(container.id.as_str()) {
            row.names.extend_from_slice(link_names);
        }
        rows.push(row);
    }

    if params.flag("size") {
        add_sizes(api, &mut rows).await?;
    }
    json(StatusCode::OK, &rows)
}

/// Fills in each container's writable layer size and total root filesystem size.
pub(super) async fn add_sizes(api: &Arc<Api>, rows: &mut [ContainerSummary]) -> Result<(), Failure> {
    let ids = rows.iter().map(|row| row.id.clone()).collect();
    let sizes = api.engine.containers().writable_layer_sizes(ids).await?;
    let images = api.engine.images().sizes().await?;
    for (row, rw_size) in rows.iter_mut().zip(sizes) {
        let image = images.get(&row.image_id).copied().unwrap_or_default();
        row.size_rw = Some(saturating_i64(rw_size)).filter(|size| *size > 0);
        row.size_root_fs = Some(saturating_i64(image.saturating_add(rw_size)));
    }
    Ok(())
}

pub(super) fn saturating_i64(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// Whether there is a `status` filter, in which case stopped containers are listed too.
fn has_status_filter(filters: &Filters) -> bool {
    filters.values("status").is_some()
}

/// Fails for the first value that its filter does not accept.
fn validate_filter_values(filters: &Filters) -> Result<(), FilterError> {
    for value in filters.values("status").into_iter().flatten() {
        if !STATES.contains(&value.as_str()) {
            return Err(FilterError::Value("status".to_owned(), value.clone()));
        }
    }
    for value in filters.values("exited").into_iter().flatten() {
        if value.parse::<i64>().is_err() {
            return Err(FilterError::Code(value.clone()));
        }
    }
    for value in filters.values("health").into_iter().flatten() {
        if !HEALTH_STATES.contains(&value.as_str()) {
            return Err(FilterError::Health(value.clone()));
        }
    }

    // Unlike other boolean filters, `is-task` rejects `1` and `0`.
    let mut tasks = filters.values("is-task").into_iter().flatten();
    if let Some(task) = tasks.find(|task| !["true", "false"].contains(&task.as_str())) {
        return Err(FilterError::Flag("is-task".to_owned(), task.clone()));
    }

    for key in ["publish", "expose"] {
        for value in filters.values(key).into_iter().flatten() {
            parse_port_range(value).map_err(|reason| FilterError::Port {
                key,
                value: value.clone(),
                reason,
            })?;
        }
    }
    Ok(())
}

/// Parses a port filter value: `80`, `80/udp` or `8000-8010/tcp`.
fn parse_port_range(text: &str) -> Result<(std::ops::RangeInclusive<u16>, &str), String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    if ports.is_empty() {
        return Err("Empty string specified for ports.".to_owned());
    }
    let number = |text: &str| {
        text.parse::<u16>().map_err(|error| {
            let reason = if *error.kind() == std::num::IntErrorKind::PosOverflow {
                "value out of range"
            } else {
                "invalid syntax"
            };
            format!("strconv.ParseUint: parsing {text:?}: {reason}")
        })
    };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let span = number(first)?..=number(last)?;
    if span.is_empty() {
        return Err(format!("Invalid range specified for the Port: {ports}"));
    }
    Ok((span, protocol))
}

/// The range of the container list (newest first) that the `since` and `before` filters select. Both bounds
/// are exclusive.
struct ListRange {
    after_index: Option<usize>,
    before_index: Option<usize>,
}

impl ListRange {
    fn new(containers: &[Arc<Container>], filters: &Filters, params: &Params) -> Result<Self, Failure> {
        let position = |key: &str| -> Result<Option<usize>, Failure> {
            let filtered = filters.values(key).and_then(|values| values.iter().next()).cloned();
            let Some(reference) = filtered.or_else(|| params.get(key).map(ToOwned::to_owned)) else {
                return Ok(None);
            };
            let index = containers.iter().position(|container| {
                let has_id = !reference.is_empty() && container.id.starts_with(&reference);
                container.name == reference.trim_start_matches('/') || has_id
            });
            match index {
                Some(index) => Ok(Some(index)),
                None => Err(Failure::NoSuchObject(format!("no such container {reference}"))),
            }
        };
        Ok(Self {
            after_index: position("before")?,
            before_index: position("since")?,
        })
    }

    fn contains(&self, index: usize) -> bool {
        self.after_index.is_none_or(|after| index > after) && self.before_index.is_none_or(|before| index < before)
    }
}

/// Whether a container passes all filters except `volume`, `since` and `before`.
fn matches_filters(filters: &Filters, container: &Container, images: &ImageNames) -> bool {
    filters.matches_labels(&container.config.labels)
        && filters.any("name", |pattern| name_matches(pattern, &container.name))
        && filters.any("id", |prefix| container.id.starts_with(prefix.as_str()))
        && filters.any("status", |status| status == container.state_name())
        && filters.any("exited", |code| {
            container.run.status == Status::Exited && *code == container.run.exit_code.to_string()
        })
        && filters.any("ancestor", |reference| images.matches(reference, container))
        && filters.any("network", |network| is_on_network(container, network))
        && filters.any("expose", |ports| exposes_port(container, ports))
        && filters.any("publish", |ports| publishes_port(container, ports))
        && filters.any("health", |wanted| {
            let health = container.run.health.as_ref().map(|health| health.status.as_str());
            wanted == health.unwrap_or("none")
        })
        && filters.any("is-task", |task| task == "false")
}

/// Whether `network` is the container's network mode, or the name or an ID prefix of a network that it is connected to.
fn is_on_network(container: &Container, network: &str) -> bool {
    let mode = match container.host_config.network_mode.as_str() {
        "" | "default" => "bridge",
        mode => mode,
    };
    if network == mode {
        return true;
    }

    let mut attachments = container.attachments.iter();
    container.spec.network == berth_plan::Network::Bridge
        && attachments.any(|attachment| attachment.name == network || attachment.network.starts_with(network))
}

/// Whether one of the container's own ports is in `ports`, a value for [`parse_port_range`].
fn exposes_port(container: &Container, ports: &str) -> bool {
    let Ok((range, wanted_protocol)) = parse_port_range(ports) else {
        return false;
    };
    container
        .ports()
        .iter()
        .any(|(port, protocol)| protocol == wanted_protocol && range.contains(port))
}

/// Whether the container publishes a host port that is in `ports`, a value for [`parse_port_range`].
fn publishes_port(container: &Container, ports: &str) -> bool {
    let Ok((range, wanted_protocol)) = parse_port_range(ports) else {
        return false;
    };
    container.ports().iter().any(|(port, protocol)| {
        let mut bindings = container.port_mappings(*port, protocol).into_iter();
        protocol == wanted_protocol && bindings.any(|binding| range.contains(&binding.host_port))
    })
}

/// Whether the `volume` filter matches a mount's volume name, host path or destination.
fn matches_volume_filter(filters: &Filters, container: &Container, volumes: Volumes<'_>) -> bool {
    if filters.values("volume").is_none() {
        return true;
    }

    documents::mount_points(container, volumes).iter().any(|point| {
        let source = if point.name.is_empty() {
            &point.source
        } else {
            &point.name
        };
        filters.any("volume", |wanted| wanted == source || *wanted == point.destination)
    })
}

pub(crate) async fn inspect(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let containers = api.engine.containers();
    let snapshot = containers.find(id).await?;
    let container = &snapshot.container;
    let mut document = documents::container_inspect(container, containers.paths(container));
    document.app_armor_profile = containers.apparmor_profile(container);

    if params.flag("size") {
        let rw_size = containers.writable_layer_sizes(vec![container.id.clone()]).await?;
        let rw_size = rw_size.first().copied().unwrap_or_default();
        let images = api.engine.images().sizes().await?;
        let image = images.get(&container.image_id).copied().unwrap_or_default();
        document.size_rw = Some(saturating_i64(rw_size));
        document.size_root_fs = Some(saturating_i64(image.saturating_add(rw_size)));
    }

    document.mounts = documents::mount_points(container, api.engine.volumes());
    document.exec_ids = Some(snapshot.execs).filter(|execs| !execs.is_empty());
    document.remedies = container.run.remedies.as_slice().into();
    json(StatusCode::OK, &document)
}
