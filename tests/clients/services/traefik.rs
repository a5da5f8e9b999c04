//! traefik's Swarm provider, which polls the tasks and sends requests to their own addresses.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_harness::{Process, request, until};

use super::Fixture;
use crate::programs::{LONG_TIMEOUT, install_from_conda_forge, is_full_run_or_skip};

const ADDRESS: &str = "127.0.0.1:8000";

/// Installs the newest traefik and returns its path.
pub(crate) fn install_traefik() -> PathBuf {
    install_from_conda_forge(&["traefik"]).join("traefik")
}

pub(super) fn start(cluster: &Fixture, provider: &[String]) -> Process {
    let mut command = cluster.command(install_traefik());
    command
        .arg("--global.checkNewVersion=false")
        .arg(format!("--entryPoints.web.address={ADDRESS}"))
        .args(provider);
    Process::start(&mut command, &cluster.scratch.join("traefik.log"))
}

/// The page that traefik returns, or the error.
fn fetch() -> String {
    request(ADDRESS.parse().unwrap(), "GET", "/", &[("Host", "web.example")], b"")
        .map_or_else(|error| error.to_string(), |response| response.text())
}

/// Updates the service, and counts the responses by their text until the update is complete.
fn count_responses_during_update(cluster: &Fixture, service: &str, flags: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::from([(fetch(), 1)]);
    std::thread::scope(|scope| {
        let update = scope.spawn(|| {
            cluster
                .docker(&format!("service update -q --no-resolve-image {flags} {service}"))
                .ok();
            let state = "service inspect -f {{.UpdateStatus.State}}";
            cluster.expect_lines(&format!("{state} {service}"), &["completed"]);
        });
        until("the end of the update", 2 * LONG_TIMEOUT, || {
            // Each task gets some.
            (0..6).for_each(|_| *counts.entry(fetch()).or_default() += 1);
            update.is_finished().then_some(())
        });
    });
    counts
}

/// Updates a service from `web:1` to `web:2` and back, in either order.
pub(super) fn expect_no_error_during_updates(cluster: &Fixture, service: &str) {
    let expect_page = |page: &str| {
        until(&format!("only {page:?} through traefik"), LONG_TIMEOUT, || {
            (0..4).all(|_| fetch() == page).then_some(())
        });
    };
    expect_page("one");
    for (order, image, page) in [("stop-first", "web:2", "two"), ("start-first", "web:1", "one")] {
        let counts =
            count_responses_during_update(cluster, service, &format!("--update-order {order} --image {image}"));
        println!("{order}: {counts:?}");
        if cluster.swarm.is_berth() {
            // traefik/traefik#11252: stopped tasks got requests until the next poll.
            assert_eq!(Vec::from_iter(counts.into_keys()), ["one", "two"]);
        }
        expect_page(page);
    }
}

#[test]
fn traefik_routes_through_updates_without_an_error() {
    if !is_full_run_or_skip("traefik") {
        return;
    }
    let cluster = Fixture::start();
    cluster.in_new_overlay(|| {
        cluster.create_web(
            "--replicas 2 --network shared -l berth.drain=8s -l traefik.http.routers.web.rule=Host(`web.example`) \
             -l traefik.http.services.web.loadbalancer.server.port=80 web:1",
        );
        // The drain time must exceed the sum of these two times, and the time that a poll takes on a busy machine.
        let provider = [
            &format!("swarm.endpoint={}", cluster.socket_url()),
            "swarm.refreshSeconds=1",
            "providersThrottleDuration=10ms",
        ];
        let _traefik = start(&cluster, &provider.map(|flag| format!("--providers.{flag}")));
        expect_no_error_during_updates(&cluster, "web");
    });
}
