//! Injects a seeded random sequence of faults and waits until every service and container name resolves
//! correctly again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use berth_harness::{Berth, until};
use nix::sys::signal::Signal;

use crate::elections::Candidates;
use crate::hosts::{HOST_COUNT, Hosts, registration_ttl_secs};
use crate::locks::LockContenders;
use crate::lookup::{AddressesByName, BackgroundLookups, ProbeResults, ProbeTargets, lookup_dns, lookup_http};
use crate::owners::{AddressOwner, AddressOwners};

/// Extra time allowed for name lookups to become correct after a fault, in case the test machine is busy.
const BUSY_MACHINE_MARGIN: Duration = Duration::from_secs(20);
/// Maximum number of faults to inject before checking again that all service names resolve correctly.
const MAX_FAULTS_PER_ROUND: usize = 4;
/// Instances per service: few enough to fit in one DNS datagram.
const INSTANCES_PER_SERVICE: usize = 10;

/// Time limit after any fault for all service names to resolve correctly again.
fn lookup_recovery_time_limit() -> Duration {
    Duration::from_secs(registration_ttl_secs() + 1)
}

/// A container, with its address while it runs.
#[derive(Debug)]
struct Container {
    host: u8,
    id: String,
    name: String,
    service: String,
    address: Option<IpAddr>,
}

/// The state of a running fault scenario.
pub(crate) struct Scenario {
    prober: BackgroundLookups,
    contenders: LockContenders,
    candidates: Candidates,
    hosts: Hosts,
    random: fastrand::Rng,
    containers: Vec<Container>,
    /// The approximate number of containers that the scenario keeps as it adds and removes them.
    target_count: usize,
    created: usize,
    /// The names that resolved when service lookups were last verified.
    known_names: BTreeSet<String>,
    owners: AddressOwners,
    times: Vec<Duration>,
    fault_counts: BTreeMap<&'static str, usize>,
}

/// The latest service lookup that did not return the expected addresses, shown if the wait times out.
#[derive(Default)]
struct LookupMismatch(RefCell<String>);

impl fmt::Display for LookupMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "correct lookups: {}", self.0.borrow())
    }
}

impl LookupMismatch {
    fn record<T>(&self, text: String) -> Option<T> {
        *self.0.borrow_mut() = text;
        None
    }
}

impl Scenario {
    pub(crate) fn new(berth: &Berth, hosts: Hosts, seed: u64, each: usize) -> Scenario {
        let owners = AddressOwners::default();
        let (contenders, candidates) = (hosts.start_lock_clients(berth), hosts.start_candidates(berth));
        let prober = hosts.run_in_bridge_netns(|| BackgroundLookups::start(owners.clone()));
        Scenario {
            prober,
            contenders,
            candidates,
            hosts,
            random: fastrand::Rng::with_seed(seed),
            containers: Vec::new(),
            target_count: each * usize::from(HOST_COUNT),
            created: 0,
            known_names: BTreeSet::new(),
            owners,
            times: Vec::new(),
            fault_counts: BTreeMap::new(),
        }
    }

    /// Starts all containers.
    pub(crate) fn start_containers(&mut self) {
        for host in (0..HOST_COUNT).cycle().take(self.target_count) {
            self.run_container(host);
        }
    }

    fn run_container(&mut self, host: u8) {
        self.created += 1;
        let name = format!("c{}", self.created);
        let service = format!(
            "s{}",
            self.created % self.target_count.div_ceil(INSTANCES_PER_SERVICE).max(2)
        );
        let body = format!(
            "{{\"Image\":\"app\",\"Cmd\":[\"sleep\",\"100000\"],\"Env\":[\"SERVICE_NAME={service}\"],\
             \"ExposedPorts\":{{\"80/tcp\":{{}}}},\"StopSignal\":\"SIGKILL\"}}"
        );
        let created = self
            .hosts
            .request(host, "POST", &format!("/containers/create?name={name}"), &body);
        self.containers.push(Container {
            host,
            id: created["Id"].as_str().unwrap().to_owned(),
            name,
            service,
            address: None,
        });
        self.start_container(self.containers.len() - 1);
    }

