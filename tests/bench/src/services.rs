//! Benchmarks services on three hosts of Berth and then of Swarm: deploys, lost requests and a lost host.
//!
//! Times end when a client that polls the API sees the result, so they include up to one polling interval.

mod memory;
pub(crate) mod requests;
mod round;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{Berth, Swarm, until};
use serde_json::{Value, json};

use self::memory::mean_host_mebibytes;
use self::requests::{Load, PORT, wait_for_port};
use crate::cluster_run::api_request;
use crate::network::{start_three_hosts, wait_until_healthy};
use crate::row::{MEBIBYTES, SECONDS, Unit, print_pair};
use crate::stats::{configured_rounds, median, print_table};

/// Swarm needs a fraction of this for its slowest step. Then the benchmark fails.
const TIMEOUT: Duration = Duration::from_secs(180);
/// During updates and drains, a slower request counts as lost.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// After a power loss, a slower request counts as failed. It is too short for TCP to repeat a lost SYN.
const FAILOVER_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// Requests have stopped failing once none has for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// The rows of the performance page, in the order of [`measure_reported`].
const REPORTED: [(&str, Unit); 5] = [
    ("memory of a host without tasks", MEBIBYTES),
    ("the same with 10 replicas in the cluster", MEBIBYTES),
    ("create until 10 replicas run", SECONDS),
    ("stop-first update of 10 replicas", SECONDS),
    ("replace the replicas of a host that lost power", SECONDS),
];

/// Times are in seconds. A figure is `None` if it was not measured.
#[derive(Default)]
struct Results {
    create: Option<f64>,
    update: Option<f64>,
    lost: Option<String>,
    failing: Option<f64>,
    failover: Option<f64>,
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!("# services: three hosts in network namespaces on one machine");
    let (round, changes) = (round::measure()?, configured_rounds(100));
    let hosts = start_three_hosts(&Berth::new(crate::berth_program()?));
    wait_until_healthy(&hosts);
    let ours = measure(Swarm::berth(hosts), changes).context("Berth")?;
    let theirs = match Swarm::dockerd() {
        Ok(swarm) => measure(swarm, changes).context("Swarm")?,
        Err(reason) => {
            println!("\nskipped: Swarm does not run here: {reason}");
            Results::default()
        }
    };
    let lost = format!("requests lost in {changes} updates and drains");
    let rows = [
        time_row("create until 10 replicas run", ours.create, theirs.create),
        time_row(
            "stop-first update of 10 replicas, monitor 1 s",
            ours.update,
            theirs.update,
        ),
        row(&lost, [ours.lost, theirs.lost, None]),
        time_row(
            "a host loses power: requests stop failing",
            ours.failing,
            theirs.failing,
        ),
        time_row("its replicas run elsewhere", ours.failover, theirs.failover),
        row(
            "one scheduling round with 5,000 tasks (simulated)",
            [Some(format!("{round:.1} ms")), None, None],
        ),
    ];
    print_table(&["work", "Berth", "Swarm", "ratio"], &rows);
    Ok(())
}

/// Prints the rows of the performance page.
pub(crate) fn report() -> anyhow::Result<()> {
    let hosts = start_three_hosts(&Berth::new(crate::berth_program()?));
    wait_until_healthy(&hosts);
    let ours = measure_reported(Swarm::berth(hosts)).context("Berth")?;
    let theirs = measure_reported(Swarm::dockerd().map_err(anyhow::Error::msg)?).context("Swarm")?;
    for (index, (work, unit)) in REPORTED.into_iter().enumerate() {
        print_pair(work, "Swarm", unit, [ours[index], theirs[index]])?;
    }
    Ok(())
}

/// Also prints the rows about Berth's routing mesh. They have no peer, since Swarm's needs IPVS.
fn measure_reported(swarm: Swarm) -> anyhow::Result<[f64; REPORTED.len()]> {
    let (mut service, rounds) = (Service::prepare(swarm)?, configured_rounds(3));
    let idle = mean_host_mebibytes(&service.swarm)?;
    let mut creates = vec![service.create(10, false)?];
    let busy = mean_host_mebibytes(&service.swarm)?;
    for _ in 1..rounds {
        service.remove()?;
        creates.push(service.create(10, false)?);
    }
    let update = service.update("stop-first")?;
    service.remove()?;
    if service.swarm.is_berth() {
        let lost = count_lost_requests(&mut service, 2 * rounds)?;
        println!("| requests lost in {rounds} updates and {rounds} drains | {lost} | | |");
    }
    let loss = measure_power_loss(&mut service)?;
    if let Some(seconds) = loss.failing.filter(|_| service.swarm.is_berth()) {
        println!("| requests stop failing after a power loss | {seconds:.2} s | | |");
    }
    Ok([
        idle,
        busy,
        median(creates),
        update,
        loss.failover.context("no failover")?,
    ])
}

