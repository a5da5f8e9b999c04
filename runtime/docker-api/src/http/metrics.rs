//! metrics: figures of the engine and its containers in the text format of Prometheus.

use std::sync::Arc;

use axum::body::Body;
use berth_dns::dropped_questions;
use berth_engine::{Container, RelayPlaces, Status};
use berth_wire::prometheus::{CONTENT_TYPE, Page};
use http::{HeaderValue, Response, header};

use super::{Api, ApiResult};

/// Containers whose figures are read for one answer; the newest ones, for each takes a dozen files of the kernel.
const MAX_CONTAINERS: usize = 1000;

pub(crate) async fn metrics(api: &Arc<Api>) -> ApiResult {
    let containers = api.engine.containers().list().await?;
    let mut page = Page::default();
    states(&mut page, &containers);
    let images = api.engine.images().count().await?;
    page.gauge("berth_engine_images", "Images in the store.", images);
    let listeners = api.engine.events().listeners();
    page.gauge(
        "berth_engine_event_listeners",
        "Clients that listen to events.",
        listeners,
    );
    relays(&mut page, api.engine.relay_places());
    dropped_questions(&mut page);
    page.certificate_ends(api.certificate.iter().map(|end| (end.port(), end.seconds())));
    let name = "berth_container_restarts";
    page.head(
        "gauge",
        name,
        "How often the policy of a container has started it again since somebody last started it.",
    );
    for container in containers.iter().take(MAX_CONTAINERS) {
        page.sample(name, &of(container), container.run.restart_count);
    }
    let running = containers
        .iter()
        .filter(|container| container.run.status == Status::Running);
    let mut samples = Vec::new();
    for container in running.take(MAX_CONTAINERS) {
        samples.push((container, api.engine.containers().usage(container).await?));
    }
    let name = "berth_container_cpu_nanoseconds_total";
    page.head(
        "counter",
        name,
        "CPU time that a running container has used, in nanoseconds.",
    );
    for (container, usage) in &samples {
        page.sample(name, &of(container), usage.cpu.total);
    }
    let name = "berth_container_memory_bytes";
    page.head("gauge", name, "Memory of a running container, caches included.");
    for (container, usage) in &samples {
        page.sample(name, &of(container), usage.memory.usage);
    }
    let name = "berth_container_pids";
    page.head("gauge", name, "Processes and threads of a running container.");
    for (container, usage) in &samples {
        page.sample(name, &of(container), usage.pids);
    }
    let mut response = Response::new(Body::from(page.into_text()));
    let kind = HeaderValue::from_static(CONTENT_TYPE);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

fn states(page: &mut Page, containers: &[Arc<Container>]) {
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
            .filter(|container| container.state_word() == state)
            .count();
        page.sample(name, &[("state", state)], count);
    }
}

fn relays(page: &mut Page, places: &RelayPlaces) {
    let kinds = [("tcp", &places.tcp), ("udp", &places.udp)];
    let name = "berth_engine_relayed_clients";
    page.head(
        "gauge",
        name,
        "Clients that the engine itself passes on: on published ports of IPv6, and through links to services of other hosts.",
    );
    for (protocol, places) in kinds {
        page.sample(name, &[("protocol", protocol)], places.taken());
    }
    let name = "berth_engine_full_places_total";
    page.head(
        "counter",
        name,
        "How often such a connection had to wait, or a client of UDP found no free place, since there were too many.",
    );
    for (protocol, places) in kinds {
        page.sample(name, &[("protocol", protocol)], places.full_for_all());
    }
    page.counter(
        "berth_engine_dropped_datagrams_total",
        "Datagrams to such ports that were dropped: the kernel had no room for them, or a client of UDP found no free place.",
        places.udp.dropped_for_all(),
    );
}

fn of(container: &Container) -> [(&'static str, &str); 2] {
    [("name", &container.name), ("id", &container.id)]
}
