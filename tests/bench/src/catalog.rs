//! Benchmarks the catalog from containers: Consul's API beside Consul, a large catalog, and the loss of a host.

mod blocking;
mod key_values;
mod power_loss;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_harness::{Berth, Consul, Hosts, Response, Scratch, request, until};
use serde_json::{Value, json};

use crate::cluster_run::api_request;
use crate::container_keys::{CONNECTION_COUNT, KEYS_API};
use crate::load::{LoadResult, run_wrk_at_url};
use crate::network::traffic::Endpoint;
use crate::network::{find_endpoint, start_endpoint};
use crate::registered::register_instances;
use crate::row::{self, MICROSECONDS, PER_SECOND};
use crate::stats::sample_in_turns;

const INSTANCE_COUNT: u16 = 10;
const LOOKUP: &str = "/v1/health/service/api?passing";
const CONSUL_PORT: u16 = 8500;
const TIMEOUT: Duration = Duration::from_secs(60);

/// One host, whose containers have each registered as `api`.
struct Host {
    hosts: Hosts,
    instances: Vec<Endpoint>,
    client: Endpoint,
    scratch: Scratch,
}

impl Endpoint {
    fn request(&self, server: SocketAddr, method: &str, target: &str, body: &Value) -> anyhow::Result<Response> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let response = self
            .namespace
            .enter(|| Ok(request(server, method, target, &[], body.as_bytes())?))?;
        ensure!(response.status == 200, "{target}: {}", response.text());
        Ok(response)
    }

    /// The number of instances in `health/service`.
    fn count(&self, server: SocketAddr, target: &str) -> Option<usize> {
        Some(
            self.request(server, "GET", target, &Value::Null)
                .ok()?
                .json()
                .as_array()?
                .len(),
        )
    }

    fn register(&self, server: SocketAddr, version: &str) -> anyhow::Result<()> {
        let service = json!({
            "ID": format!("api-{}", self.address), "Name": "api", "Address": self.address, "Port": 80,
            "Tags": ["http", version], "Meta": {"zone": "a"}, "Check": {"TTL": "1h", "Status": "passing"},
        });
        self.request(server, "PUT", "/v1/agent/service/register", &service)
            .map(drop)
    }
}

impl Host {
    fn start() -> anyhow::Result<Self> {
        let hosts = Hosts::start(&Berth::new(crate::berth_program()?), 1);
        let socket = hosts.path(0, "berth.sock");
        let start = |number| {
            let name = format!("api{number}");
            let body = json!({
                "Image": "app", "Cmd": ["httpd", "-f"], "StopSignal": "SIGKILL", "Labels": {"berth.service": "api"},
            });
            api_request(&socket, "POST", &format!("/containers/create?name={name}"), &body)?;
            api_request(&socket, "POST", &format!("/containers/{name}/start"), &Value::Null)?;
            find_endpoint(&socket, &name, "bridge")
        };
        let instances = (0..INSTANCE_COUNT).map(start).collect::<anyhow::Result<_>>()?;
        let client = start_endpoint(&socket, "client", "bridge")?;
        let scratch = Scratch::new();
        let host = Self {
            hosts,
            instances,
            client,
            scratch,
        };
        host.register_all(KEYS_API)?;
        Ok(host)
    }

    fn register_all(&self, server: SocketAddr) -> anyhow::Result<()> {
        self.instances
            .iter()
            .try_for_each(|instance| instance.register(server, "v0"))?;
        until("all instances", TIMEOUT, || {
            (self.client.count(server, LOOKUP)? == self.instances.len()).then_some(())
        });
        Ok(())
    }

    /// Starts Consul on this host. Returns it, and the addresses of Berth and of Consul.
    fn start_consul(&self) -> anyhow::Result<(Consul, [SocketAddr; 2])> {
        let (program, lan) = (consul_program()?, &self.hosts.lan);
        let address = SocketAddr::new(lan.address(0), CONSUL_PORT);
        let consul = lan.on_host(0, || Consul::start(&program, &self.scratch, address));
        Ok((consul, [KEYS_API, address]))
    }