    /// Starts a stopped container.
    fn start_container(&mut self, at: usize) {
        let Container { host, id, .. } = &self.containers[at];
        self.hosts
            .request(*host, "POST", &format!("/containers/{id}/start"), "");
        self.record_address(at);
    }

    /// Records a started container's address, which may have changed.
    fn record_address(&mut self, at: usize) {
        let container = &mut self.containers[at];
        let address = self.hosts.address(container.host, &container.id);
        container.address = Some(address);
        let names = BTreeSet::from([container.name.clone(), container.service.clone()]);
        let id = container.id.clone();
        self.owners.insert(address, AddressOwner { id, names });
    }

    /// Sends the engine a stop, kill, restart or remove request for a container.
    fn stop_container(&mut self, at: usize, method: &str, path_suffix: &str) {
        let container = &mut self.containers[at];
        if let Some(address) = container.address.take() {
            self.owners.remove(address);
        }
        let target = format!("/containers/{}{path_suffix}", container.id);
        self.hosts.request(container.host, method, &target, "");
    }

    /// Injects a few random faults in sequence.
    pub(crate) fn inject_faults(&mut self) {
        for _ in 0..self.random.usize(1..=MAX_FAULTS_PER_ROUND) {
            let fault = if self.random.bool() {
                self.change_containers()
            } else {
                self.inject_host_fault()
            };
            *self.fault_counts.entry(fault).or_default() += 1;
        }
        for fault in [self.kill_or_pause_lock_client(), self.kill_or_pause_candidate()] {
            *self.fault_counts.entry(fault).or_default() += 1;
        }
    }