fn row(work: &str, cells: [Option<String>; 3]) -> Vec<String> {
    std::iter::once(work.to_owned())
        .chain(cells.map(Option::unwrap_or_default))
        .collect()
}

fn time_row(work: &str, ours: Option<f64>, theirs: Option<f64>) -> Vec<String> {
    let ratio = ours.zip(theirs).map(|(ours, theirs)| format!("{:.2}", ours / theirs));
    let seconds = |time: f64| format!("{time:.2} s");
    row(work, [ours.map(seconds), theirs.map(seconds), ratio])
}

fn measure(swarm: Swarm, changes: usize) -> anyhow::Result<Results> {
    let mut service = Service::prepare(swarm)?;
    let (mut creates, mut updates) = (Vec::new(), Vec::new());
    for _ in 0..configured_rounds(5).min(5) {
        creates.push(service.create(10, false)?);
        updates.push(service.update("stop-first")?);
        service.remove()?;
    }
    let lost = if service.swarm.has_mesh() {
        Some(count_lost_requests(&mut service, changes)?)
    } else {
        println!("\nskipped: Swarm's requests, since it has no routing mesh on a kernel without IPVS");
        None
    };
    Ok(Results {
        create: Some(median(creates)),
        update: Some(median(updates)),
        lost,
        ..measure_power_loss(&mut service)?
    })
}

/// Alternates between updates and drains, and between both update orders.
fn count_lost_requests(service: &mut Service, changes: usize) -> anyhow::Result<String> {
    service.create(3, true)?;
    let load = Load::start(&service.swarm, 0..3, REQUEST_TIMEOUT);
    for change in 0..changes {
        if change % 2 == 0 {
            service.update(["stop-first", "start-first"][change / 2 % 2])?;
        } else {
            service.drain_a_host()?;
        }
    }
    let counts = load.finish();
    service.remove()?;
    Ok(format!("{} of {}", counts.lost, counts.sent))
}

/// The host that joined last loses power, while clients use the other two.
fn measure_power_loss(service: &mut Service) -> anyhow::Result<Results> {
    service.create(6, true)?;
    let node = service.get("/nodes/host2")?["ID"].clone();
    let tasks = service.wait_for_replicas(|_| true);
    ensure!(tasks.iter().any(|task| task["NodeID"] == node), "host2 has no replica");
    let load = service
        .swarm
        .has_mesh()
        .then(|| Load::start(&service.swarm, 0..2, FAILOVER_REQUEST_TIMEOUT));
    let started = Instant::now();
    service.swarm.power_off(2);
    service.wait_for_replicas(|task| task["NodeID"] != node);
    let failover = Some(started.elapsed().as_secs_f64());
    let failing = load.map(|load| {
        until("requests to stop failing", TIMEOUT, || {
            let last = load.counts().last_failure.unwrap_or(started);
            (last.elapsed() > QUIET_PERIOD).then(|| last.saturating_duration_since(started).as_secs_f64())
        })
    });
    Ok(Results {
        failing,
        failover,
        ..Results::default()
    })
}

/// The cluster's only service, which is managed through the first host.
struct Service {
    swarm: Swarm,
    spec: Value,
}

impl Service {
    /// Builds the image and deploys it once, which copies it to all hosts.
    fn prepare(swarm: Swarm) -> anyhow::Result<Self> {
        swarm.build_app("web", requests::PAGE);
        let mut service = Self {
            swarm,
            spec: Value::Null,
        };
        service.create(10, false)?;
        service.remove()?;
        Ok(service)
    }

    fn get(&self, target: &str) -> anyhow::Result<Value> {
        api_request(&self.swarm.socket(0), "GET", target, &Value::Null)
    }

    /// Replaces the spec of the service or node at `path`.
    fn post_update(&self, path: &str, spec: &Value) -> anyhow::Result<()> {
        let target = format!("{path}/update?version={}", self.get(path)?["Version"]["Index"]);
        api_request(&self.swarm.socket(0), "POST", &target, spec).map(drop)
    }

