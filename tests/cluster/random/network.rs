//! Reachability and isolation of the running containers, for the seeds that switch the cluster network on.

use std::time::Duration;

use serde_json::Value;

use super::RandomClusterTest;
use super::lookups::children;
use super::services::is_task;
use crate::network::sockets::{Namespace, Pairs, deliveries, pairs};
use crate::network::{are_paths_published, expect_that, host_report, is_in};
use crate::processes::{SleepProcess, sleep_processes};

const NETWORKS: [&str; 3] = ["bridge", "red", "blue"];
/// How long one survey waits for datagrams. Those that must arrive get further surveys.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(300);

/// A running container.
struct Instance {
    process: SleepProcess,
    namespace: Namespace,
}

impl RandomClusterTest {
    /// Creates the overlays and two containers in each network, so that even the first fault has witnesses.
    pub(super) fn populate_networks(&mut self) {
        for name in &NETWORKS[1..] {
            self.hosts.docker(0)[0].ok(&["network", "create", "-d", "overlay", name]);
        }
        expect_that(
            || self.stored_tunnels(),
            |tunnels| are_paths_published(tunnels, self.count.into()),
        );
        for _ in 0..2 * NETWORKS.len() {
            self.serial += 1;
            self.run_container(0);
        }
        self.assert_full_reachability();
    }

    fn stored_tunnels(&self) -> Vec<Value> {
        let config = std::fs::read(self.hosts.path(0, "data/cluster/host.json")).unwrap();
        let config: Value = serde_json::from_slice(&config).unwrap();
        let header = format!("Berth-Hosts-Key: {}", config["key"].as_str().unwrap());
        let listing = self.read_store(0, "/v2/keys/_berth/cluster/tunnels", &["-H", &header]);
        children(&listing["node"])
            .map(|node| serde_json::from_str(node["value"].as_str().unwrap()).unwrap())
            .collect()
    }

    /// Consecutive containers share a network, as they tend to land on different hosts.
    pub(super) fn network_of(&self, marker: u32) -> &'static str {
        let index = if self.has_network { (marker / 2).div_ceil(2) } else { 0 };
        NETWORKS[index as usize % NETWORKS.len()]
    }

    /// Sends datagrams between all running containers, and fails if one crosses networks. Of the selected pairs
    /// within a network, returns those that delivered and those that did not.
    fn survey(&self, select: impl Fn(&Instance, &Instance) -> bool) -> (Pairs, Pairs) {
        let open = |process: SleepProcess| {
            let name = format!(
                "{}/{}/host{}/{}",
                self.network_of(process.marker),
                process.marker,
                process.host,
                process.pid
            );
            Namespace::of_process(&name, process.pid).map(|namespace| Instance { process, namespace })
        };
        let instances: Vec<Instance> = sleep_processes(&self.cgroups)
            .into_iter()
            .filter(|process| !is_task(process))
            .filter_map(open)
            .collect();
        let all: Vec<&Namespace> = instances.iter().map(|instance| &instance.namespace).collect();
        // Two instances of a container share an address, so only one of them is reachable.
        let only_instance = |namespace: &Namespace| {
            let found = instances
                .iter()
                .find(|instance| instance.namespace.name == namespace.name)?;
            let count = instances
                .iter()
                .filter(|other| other.process.marker == found.process.marker)
                .count();
            (count == 1).then_some(found)
        };
        let share_network = |from: &str, to: &str| from.split('/').next() == to.split('/').next();
        let awaited = pairs(&all, |from, to| {
            share_network(&from.name, &to.name)
                && only_instance(from)
                    .zip(only_instance(to))
                    .is_some_and(|(from, to)| select(from, to))
        });
        let delivered = deliveries(&all, &awaited, SURVEY_TIMEOUT);
        for (from, to) in &delivered {
            assert!(share_network(from, to), "{from} reaches {to}");
        }
        (&awaited & &delivered, &awaited - &delivered)
    }

    #[track_caller]
    fn expect_reachable(&self, select: impl Fn(&Instance, &Instance) -> bool) {
        let (delivered, _) = expect_that(|| self.survey(&select), |(_, missing)| missing.is_empty());
        self.log(&format!("{} pairs of containers reach each other", delivered.len()));
    }

    fn is_path_intact(&self, from: &Instance, to: &Instance) -> bool {
        let is_intact = |host: &u8| self.usable_hosts().contains(host) && !self.disconnected.contains(host);
        [from.process.host, to.process.host].iter().all(is_intact)
    }

    pub(super) fn working_pairs(&self) -> Pairs {
        self.survey(|from, to| self.is_path_intact(from, to)).0
    }

    /// Whatever a fault does to the store or to `berth`, it separates no containers whose hosts are connected.
    pub(super) fn assert_pairs_still_work(&self, before: &Pairs) {
        self.expect_reachable(|from, to| {
            self.is_path_intact(from, to) && before.contains(&(from.namespace.name.clone(), to.namespace.name.clone()))
        });
    }

    /// Without faults, all containers of a network reach each other, except those that a leave made local.
    pub(super) fn assert_full_reachability(&self) {
        expect_that(
            || self.hosts.run_berth(0, &["network", "check"]),
            |output| output.code == 0,
        );
        let reports: Vec<_> = (0..self.count).map(|index| host_report(&self.hosts, index)).collect();
        let is_routed = |Instance { process, namespace }: &Instance| {
            self.network_of(process.marker) != "bridge"
                || is_in(&reports[usize::from(process.host)]["block"], namespace.address)
        };
        self.expect_reachable(|from, to| from.process.host == to.process.host || is_routed(from) && is_routed(to));
    }
}
