//! A cluster that grows, and its services of small web servers.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_harness::{Berth, Hosts, eventually};
use serde_json::{Value, json};

use crate::cluster_run::api_request;

/// For the slowest step at the largest size. Then the benchmark fails.
const TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Testbed {
    pub(super) hosts: Hosts,
    joined: u8,
    without_power: BTreeSet<u8>,
}

impl Testbed {
    /// Starts hosts that have not joined yet. Their data is in memory, since real hosts do not share one disk.
    pub(super) fn start(berth: &Berth, count: u8) -> Self {
        Self {
            hosts: Hosts::start_with_disks(berth, count),
            joined: 1,
            without_power: BTreeSet::new(),
        }
    }

    pub(super) fn grow_to(&mut self, count: u8) -> anyhow::Result<()> {
        let command = self.hosts.join_command(0).ok().to_owned();
        let join: Vec<&str> = command.split_whitespace().skip(1).collect();
        while self.joined < count {
            let output = self.hosts.run_berth(self.joined, &join);
            ensure!(output.code == 0, "host{}: {}", self.joined, output.stderr);
            self.joined += 1;
            let wanted = match self.joined {
                3 => 3,
                7 => 5,
                _ => continue,
            };
            eventually("the members", TIMEOUT, || {
                (self.members(|line| !line.contains("isLearner=true")).len() == wanted).then_some(())
            });
        }
        self.wait_until_ready();
        Ok(())
    }

    pub(super) fn live(&self) -> impl Iterator<Item = u8> {
        (0..self.joined).filter(|host| !self.without_power.contains(host))
    }

    /// The host that takes the commands.
    fn manager(&self) -> u8 {
        self.live().next().unwrap_or(0)
    }

    fn call(&self, method: &str, target: &str, body: &Value) -> anyhow::Result<Value> {
        api_request(&self.hosts.path(self.manager(), "berth.sock"), method, target, body)
    }

    fn list(&self, target: &str) -> anyhow::Result<Vec<Value>> {
        Ok(serde_json::from_value(self.call("GET", target, &Value::Null)?)?)
    }

    /// The hosts whose line of `berth member list` is selected.
    fn members(&self, selects: impl Fn(&str) -> bool) -> Vec<u8> {
        let list = self.hosts.run_berth(self.manager(), &["member", "list"]).stdout;
        let number = |line: &str| line.split_once("name=host")?.1.split(' ').next()?.parse().ok();
        list.lines().filter(|line| selects(line)).filter_map(number).collect()
    }

    pub(super) fn leader(&self) -> anyhow::Result<u8> {
        self.members(|line| line.contains("isLeader=true"))
            .pop()
            .context("no leader")
    }

    pub(super) fn gateways(&self) -> anyhow::Result<Vec<u8>> {
        let members = self.members(|_| true);
        ensure!(!members.is_empty(), "cannot list the members");
        Ok(self.live().filter(|host| !members.contains(host)).collect())
    }

    pub(super) fn ready_hosts(&self) -> anyhow::Result<usize> {
        Ok(self
            .list("/nodes")?
            .iter()
            .filter(|node| node["Status"]["State"] == "ready")
            .count())
    }

    pub(super) fn wait_until_ready(&self) {
        eventually("all hosts to be ready and connected", TIMEOUT, || {
            let are_ready = self.ready_hosts().ok()? == self.live().count();
            (are_ready && self.hosts.run_berth(self.manager(), &["network", "check"]).code == 0).then_some(())
        });
    }

    pub(super) fn power_off(&mut self, host: u8) {
        self.hosts.power_off(host);
        self.without_power.insert(host);
    }

    pub(super) fn power_on(&mut self) {
        self.hosts.lan.heal();
        for host in std::mem::take(&mut self.without_power) {
            self.hosts.start_host(host, &format!("host{host}"));
        }
    }

