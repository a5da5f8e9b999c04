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

pub(crate) async fn list(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &LIST_FILTERS)?;
    validate_filter_values(&filters)?;
    let all = api.engine.containers().list().await?;
    let limit = params
        .get_or_empty("limit")
        .parse::<usize>()
        .ok()
        .filter(|limit| *limit > 0);
    let everything = params.flag("all") || limit.is_some() || has_status_filter(&filters);
    let images = api.engine.images().ids_by_name().await?;
    let span = ListRange::new(&all, &filters, params)?;
    let volumes = api.engine.volumes();
    let now = clock::now();
    let links = documents::link_names(&all);
    let mut rows: Vec<ContainerSummary> = all
        .iter()
        .enumerate()
        .filter(|(index, _)| span.contains(*index))
        .map(|(_, container)| container)
        .filter(|container| everything || container.run.status.counts_as_running())
        .filter(|container| {
            matches_filters(&filters, container, &images) && matches_volume_filter(&filters, container, volumes)
        })
        .take(limit.unwrap_or(usize::MAX))
        .map(|container| {
            let mut row = documents::container_summary(container, images.display_name(container), now);
            row.mounts = documents::mount_points(container, volumes);
            row.names
                .extend(links.get(container.id.as_str()).into_iter().flatten().cloned());
            row
        })
        .collect();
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

fn validate_filter_values(filters: &Filters) -> Result<(), FilterError> {
    let refuse = |key: &str, value: &String| Err(FilterError::Value(key.to_owned(), value.clone()));
    for value in filters.values("status").into_iter().flatten() {
        if !STATES.contains(&value.as_str()) {
            return refuse("status", value);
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
    after: Option<usize>,
    until: Option<usize>,
}

impl ListRange {
    fn new(all: &[Arc<Container>], filters: &Filters, params: &Params) -> Result<Self, Failure> {
        let position = |key: &str| -> Result<Option<usize>, Failure> {
            let filtered = filters.values(key).and_then(|values| values.iter().next()).cloned();
            let Some(reference) = filtered.or_else(|| params.get(key).map(ToOwned::to_owned)) else {
                return Ok(None);
            };
            let found = all.iter().position(|container| {
                container.name == reference.trim_start_matches('/')
                    || (!reference.is_empty() && container.id.starts_with(&reference))
            });
            found
                .map(Some)
                .ok_or_else(|| Failure::NoSuchObject(format!("no such container {reference}")))
        };
        Ok(Self {
            after: position("before")?,
            until: position("since")?,
        })
    }

    fn contains(&self, index: usize) -> bool {
        self.after.is_none_or(|after| index > after) && self.until.is_none_or(|until| index < until)
    }
}

fn matches_filters(filters: &Filters, container: &Container, images: &ImageNames) -> bool {
    let config = &container.config;
    let network = match container.host_config.network_mode.as_str() {
        "" | "default" => "bridge",
        other => other,
    };
    // `publish` matches host ports, and `expose` matches container ports.
    let has_port = |wanted: &String, published: bool| {
        parse_port_range(wanted).is_ok_and(|(span, protocol)| {
            container.ports().iter().any(|found| {
                let mut bindings = container.port_mappings(found.0, &found.1).into_iter();
                found.1 == protocol
                    && if published {
                        bindings.any(|binding| span.contains(&binding.host_port))
                    } else {
                        span.contains(&found.0)
                    }
            })
        })
    };
    filters.matches_labels(&config.labels)
        && filters.any("name", |pattern| name_matches(pattern, &container.name))
        && filters.any("id", |prefix| container.id.starts_with(prefix.as_str()))
        && filters.any("status", |status| status == container.state_name())
        && filters.any("exited", |code| {
            container.run.status == Status::Exited && *code == container.run.exit_code.to_string()
        })
        && filters.any("ancestor", |reference| images.matches(reference, container))
        && filters.any("network", |name| {
            let mut attachments = container.attachments.iter();
            let connected = container.spec.network == berth_plan::Network::Bridge;
            name == network
                || connected
                    && attachments
                        .any(|attachment| attachment.name == *name || attachment.network.starts_with(name.as_str()))
        })
        && filters.any("expose", |port| has_port(port, false))
        && filters.any("publish", |port| has_port(port, true))
        && filters.any("health", |wanted| {
            let health = container.run.health.as_ref().map(|health| health.status.as_str());
            wanted == health.unwrap_or("none")
        })
        && filters.any("is-task", |task| task == "false")
}

/// Whether the `volume` filter matches a mount's volume name, host path or destination.
fn matches_volume_filter(filters: &Filters, container: &Container, volumes: Volumes<'_>) -> bool {
    filters.values("volume").is_none()
        || documents::mount_points(container, volumes).iter().any(|point| {
            filters.any("volume", |wanted| {
                let source = if point.name.is_empty() {
                    &point.source
                } else {
                    &point.name
                };
                wanted == source || *wanted == point.destination
            })
        })
}

pub(crate) async fn inspect(api: &Arc<Api>, id: &str, params: &Params) -> ApiResult {
    let containers = api.engine.containers();
    let found = containers.find(id).await?;
    let container = &found.container;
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
    document.exec_ids = Some(found.execs).filter(|execs| !execs.is_empty());
    json(StatusCode::OK, &document)
}
