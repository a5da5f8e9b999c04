//! Three hosts on a private network, each running a store member and an engine.

use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use berth_harness::{Berth, Cluster, Engine, Lan, Scratch, request_unix, short_or_full, write_busybox_rootfs};
use serde_json::Value;

use crate::elections::Candidates;
use crate::locks::LockContenders;

/// Number of test hosts. With three, the store keeps quorum when one fails.
pub(crate) const HOST_COUNT: u8 = 3;

/// The port on which each host's store member serves DNS. Its engine uses `ENGINE_DNS_PORT`.
const MEMBER_DNS_PORT: u16 = 5300;
const ENGINE_DNS_PORT: u16 = 5301;
const JSON_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// TTL of service registrations in seconds, short to keep the test fast. With `BERTH_TEST_FULL` it is Berth's
/// default TTL, because an engine needs several seconds to switch away from an unresponsive store member and
/// renew all its keys.
pub(crate) fn registration_ttl_secs() -> u64 {
    short_or_full(5, 30)
}

/// A host's active faults. At most one host is partitioned or has its member down at a time, which preserves quorum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HostFaults {
    pub(crate) engine_down: bool,
    pub(crate) member_down: bool,
    pub(crate) isolated: bool,
}

struct Host {
    scratch: Scratch,
    engine: Option<Engine>,
    faults: HostFaults,
}

/// The test hosts. Everything is torn down on drop.
pub(crate) struct Hosts {
    hosts: Vec<Host>,
    cluster: Cluster,
    lan: Lan,
    _scratch: Scratch,
}

/// Returns the store members' client URLs, separated by commas.
fn member_client_urls(cluster: &Cluster) -> String {
    let urls = cluster.clients().into_iter().map(|at| format!("http://{at}"));
    urls.collect::<Vec<_>>().join(",")
}