    /// Creates the overlays `n0`, `n1` and so on, and gives each host the services' image.
    pub(super) fn prepare(&self, overlays: usize) -> anyhow::Result<()> {
        for number in 0..overlays {
            self.call(
                "POST",
                "/networks/create",
                &json!({"Name": format!("n{number}"), "Driver": "overlay"}),
            )?;
        }
        self.create_service("everywhere", None, 0, None)?;
        self.wait_for_tasks(self.live().count());
        self.call("DELETE", "/services/everywhere", &Value::Null)?;
        self.wait_for_tasks(0);
        Ok(())
    }

    /// Without `replicas` the service is global.
    pub(super) fn create_service(
        &self,
        name: &str,
        replicas: Option<usize>,
        overlay: usize,
        port: Option<u16>,
    ) -> anyhow::Result<()> {
        self.call("POST", "/services/create", &spec(name, replicas, overlay, port))
            .map(drop)
    }

    pub(super) fn create_pinned_service(&self, name: &str, host: u8) -> anyhow::Result<()> {
        let mut spec = spec(name, Some(1), 0, Some(80));
        spec["TaskTemplate"]["Placement"] = json!({"Constraints": [format!("node.hostname==host{host}")]});
        self.call("POST", "/services/create", &spec).map(drop)
    }

    /// Runs a rolling update to its end.
    pub(super) fn replace_tasks(&self, name: &str, parallelism: usize) -> anyhow::Result<()> {
        let path = format!("/services/{name}");
        let mut service = self.call("GET", &path, &Value::Null)?;
        let mut spec = service["Spec"].take();
        spec["TaskTemplate"]["ForceUpdate"] = json!(spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0) + 1);
        spec["UpdateConfig"] = json!({"Parallelism": parallelism, "Monitor": 100_000_000});
        self.call(
            "POST",
            &format!("{path}/update?version={}", service["Version"]["Index"]),
            &spec,
        )?;
        let status = eventually("the end of the update", TIMEOUT, || {
            let status = self.call("GET", &path, &Value::Null).ok()?["UpdateStatus"].take();
            matches!(status["State"].as_str()?, "completed" | "paused").then_some(status)
        });
        ensure!(status["State"] == "completed", "{name}: {status}");
        Ok(())
    }

    /// Waits until this many tasks run, both by the cluster's account and by the engines'.
    pub(super) fn wait_for_tasks(&self, count: usize) {
        eventually(&format!("{count} running tasks"), TIMEOUT, || {
            let services = self.list("/services?status=true").ok()?;
            let reported = services
                .iter()
                .map(|service| service["ServiceStatus"]["RunningTasks"].as_u64());
            let running = self.live().map(|host| {
                api_request(&self.hosts.path(host, "berth.sock"), "GET", "/info", &Value::Null).ok()?["ContainersRunning"].as_u64()
            });
            let wanted = Some(count as u64);
            (reported.sum::<Option<u64>>() == wanted && running.sum::<Option<u64>>() == wanted).then_some(())
        });
    }

    pub(super) fn task_ids(&self, state: &str) -> anyhow::Result<BTreeSet<String>> {
        let tasks = self
            .list("/tasks")?
            .into_iter()
            .filter(|task| task["Status"]["State"] == state);
        Ok(tasks.map(|task| task["ID"].to_string()).collect())
    }
}

fn spec(name: &str, replicas: Option<usize>, overlay: usize, port: Option<u16>) -> Value {
    let ports = Vec::from_iter(port.map(|port| json!({"TargetPort": 80, "PublishedPort": port})));
    json!({
        "Name": name,
        "Mode": replicas.map_or(json!({"Global": {}}), |count| json!({"Replicated": {"Replicas": count}})),
        "TaskTemplate": {
            "ContainerSpec": {"Image": "app", "Command": ["httpd", "-f", "-h", "/etc"], "StopSignal": "SIGKILL"},
            "Networks": [{"Target": format!("n{overlay}")}],
        },
        "EndpointSpec": {"Ports": ports},
    })
}
