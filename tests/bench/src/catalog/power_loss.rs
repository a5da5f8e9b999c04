//! Measures how long lookups and the mesh lead to a host that has lost power.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use berth_harness::{Berth, Hosts, request_within, until};
use serde_json::json;

use super::TIMEOUT;
use crate::cluster_run::api_request;
use crate::container_keys::KEYS_API;
use crate::network::{start_endpoint, wait_until_healthy};
use crate::row::{self, SECONDS};
use crate::stats::configured_rounds;

const PORT: u16 = 8080;
const LOOKUP: &str = "/v1/health/service/web";
/// A slower request has gone to the lost host.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
/// The mesh avoids the host if no request has failed for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

pub(super) fn measure() -> anyhow::Result<()> {
    let rounds = (0..configured_rounds(3)).map(|_| measure_once());
    let (lookups, mesh) = rounds.collect::<anyhow::Result<_>>()?;
    row::print(
        "a host loses power, until lookups omit it",
        "the mesh",
        SECONDS,
        [lookups, mesh],
    )
}

/// The seconds until a lookup omits the host, and until the mesh sends it the last request.
fn measure_once() -> anyhow::Result<(f64, f64)> {
    let mut hosts = Hosts::start(&Berth::new(crate::berth_program()?), 3);
    hosts.join_all();
    wait_until_healthy(&hosts);
    let socket = hosts.path(0, "berth.sock");
    let container = json!({"Image": "app", "Command": ["httpd", "-f"], "StopSignal": "SIGKILL"});
    let service = json!({
        "Name": "web",
        "Mode": {"Global": {}},
        "TaskTemplate": {"ContainerSpec": container},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": PORT}]},
    });
    api_request(&socket, "POST", "/services/create", &service)?;
    let client = start_endpoint(&socket, "client", "bridge")?;
    let mesh = SocketAddr::new(hosts.lan.address(0), PORT);
    let is_served = || request_within(mesh, "GET", "/", &[], b"", REQUEST_TIMEOUT).is_ok();
    let wait_for = |count| {
        until("the instances", TIMEOUT, || {
            (client.count(KEYS_API, LOOKUP)? == count).then_some(())
        })
    };
    wait_for(3);
    client.namespace.enter(|| {
        until("the mesh", TIMEOUT, || (0..30).all(|_| is_served()).then_some(()));
        Ok(())
    })?;
    // Hosts probe those with tasks more often, from their next probe on.
    std::thread::park_timeout(QUIET_PERIOD);

    let started = Instant::now();
    hosts.power_off(2);
    std::thread::scope(|scope| {
        let lookups = scope.spawn(|| (wait_for(2), started.elapsed()).1);
        let mut last_lost = started;
        client.namespace.enter(|| {
            until("the mesh to avoid the host", TIMEOUT, || {
                let sent = Instant::now();
                if !is_served() {
                    last_lost = sent;
                }
                (last_lost.elapsed() > QUIET_PERIOD).then_some(())
            });
            Ok(())
        })?;
        let lookups = lookups.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((lookups.as_secs_f64(), (last_lost - started).as_secs_f64()))
    })
}
