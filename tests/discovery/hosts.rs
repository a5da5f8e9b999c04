//! Three hosts on a network of their own, each with a member of one store and an engine.

use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use berth_harness::{Berth, Cluster, Engine, Lan, Scratch, busybox_rootfs, request_unix, rounds};
use serde_json::Value;

use crate::elections::Candidates;
use crate::locks::Contenders;

/// How many hosts there are: one may be lost.
pub(crate) const HOSTS: u8 = 3;

/// Where DNS answers on each host: its member, and its engine.
const MEMBER_DNS_PORT: u16 = 5300;
const ENGINE_DNS_PORT: u16 = 5301;
const JSON: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// Seconds that a key lives without its engine. Few make a short test; with `BERTH_TEST_FULL` it is the default, for an engine whose
/// member falls silent needs some seconds for another one, and then some for all of its keys.
pub(crate) fn ttl() -> u64 {
    rounds(5, 30)
}

/// What is wrong with a host. A member that is down, and a host that is cut off, are one at a time: the others are a majority.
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

/// Dropping them removes everything.
pub(crate) struct Hosts {
    hosts: Vec<Host>,
    cluster: Cluster,
    lan: Lan,
    _scratch: Scratch,
}

/// The members' URLs.
fn urls(cluster: &Cluster) -> String {
    let urls = cluster.clients().into_iter().map(|at| format!("http://{at}"));
    urls.collect::<Vec<_>>().join(",")
}

impl Hosts {
    /// Starts members, then engines, then imports the image `app` into each.
    pub(crate) fn start(berth: &Berth) -> Hosts {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, HOSTS);
        let dns = format!("0.0.0.0:{MEMBER_DNS_PORT}");
        let cluster = lan.on_bridge(|| {
            let cluster = Cluster::start_at(berth, &scratch, lan.member_endpoints(), &["--listen-dns", &dns]);
            cluster.wait_all_healthy();
            cluster
        });
        let (stores, ttl, dns) = (
            urls(&cluster),
            ttl().to_string(),
            format!("0.0.0.0:{ENGINE_DNS_PORT}"),
        );
        let flags = ["--store", &stores, "--ttl", &ttl, "--listen-dns", &dns];
        let mut hosts = Hosts {
            hosts: Vec::new(),
            cluster,
            lan,
            _scratch: scratch,
        };
        for at in 0..HOSTS {
            let scratch = Scratch::new();
            let engine = hosts.lan.on_host(at, || Engine::start(berth, &scratch, &flags));
            let rootfs = std::fs::read(busybox_rootfs(scratch.path())).unwrap();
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

    /// Whether no member is down or cut off, so that one may be.
    pub(crate) fn may_lose_one(&self) -> bool {
        self.hosts
            .iter()
            .all(|host| !host.faults.member_down && !host.faults.isolated)
    }

    /// Whether what runs there is to be found.
    pub(crate) fn is_discoverable(&self, host: u8) -> bool {
        let faults = self.faults(host);
        !faults.engine_down && !faults.isolated
    }

    /// Who answers for services now, by HTTP and by DNS. A host that is cut off tells what it knew, and is not asked.
    pub(crate) fn servers(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let (mut http, mut dns) = (Vec::new(), Vec::new());
        for host in (0..HOSTS).filter(|host| !self.faults(*host).isolated) {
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

    /// Starts clients on all hosts that take turns at a lock.
    pub(crate) fn start_lock_clients(&self, berth: &Berth) -> Contenders {
        let hosts: Vec<String> = (0..HOSTS).map(|host| self.lan.host(host)).collect();
        Contenders::start(berth, &hosts, &urls(&self.cluster))
    }

    /// Starts clients on all hosts that stand for an election.
    pub(crate) fn start_candidates(&self, berth: &Berth) -> Candidates {
        let hosts: Vec<String> = (0..HOSTS).map(|host| self.lan.host(host)).collect();
        Candidates::start(berth, &hosts, &urls(&self.cluster))
    }

    /// Runs `work` where every host is reached.
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.lan.on_bridge(work)
    }

    /// Asks an engine that is up.
    pub(crate) fn request(&self, host: u8, method: &str, target: &str, body: &str) -> Value {
        let target = format!("/v1.41{target}");
        let response = request_unix(&self.socket(host), method, &target, &JSON, body.as_bytes()).unwrap();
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
        found["NetworkSettings"]["IPAddress"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    }

    /// An engine ends; its containers run on.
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

    /// A member ends.
    pub(crate) fn stop_member(&mut self, host: u8, killed: bool) {
        self.hosts[usize::from(host)].faults.member_down = true;
        if killed {
            self.cluster.kill(usize::from(host));
        } else {
            self.cluster.stop(usize::from(host));
        }
    }

    /// Nobody hears a host any more.
    pub(crate) fn isolate(&mut self, host: u8) {
        self.hosts[usize::from(host)].faults.isolated = true;
        self.lan.isolate(host);
    }

    /// Whatever is wrong with a host is over.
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
            self.lan.on_bridge(|| cluster.wait_healthy(usize::from(host)));
        }
    }

    /// Stops all engines with their containers, and fails when anything of them is left.
    pub(crate) fn finish(mut self) {
        for host in 0..HOSTS {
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
        for host in 0..HOSTS {
            // An engine is removed where it runs. After a failed start there are fewer.
            let entry = self.hosts.get_mut(usize::from(host));
            let engine = entry.and_then(|entry| entry.engine.take());
            // One that cannot be removed must not keep the others.
            let removed = catch_unwind(AssertUnwindSafe(|| self.lan.on_host(host, || drop(engine))));
            if removed.is_err() {
                println!("the engine of host {host} was not removed");
            }
        }
    }
}
