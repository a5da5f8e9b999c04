//! HTTP lookups from containers, checked by connecting to every address that they return.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use berth_harness::request;
use serde_json::Value;

use super::RandomClusterTest;
use super::services::is_task;
use super::settings::Setting;
use crate::network::expect_that;
use crate::network::sockets::Namespace;
use crate::processes::{SleepProcess, sleep_processes};

/// The nodes in a v2 directory.
pub(super) fn children(node: &Value) -> impl Iterator<Item = &Value> {
    node["nodes"].as_array().into_iter().flatten()
}

/// The names and addresses in a recursive listing of the prefix.
pub(super) fn registrations(listing: &Value) -> impl Iterator<Item = (&str, SocketAddr)> {
    children(&listing["node"]).flat_map(children).map(|port| {
        let name = port["key"].as_str().and_then(|key| key.rsplit('/').nth(1));
        let address = port["value"].as_str().and_then(|value| value.parse().ok());
        name.zip(address)
            .unwrap_or_else(|| panic!("not a registration: {port}"))
    })
}

/// A running container, whose port 80 responds with its PID.
struct Server {
    process: SleepProcess,
    namespace: Namespace,
}

impl Server {
    fn get_from_keys_api(&self, target: &str) -> Result<Value, String> {
        let hosts = self.process.read_container_file("/etc/hosts").unwrap_or_default();
        let address = hosts
            .lines()
            .find_map(|line| line.strip_suffix("keys.berth.internal")?.trim().parse().ok());
        let address = SocketAddr::new(address.ok_or("has no keys API in /etc/hosts")?, 2379);
        match self.namespace.enter(|| request(address, "GET", target, &[], b"")) {
            Ok(response) if response.status == 200 => Ok(response.json()),
            Ok(response) => Err(format!("gets {}", response.text())),
            Err(error) => Err(format!("gets no response: {error}")),
        }
    }

    /// Connects to an address, and returns the server that responds.
    fn connect<'a>(&self, address: SocketAddr, servers: &'a [Server]) -> Result<&'a SleepProcess, String> {
        let response = match address {
            SocketAddr::V4(address) => self.namespace.tcp(*address.ip(), address.port()),
            SocketAddr::V6(_) => "it has no IPv6".to_owned(),
        };
        let server = servers
            .iter()
            .find(|server| response.split(' ').next() == Some(&server.namespace.name));
        server
            .map(|server| &server.process)
            .ok_or_else(|| format!("finds {address}, and cannot connect: {response}"))
    }
}

impl RandomClusterTest {
    pub(super) fn assert_lookups_from_containers(&self) {
        let mut servers: Vec<Server> = Vec::new();
        let check = || {
            // A container may still return to its host.
            let mut new = sleep_processes(&self.cgroups);
            servers.retain(|server| new.contains(&server.process));
            new.retain(|process| servers.iter().all(|server| server.process != *process));
            servers.extend(new.into_iter().filter_map(|process| {
                let namespace = Namespace::of_process(&process.pid.to_string(), process.pid)?.serving();
                Some(Server { process, namespace })
            }));
            servers.iter().try_for_each(|client| {
                self.check_lookup(client, &servers)
                    .map_err(|error| format!("{:?} {error}", client.process))
            })
        };
        expect_that(check, Result::is_ok).unwrap();
        self.log(&format!("{} containers have looked each other up", servers.len()));
    }

    fn check_lookup(&self, client: &Server, servers: &[Server]) -> Result<(), String> {
        let listing = client.get_from_keys_api(&self.settings.lookup_target())?;
        let mut found = BTreeSet::new();
        for (name, address) in registrations(&listing) {
            let reached = client.connect(address, servers)?;
            let named = self
                .containers
                .iter()
                .find(|container| container.name.as_deref() == Some(name));
            if named.is_some_and(|container| container.marker != reached.marker) {
                return Err(format!("finds {name} at {address}, which leads to {reached:?}"));
            }
            found.insert(reached.pid);
        }
        let mut processes = servers.iter().map(|server| &server.process);
        match processes.find(|process| self.must_find(&client.process, process) && !found.contains(&process.pid)) {
            Some(missing) => Err(format!("does not find {missing:?} in {listing}")),
            None => Ok(()),
        }
    }

    /// Everything publishes its port. Containers have only IPv4, though, so on IPv6 hosts they need a shared network.
    fn must_find(&self, client: &SleepProcess, server: &SleepProcess) -> bool {
        let network = self.network_of(client.marker);
        let is_shared =
            network == self.network_of(server.marker) && (network != "bridge" || client.host == server.host);
        !self.settings.has(Setting::Ipv6) || is_shared && !is_task(client) && !is_task(server)
    }
}