    fn load(&self, server: SocketAddr, target: &str, processes: &[u32]) -> anyhow::Result<LoadResult> {
        let url = format!("http://{server}{target}");
        let load = || run_wrk_at_url(&url, processes, "GET", 0, CONNECTION_COUNT, self.scratch.path());
        self.client.namespace.enter(load)
    }
}

/// `BERTH_BENCH_CONSUL`, or else a Consul that is installed beside this program on first use.
pub(crate) fn consul_program() -> anyhow::Result<PathBuf> {
    if let Some(program) = std::env::var_os("BERTH_BENCH_CONSUL") {
        return Ok(program.into());
    }

    let directory = std::env::current_exe()?.with_file_name("consul");
    let program = directory.join("bin/consul");
    if !program.exists() {
        let mut micromamba = Command::new("micromamba");
        micromamba.args([
            "create",
            "-qy",
            "--override-channels",
            "-c",
            "conda-forge",
            "consul=1.7.3",
            "-p",
        ]);
        let status = micromamba
            .arg(directory)
            .status()
            .context("micromamba installs Consul")?;
        ensure!(status.success(), "cannot install Consul: {status}");
    }
    Ok(program)
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!("\n# the catalog, from containers\n");
    compare_with_consul()?;
    compare_sizes()?;
    power_loss::measure()
}

/// Prints the rows of the performance page for the key-value API.
pub(crate) fn report_key_values() -> anyhow::Result<()> {
    let mut host = Host::start()?;
    let (consul, servers) = host.start_consul()?;
    let processes = [host.hosts.process(0).id(), consul.id()];
    key_values::compare(&host.instances, servers, processes)
}

/// Consul runs on the same host, and has the same registrations.
fn compare_with_consul() -> anyhow::Result<()> {
    let mut host = Host::start()?;
    let (consul, servers) = host.start_consul()?;
    host.register_all(servers[1])?;
    let (processes, mut times) = ([host.hosts.process(0).id(), consul.id()], [Vec::new(), Vec::new()]);
    let rates = sample_in_turns(|side| {
        let result = host.load(servers[side], LOOKUP, &processes[side..=side])?;
        times[side].push(result.cpu_per_ten_thousand * 100.0);
        Ok(result.per_second)
    })?;
    row::print("`health/service` with 10 instances", "Consul", PER_SECOND, rates)?;
    row::print("its processor time", "Consul", MICROSECONDS, times)?;
    blocking::compare(&host, servers)
}

/// Both hosts also have instances of other hosts, ten for each service.
fn compare_sizes() -> anyhow::Result<()> {
    let hosts = [Host::start()?, Host::start()?];
    for (host, count) in hosts.iter().zip([10_000_u16, 100]) {
        let instances = Vec::from_iter((0..count - INSTANCE_COUNT).map(|number| {
            let [high, low] = number.to_be_bytes();
            (
                format!("service-{}", number / INSTANCE_COUNT),
                Ipv4Addr::new(198, 18, high, low),
            )
        }));
        let store = SocketAddr::from((Ipv4Addr::LOCALHOST, KEYS_API.port()));
        host.hosts.lan.on_host(0, || register_instances(store, &instances))?;
        let last = format!("/v1/health/service/{}", instances[instances.len() - 1].0);
        until("the last service", TIMEOUT, || {
            (host.client.count(KEYS_API, &last)? == usize::from(INSTANCE_COUNT)).then_some(())
        });
    }
    for (work, target) in [("a v2 lookup", "/v2/keys/services/api"), ("`health/service`", LOOKUP)] {
        row::compare(
            &format!("{work} among 10,000 instances"),
            "among 100",
            MICROSECONDS,
            |side| Ok(1e6 / hosts[side].load(KEYS_API, target, &[])?.per_second),
        )?;
    }
    Ok(())
}