impl Hosts {
    /// Starts a store member and then an engine on each host, and imports the test image `app` into every engine.
    pub(crate) fn start(berth: &Berth) -> Hosts {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, HOST_COUNT);
        let dns = format!("0.0.0.0:{MEMBER_DNS_PORT}");
        let cluster = lan.run_in_bridge_netns(|| {
            let cluster = Cluster::start_at(berth, &scratch, lan.member_endpoints(), &["--listen-dns", &dns]);
            cluster.wait_all_healthy();
            cluster
        });
        let (stores, ttl, dns) = (
            member_client_urls(&cluster),
            registration_ttl_secs().to_string(),
            format!("0.0.0.0:{ENGINE_DNS_PORT}"),
        );
        let flags = ["--store", &stores, "--ttl", &ttl, "--listen-dns", &dns];
        let mut hosts = Hosts {
            hosts: Vec::new(),
            cluster,
            lan,
            _scratch: scratch,
        };
        for at in 0..HOST_COUNT {
            let scratch = Scratch::new();
            let engine = hosts.lan.on_host(at, || Engine::start(berth, &scratch, &flags));
            let rootfs = std::fs::read(write_busybox_rootfs(scratch.path())).unwrap();
            hosts.hosts.push(Host {
                scratch,
                engine: Some(engine),
                faults: HostFaults::default(),
            });
            let tar = [("Content-Type", "application/x-tar")];
            let target = "/v1.41/images/create?fromSrc=-&repo=app&tag=latest";
            let response = request_unix(&hosts.socket(at), "POST", target, &tar, &rootfs).unwrap();
            assert_eq!(response.status, 200, "{}", response.text());
        }
        hosts
    }

    fn socket(&self, host: u8) -> PathBuf {
        self.hosts[usize::from(host)].scratch.join("berth.sock")
    }

    pub(crate) fn faults(&self, host: u8) -> HostFaults {
        self.hosts[usize::from(host)].faults
    }

    /// Whether all store members are up and connected, so that one can fail without losing quorum.
    pub(crate) fn can_tolerate_member_failure(&self) -> bool {
        self.hosts
            .iter()
            .all(|host| !host.faults.member_down && !host.faults.isolated)
    }

    /// Whether the host's containers should be discoverable.
    pub(crate) fn is_discoverable(&self, host: u8) -> bool {
        let faults = self.faults(host);
        !faults.engine_down && !faults.isolated
    }

    /// The HTTP and DNS servers to query now. Partitioned hosts are excluded, because they serve stale data.
    pub(crate) fn reachable_lookup_servers(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let (mut http, mut dns) = (Vec::new(), Vec::new());
        for host in (0..HOST_COUNT).filter(|host| !self.faults(*host).isolated) {
            let address = self.lan.address(host);
            if !self.faults(host).member_down {
                http.push(self.cluster.client(usize::from(host)));
                dns.push(SocketAddr::new(address, MEMBER_DNS_PORT));
            }
            if !self.faults(host).engine_down {
                dns.push(SocketAddr::new(address, ENGINE_DNS_PORT));
            }
        }
        (http, dns)
    }

    /// Starts a client on each host, all contending for one lock.
    pub(crate) fn start_lock_clients(&self, berth: &Berth) -> LockContenders {
        let hosts: Vec<String> = (0..HOST_COUNT).map(|host| self.lan.host_netns(host)).collect();
        LockContenders::start(berth, &hosts, &member_client_urls(&self.cluster))
    }

    /// Starts an election candidate on each host.
    pub(crate) fn start_candidates(&self, berth: &Berth) -> Candidates {
        let hosts: Vec<String> = (0..HOST_COUNT).map(|host| self.lan.host_netns(host)).collect();
        Candidates::start(berth, &hosts, &member_client_urls(&self.cluster))
    }

    /// Runs `work` in a network namespace that can reach every host.
    pub(crate) fn run_in_bridge_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.lan.run_in_bridge_netns(work)
    }

    /// Sends a Docker API request to a running engine.
    pub(crate) fn request(&self, host: u8, method: &str, target: &str, body: &str) -> Value {
        let target = format!("/v1.41{target}");
        let response = request_unix(&self.socket(host), method, &target, &JSON_HEADERS, body.as_bytes()).unwrap();
        assert!(
            response.status < 300,
            "host {host}, {method} {target} {body}: {} {}",
            response.status,
            response.text()
        );
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// The address of a running container.
    pub(crate) fn address(&self, host: u8, id: &str) -> IpAddr {
        let found = self.request(host, "GET", &format!("/containers/{id}/json"), "");
        found["NetworkSettings"]["IPAddress"].as_str().unwrap().parse().unwrap()
    }

    /// Stops or kills an engine; its containers keep running.
    pub(crate) fn stop_engine(&mut self, host: u8, killed: bool) {
        let entry = &mut self.hosts[usize::from(host)];
        entry.faults.engine_down = true;
        let engine = entry.engine.as_mut().unwrap();
        if killed {
            engine.kill();
        } else {
            engine.stop();
        }
    }

    /// Stops or kills a member.
    pub(crate) fn stop_member(&mut self, host: u8, killed: bool) {
        self.hosts[usize::from(host)].faults.member_down = true;
        if killed {
            self.cluster.kill(usize::from(host));
        } else {
            self.cluster.stop(usize::from(host));
        }
    }

    /// Partitions a host from the network.
    pub(crate) fn isolate(&mut self, host: u8) {
        self.hosts[usize::from(host)].faults.isolated = true;
        self.lan.isolate(host);
    }

    /// Heals all faults of a host.
    pub(crate) fn heal(&mut self, host: u8) {
        let entry = &mut self.hosts[usize::from(host)];
        let faults = std::mem::take(&mut entry.faults);
        if faults.isolated {
            self.lan.heal();
        }
        if faults.member_down {
            self.cluster.restart(usize::from(host));
        }
        if faults.engine_down {
            let engine = entry.engine.as_mut().unwrap();
            self.lan.on_host(host, || engine.restart());
        }
        if faults.member_down {
            let cluster = &self.cluster;
            self.lan.run_in_bridge_netns(|| cluster.wait_healthy(usize::from(host)));
        }
    }

    /// Stops all engines and their containers, and fails if any resources leaked.
    pub(crate) fn finish(mut self) {
        for host in 0..HOST_COUNT {
            let engine = self.hosts[usize::from(host)].engine.as_mut().unwrap();
            self.lan.on_host(host, || {
                engine.teardown();
                engine.leftovers().expect_none();
            });
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in 0..HOST_COUNT {
            // Each engine is torn down in its own network namespace. After a failed start, some hosts are missing.
            let entry = self.hosts.get_mut(usize::from(host));
            let engine = entry.and_then(|entry| entry.engine.take());
            // Catch panics, so that one engine's failed teardown does not skip the remaining engines.
            let removed = catch_unwind(AssertUnwindSafe(|| self.lan.on_host(host, || drop(engine))));
            if removed.is_err() {
                println!("the engine of host {host} was not removed");
            }
        }
    }
}