    /// Returns the seconds until all replicas run. A service that `takes_requests` has a health check and, if there is
    /// a mesh, a port in it. All others have host ports, which work on any kernel.
    fn create(&mut self, replicas: usize, takes_requests: bool) -> anyhow::Result<f64> {
        let has_ingress = takes_requests && self.swarm.has_mesh();
        let endpoint = if has_ingress {
            json!({"Ports": [{"TargetPort": 80, "PublishedPort": PORT}]})
        } else {
            json!({"Mode": "dnsrr", "Ports": [{"TargetPort": 80, "PublishMode": "host"}]})
        };
        let check = json!({"Test": ["CMD", "wget", "-qO-", "http://127.0.0.1/"], "Interval": 500_000_000});
        self.spec = json!({
            "Name": "web",
            "Mode": {"Replicated": {"Replicas": replicas}},
            "TaskTemplate": {"ContainerSpec": {"Image": "web", "Healthcheck": takes_requests.then_some(check)}},
            "UpdateConfig": {"Parallelism": 1, "Monitor": 1_000_000_000},
            "EndpointSpec": endpoint,
        });
        let started = Instant::now();
        api_request(&self.swarm.socket(0), "POST", "/services/create", &self.spec)?;
        self.wait_for_replicas(|_| true);
        let seconds = started.elapsed().as_secs_f64();
        if has_ingress {
            wait_for_port(&self.swarm);
        }
        Ok(seconds)
    }

    /// Replaces all tasks, and returns the seconds until the update is complete.
    fn update(&mut self, order: &str) -> anyhow::Result<f64> {
        let counter = self.spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0) + 1;
        self.spec["TaskTemplate"]["ForceUpdate"] = json!(counter);
        self.spec["UpdateConfig"]["Order"] = json!(order);
        let started = Instant::now();
        self.post_update("/services/web", &self.spec)?;
        until("the update to complete", TIMEOUT, || {
            (self.get("/services/web").ok()?["UpdateStatus"]["State"] == "completed").then_some(())
        });
        self.wait_for_replicas(|task| task["Spec"]["ForceUpdate"] == counter);
        Ok(started.elapsed().as_secs_f64())
    }

    /// Drains a host that has a replica, and activates it again once its tasks have stopped.
    fn drain_a_host(&self) -> anyhow::Result<()> {
        let tasks = self.wait_for_replicas(|_| true);
        let node = tasks[0]["NodeID"].as_str().context("a running task has no node")?;
        let path = format!("/nodes/{node}");
        self.post_update(&path, &json!({"Role": "manager", "Availability": "drain"}))?;
        self.wait_for_replicas(|task| task["NodeID"] != node);
        until("the drained tasks to stop", TIMEOUT, || {
            self.running_tasks()?
                .iter()
                .all(|task| task["NodeID"] != node)
                .then_some(())
        });
        self.post_update(&path, &json!({"Role": "manager", "Availability": "active"}))
    }

    /// Also waits for the cleanup, which would slow the next measurement.
    fn remove(&self) -> anyhow::Result<()> {
        api_request(&self.swarm.socket(0), "DELETE", "/services/web", &Value::Null)?;
        for index in 0..3 {
            until("the tasks to be removed", TIMEOUT, || {
                let containers = api_request(&self.swarm.socket(index), "GET", "/containers/json?all=1", &Value::Null);
                (containers.ok()? == json!([]) && self.running_tasks()?.is_empty()).then_some(())
            });
        }
        Ok(())
    }

    fn running_tasks(&self) -> Option<Vec<Value>> {
        let mut tasks = std::mem::take(self.get("/tasks").ok()?.as_array_mut()?);
        tasks.retain(|task| task["Status"]["State"] == "running");
        Some(tasks)
    }

    /// Waits until each replica has a running task that `is_wanted` accepts, and returns those.
    fn wait_for_replicas(&self, is_wanted: impl Fn(&Value) -> bool) -> Vec<Value> {
        until("all replicas to run", TIMEOUT, || {
            let mut tasks = self.running_tasks()?;
            tasks.retain(|task| task["DesiredState"] == "running" && is_wanted(task));
            (self.spec["Mode"]["Replicated"]["Replicas"] == tasks.len()).then_some(tasks)
        })
    }
}
