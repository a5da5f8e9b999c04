//! Engine and container metrics in the Prometheus text format.

use std::sync::Arc;

use berth_dns_protocol::write_dropped_query_metrics;
use berth_engine::{Container, RelaySlots, Status};
use berth_wire::prometheus::{CONTENT_TYPE, Page};
use berth_wire::usage::{Series, SeriesKind};
use http::StatusCode;

use super::{Api, ApiResult, typed_response};
use crate::error::Failure;

/// Only this many containers, the newest, are sampled per scrape, because each needs about a dozen kernel files.
const MAX_SAMPLED_CONTAINERS: usize = 1000;

pub(crate) async fn metrics(api: &Arc<Api>) -> ApiResult {
    let containers = api.engine.containers().list().await?;
    let mut page = Page::default();
    write_state_counts(&mut page, &containers);
    let images = api.engine.images().count().await?;
    page.gauge("berth_engine_images", "Images in the store.", images);
    let listeners = api.engine.events().subscriber_count();
    page.gauge(
        "berth_engine_event_listeners",
        "Clients that listen to events.",
        listeners,
    );

    write_relay_metrics(&mut page, api.engine.proxy_connection_limits());
    write_dropped_query_metrics(&mut page);
    write_kernel_tables(&mut page);
    write_build_info(&mut page, &api.identity.version, &api.identity.git_commit);
    page.certificate_ends(
        api.certificate
            .iter()
            .map(|end| (end.port(), end.expiry_unix_seconds())),
    );

    write_container_metrics(&mut page, api, &containers).await?;
    Ok(typed_response(StatusCode::OK, CONTENT_TYPE, page.into_text()))
}

/// Writes the restarts of the newest containers, and the resource usage of the newest running ones.
async fn write_container_metrics(page: &mut Page, api: &Api, containers: &[Arc<Container>]) -> Result<(), Failure> {
    let name = "berth_container_restarts";
    page.head(
        "gauge",
        name,
        "Restarts by the restart policy since the container was last started manually.",
    );
    for container in containers.iter().take(MAX_SAMPLED_CONTAINERS) {
        write_container_sample(page, name, container, container.run.restart_count);
    }

    let running = containers
        .iter()
        .filter(|container| container.run.status == Status::Running);
    let mut samples = Vec::new();
    for container in running.take(MAX_SAMPLED_CONTAINERS) {
        samples.push((container, api.engine.containers().usage(container).await?));
    }

    let name = "berth_container_cpu_nanoseconds_total";
    page.head(
        "counter",
        name,
        "CPU time that a running container has used, in nanoseconds.",
    );
    for (container, usage) in &samples {
        write_container_sample(page, name, container, usage.cpu.total);
    }

    let name = "berth_container_memory_bytes";
    page.head("gauge", name, "Memory of a running container, caches included.");
    for (container, usage) in &samples {
        write_container_sample(page, name, container, usage.memory.usage);
    }

    let name = "berth_container_pids";
    page.head("gauge", name, "Processes and threads of a running container.");
    for (container, usage) in &samples {
        write_container_sample(page, name, container, usage.pids);
    }
    Ok(())
}

/// Writes the metric that names the running build.
pub fn write_build_info(page: &mut Page, version: &str, commit: &str) {
    let name = "berth_build_info";
    page.head("gauge", name, "The version and commit of this build.");
    page.sample(name, &[("version", version), ("commit", commit)], 1);
}

/// The IDs of the containers that have exited with an error, unless a client stopped them.
pub(crate) async fn crashed_containers(api: &Api) -> ApiResult {
    let containers = api.engine.containers().list().await?;
    let crashed = containers
        .iter()
        .filter(|container| container.state_name() == "exited" && container.run.exit_code != 0 && !container.run.held);
    let ids: Vec<_> = crashed.map(|container| &container.id).collect();
    super::json(StatusCode::OK, &ids)
}

fn write_state_counts(page: &mut Page, containers: &[Arc<Container>]) {
    let name = "berth_engine_containers";
    page.head("gauge", name, "Containers by state.");
    for state in [
        "created",
        "running",
        "paused",
        "restarting",
        "exited",
        "removing",
        "dead",
    ] {
        let count = containers
            .iter()
            .filter(|container| container.state_name() == state)
            .count();
        page.sample(name, &[("state", state)], count);
    }
}

fn write_relay_metrics(page: &mut Page, slots: &RelaySlots) {
    let kinds = [("tcp", &slots.tcp), ("udp", &slots.udp)];
    let name = "berth_engine_relayed_clients";
    page.head(
        "gauge",
        name,
        "Clients proxied by the engine itself: on published IPv6 ports, and through links to services on other hosts.",
    );
    for (protocol, slots) in kinds {
        page.sample(name, &[("protocol", protocol)], slots.in_use());
    }

    let name = "berth_engine_full_places_total";
    page.head(
        "counter",
        name,
        "Times a proxied connection had to wait, or a UDP client was rejected, because the client limit was reached.",
    );
    for (protocol, slots) in kinds {
        page.sample(name, &[("protocol", protocol)], slots.total_exhausted_count());
    }

    page.counter(
        "berth_engine_dropped_datagrams_total",
        "Datagrams to proxied ports dropped because the kernel buffer was full or the UDP client limit was reached.",
        slots.udp.total_dropped(),
    );
}

fn write_kernel_tables(page: &mut Page) {
    let tables = berth_exec::kernel_tables::usage();
    let name = "berth_kernel_table_entries";
    page.head("gauge", name, "Entries in the kernel's neighbour and conntrack tables.");
    for table in &tables {
        page.sample(name, &[("table", table.name)], table.entries);
    }

    let name = "berth_kernel_table_limit";
    page.head(
        "gauge",
        name,
        "Entries at which a table is full, and the kernel drops packets.",
    );
    for table in &tables {
        page.sample(name, &[("table", table.name)], table.limit);
    }
}

/// The project and service are those of `berth stats --since`.
fn write_container_sample(page: &mut Page, name: &str, container: &Container, value: u64) {
    let series = Series::of_container(&container.name, &container.config.labels);
    let is_service = series.kind == SeriesKind::Service;
    let mut labels: Vec<(&str, &str)> = vec![("name", &container.name), ("id", &container.id)];
    labels.extend((!series.project.is_empty()).then_some(("project", series.project.as_str())));
    labels.extend(is_service.then_some(("service", series.name.as_str())));
    page.sample(name, &labels, value);
}