    /// Sends SIGKILL or SIGSTOP to a random client that competes for the lock, after resuming any that were stopped.
    fn kill_or_pause_lock_client(&mut self) -> &'static str {
        for host in 0..HOST_COUNT {
            self.contenders.signal(host, Signal::SIGCONT);
        }
        let (host, signal) = self.pick_host_and_signal();
        self.contenders.signal(host, signal);
        if signal == Signal::SIGKILL {
            "lock client killed"
        } else {
            "lock client stopped"
        }
    }

    /// Sends SIGKILL or SIGSTOP to a random leader election candidate, after resuming any that were stopped.
    fn kill_or_pause_candidate(&mut self) -> &'static str {
        for host in 0..HOST_COUNT {
            self.candidates.signal(host, Signal::SIGCONT);
        }
        let (host, signal) = self.pick_host_and_signal();
        self.candidates.signal(host, signal);
        if signal == Signal::SIGKILL {
            "candidate killed"
        } else {
            "candidate stopped"
        }
    }

    fn pick_host_and_signal(&mut self) -> (u8, Signal) {
        let signals = [Signal::SIGKILL, Signal::SIGSTOP];
        (self.random.u8(0..HOST_COUNT), signals[self.random.usize(0..2)])
    }

    fn change_containers(&mut self) -> &'static str {
        let up = |host: u8| !self.hosts.faults(host).engine_down;
        let hosts: Vec<u8> = (0..HOST_COUNT).filter(|host| up(*host)).collect();
        let reached = |(at, container): (usize, &Container)| up(container.host).then_some(at);
        let reached: Vec<usize> = self.containers.iter().enumerate().filter_map(reached).collect();
        let (Some(host), at) = (self.random.choice(hosts), self.random.choice(reached)) else {
            return "no engine to ask";
        };
        let Some(at) = at.filter(|_| self.containers.len() >= self.target_count) else {
            self.run_container(host);
            return "container started";
        };
        let runs = self.containers[at].address.is_some();
        match self.random.u8(0..5) {
            _ if !runs => {
                self.start_container(at);
                "container started again"
            }
            0 => {
                self.stop_container(at, "POST", "/stop?t=0");
                "container stopped"
            }
            1 => {
                self.stop_container(at, "POST", "/kill");
                "container killed"
            }
            2 => {
                self.stop_container(at, "POST", "/restart?t=0");
                self.record_address(at);
                "container restarted"
            }
            3.. => {
                self.stop_container(at, "DELETE", "?force=1");
                self.containers.swap_remove(at);
                "container removed"
            }
        }
    }

    fn inject_host_fault(&mut self) -> &'static str {
        let host = self.random.u8(0..HOST_COUNT);
        let faults = self.hosts.faults(host);
        let (killed, may_lose_one) = (self.random.bool(), self.hosts.can_tolerate_member_failure());
        match self.random.u8(0..6) {
            0 | 1 if !faults.engine_down => {
                self.hosts.stop_engine(host, killed);
                if killed { "engine killed" } else { "engine stopped" }
            }
            2 | 3 if may_lose_one => {
                self.hosts.stop_member(host, killed);
                if killed { "member killed" } else { "member stopped" }
            }
            4 if may_lose_one => {
                self.hosts.isolate(host);
                "host cut off"
            }
            5 if may_lose_one => {
                self.hosts.isolate(host);
                self.hosts.stop_member(host, true);
                if !faults.engine_down {
                    self.hosts.stop_engine(host, true);
                }
                "host lost"
            }
            _ => {
                self.heal(host);
                "host recovered"
            }
        }
    }

    /// Partitions a host from the network.
    pub(crate) fn isolate(&mut self, host: u8) {
        self.hosts.isolate(host);
    }

    /// Heals all faults of a host.
    pub(crate) fn heal(&mut self, host: u8) {
        self.hosts.heal(host);
    }

    /// The addresses that each name should resolve to.
    fn expected_addresses(&self) -> AddressesByName {
        let mut expected_addresses = AddressesByName::new();
        let found = |container: &&Container| self.hosts.is_discoverable(container.host);
        for container in self.containers.iter().filter(found) {
            let Some(address) = container.address else {
                continue;
            };
            for name in [&container.name, &container.service] {
                expected_addresses.entry(name.clone()).or_default().insert(address);
            }
        }
        expected_addresses
    }

    /// Waits until every reachable HTTP and DNS server resolves every name correctly.
    pub(crate) fn wait_for_convergence(&mut self) {
        let started = Instant::now();
        let expected_addresses = self.expected_addresses();
        let (http, dns) = self.hosts.reachable_lookup_servers();
        self.known_names.extend(expected_addresses.keys().cloned());
        let names: Vec<String> = self.known_names.iter().cloned().collect();
        self.prober.set_targets(ProbeTargets {
            http: http.clone(),
            dns: dns.clone(),
            names: names.clone(),
        });
        self.hosts.run_in_bridge_netns(|| {
            let difference = LookupMismatch::default();
            until(&difference, lookup_recovery_time_limit() + BUSY_MACHINE_MARGIN, || {
                for member in &http {
                    let found = lookup_http(*member);
                    if found.as_ref() != Some(&expected_addresses) {
                        return difference.record(format!("{member} lists {found:?} for {expected_addresses:?}"));
                    }
                }
                for (server, name) in dns
                    .iter()
                    .flat_map(|server| names.iter().map(move |name| (server, name)))
                {
                    let (found, expected) = (lookup_dns(*server, name), expected_addresses.get(name).cloned());
                    if found.as_ref() != Some(&expected.clone().unwrap_or_default()) {
                        return difference.record(format!("{server} has {name} at {found:?}, not {expected:?}"));
                    }
                }
                Some(())
            });
        });
        self.times.push(started.elapsed());
        self.known_names = expected_addresses.into_keys().collect();
    }

    /// Summarizes the injected faults and convergence times.
    pub(crate) fn format_summary(&self) -> String {
        let mut times = self.times.clone();
        times.sort_unstable();
        let convergence_limit = lookup_recovery_time_limit();
        let late = times.iter().filter(|time| **time > convergence_limit).count();
        format!(
            "{} rounds, converged after {:?} (median) to {:?}, {late} later than {convergence_limit:?}; {:?}",
            times.len(),
            times[times.len() / 2],
            times[times.len() - 1],
            self.fault_counts
        )
    }

    /// Tears everything down, and fails if any lookup returned another service's address.
    pub(crate) fn finish(self) {
        let acquisitions = self.contenders.finish();
        let leaders = self.candidates.finish();
        println!("{acquisitions} lock acquisitions, {leaders} leaders");
        assert!(acquisitions > 0 && leaders > 0);
        let ProbeResults {
            responses,
            wrong_addresses,
        } = self.prober.stop();
        println!("{responses} background lookups");
        self.hosts.finish();
        assert!(responses > 0);
        assert!(wrong_addresses.is_empty(), "{}", wrong_addresses.join("\n"));
    }
}
