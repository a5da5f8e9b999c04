//! What goes wrong, in an order that a seed gives, and the wait until every name tells the truth again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use berth_harness::{Berth, until};
use nix::sys::signal::Signal;

use crate::elections::Candidates;
use crate::hosts::{HOSTS, Hosts, ttl};
use crate::locks::Contenders;
use crate::look::{Found, Questions, Seen, Watchman, by_dns, by_http};
use crate::owners::{Owner, Owners};

/// What a machine with other things to do may add.
const BUSY: Duration = Duration::from_secs(20);
/// Most things that go wrong between two quiet points.
const AT_ONCE: usize = 4;
/// Instances of a service: few enough for one datagram.
const INSTANCES: usize = 10;

/// In this time every name tells the truth after whatever happened.
fn promised() -> Duration {
    Duration::from_secs(ttl() + 1)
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

/// What happened so far.
pub(crate) struct Story {
    watchman: Watchman,
    contenders: Contenders,
    candidates: Candidates,
    hosts: Hosts,
    random: fastrand::Rng,
    containers: Vec<Container>,
    /// Containers that there are to be, about.
    wanted: usize,
    made: usize,
    /// Names that led somewhere at the last quiet point.
    known: BTreeSet<String>,
    owners: Owners,
    times: Vec<Duration>,
    deeds: BTreeMap<&'static str, usize>,
}

/// How an answer differs from what should be.
#[derive(Default)]
struct Difference(RefCell<String>);

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the truth: {}", self.0.borrow())
    }
}

impl Difference {
    fn note<T>(&self, text: String) -> Option<T> {
        *self.0.borrow_mut() = text;
        None
    }
}

impl Story {
    pub(crate) fn new(berth: &Berth, hosts: Hosts, seed: u64, each: usize) -> Story {
        let owners = Owners::default();
        let (contenders, candidates) = (hosts.contend(berth), hosts.elect(berth));
        let watchman = hosts.within(|| Watchman::start(owners.clone()));
        Story {
            watchman,
            contenders,
            candidates,
            hosts,
            random: fastrand::Rng::with_seed(seed),
            containers: Vec::new(),
            wanted: each * usize::from(HOSTS),
            made: 0,
            known: BTreeSet::new(),
            owners,
            times: Vec::new(),
            deeds: BTreeMap::new(),
        }
    }

    /// Starts all containers.
    pub(crate) fn fill(&mut self) {
        for host in (0..HOSTS).cycle().take(self.wanted) {
            self.run(host);
        }
    }

    fn run(&mut self, host: u8) {
        self.made += 1;
        let name = format!("c{}", self.made);
        let service = format!("s{}", self.made % self.wanted.div_ceil(INSTANCES).max(2));
        let body = format!(
            "{{\"Image\":\"app\",\"Cmd\":[\"sleep\",\"100000\"],\"Env\":[\"SERVICE_NAME={service}\"],\
             \"ExposedPorts\":{{\"80/tcp\":{{}}}},\"StopSignal\":\"SIGKILL\"}}"
        );
        let made = self
            .hosts
            .ask(host, "POST", &format!("/containers/create?name={name}"), &body);
        self.containers.push(Container {
            host,
            id: made["Id"].as_str().unwrap().to_owned(),
            name,
            service,
            address: None,
        });
        self.begin(self.containers.len() - 1);
    }

    /// Starts a container that does not run.
    fn begin(&mut self, at: usize) {
        let Container { host, id, .. } = &self.containers[at];
        self.hosts
            .ask(*host, "POST", &format!("/containers/{id}/start"), "");
        self.note(at);
    }

    /// A container runs, maybe at another address than before.
    fn note(&mut self, at: usize) {
        let container = &mut self.containers[at];
        let address = self.hosts.address(container.host, &container.id);
        container.address = Some(address);
        let names = BTreeSet::from([container.name.clone(), container.service.clone()]);
        let id = container.id.clone();
        self.owners.note(address, Owner { id, names });
    }

    /// Asks the engine for what ends a container.
    fn end(&mut self, at: usize, method: &str, how: &str) {
        let container = &mut self.containers[at];
        if let Some(address) = container.address.take() {
            self.owners.forget(address);
        }
        let target = format!("/containers/{}{how}", container.id);
        self.hosts.ask(container.host, method, &target, "");
    }

    /// Some things go wrong, one after the other.
    pub(crate) fn go_wrong(&mut self) {
        for _ in 0..self.random.usize(1..=AT_ONCE) {
            let what = if self.random.bool() {
                self.change_containers()
            } else {
                self.break_host()
            };
            *self.deeds.entry(what).or_default() += 1;
        }
        for what in [self.disturb_lock(), self.disturb_election()] {
            *self.deeds.entry(what).or_default() += 1;
        }
    }

    /// Whoever may hold the lock is killed, or stands still until the next time.
    fn disturb_lock(&mut self) -> &'static str {
        for host in 0..HOSTS {
            self.contenders.signal(host, Signal::SIGCONT);
        }
        let (host, signal) = self.victim();
        self.contenders.signal(host, signal);
        if signal == Signal::SIGKILL {
            "client of the lock killed"
        } else {
            "client of the lock stopped"
        }
    }

    /// The same for whoever may lead.
    fn disturb_election(&mut self) -> &'static str {
        for host in 0..HOSTS {
            self.candidates.signal(host, Signal::SIGCONT);
        }
        let (host, signal) = self.victim();
        self.candidates.signal(host, signal);
        if signal == Signal::SIGKILL {
            "candidate killed"
        } else {
            "candidate stopped"
        }
    }

    fn victim(&mut self) -> (u8, Signal) {
        let signals = [Signal::SIGKILL, Signal::SIGSTOP];
        (self.random.u8(0..HOSTS), signals[self.random.usize(0..2)])
    }

    fn change_containers(&mut self) -> &'static str {
        let up = |host: u8| !self.hosts.trouble(host).engine_down;
        let hosts: Vec<u8> = (0..HOSTS).filter(|host| up(*host)).collect();
        let reached = |(at, container): (usize, &Container)| up(container.host).then_some(at);
        let reached: Vec<usize> = self.containers.iter().enumerate().filter_map(reached).collect();
        let (Some(host), at) = (self.random.choice(hosts), self.random.choice(reached)) else {
            return "no engine to ask";
        };
        let Some(at) = at.filter(|_| self.containers.len() >= self.wanted) else {
            self.run(host);
            return "container started";
        };
        let runs = self.containers[at].address.is_some();
        match self.random.u8(0..5) {
            _ if !runs => {
                self.begin(at);
                "container started again"
            }
            0 => {
                self.end(at, "POST", "/stop?t=0");
                "container stopped"
            }
            1 => {
                self.end(at, "POST", "/kill");
                "container killed"
            }
            2 => {
                self.end(at, "POST", "/restart?t=0");
                self.note(at);
                "container restarted"
            }
            3.. => {
                self.end(at, "DELETE", "?force=1");
                self.containers.swap_remove(at);
                "container removed"
            }
        }
    }

    fn break_host(&mut self) -> &'static str {
        let host = self.random.u8(0..HOSTS);
        let trouble = self.hosts.trouble(host);
        let (killed, may_lose_one) = (self.random.bool(), self.hosts.may_lose_one());
        match self.random.u8(0..6) {
            0 | 1 if !trouble.engine_down => {
                self.hosts.end_engine(host, killed);
                if killed { "engine killed" } else { "engine stopped" }
            }
            2 | 3 if may_lose_one => {
                self.hosts.end_member(host, killed);
                if killed { "member killed" } else { "member stopped" }
            }
            4 if may_lose_one => {
                self.hosts.cut_off(host);
                "host cut off"
            }
            5 if may_lose_one => {
                self.hosts.cut_off(host);
                self.hosts.end_member(host, true);
                if !trouble.engine_down {
                    self.hosts.end_engine(host, true);
                }
                "host lost"
            }
            _ => {
                self.mend(host);
                "host mended"
            }
        }
    }

    /// Nobody hears a host any more.
    pub(crate) fn cut_off(&mut self, host: u8) {
        self.hosts.cut_off(host);
    }

    /// Whatever is wrong with a host is over.
    pub(crate) fn mend(&mut self, host: u8) {
        self.hosts.mend(host);
    }

    /// What every name should lead to.
    fn truth(&self) -> Found {
        let mut truth = Found::new();
        let found = |container: &&Container| self.hosts.is_found(container.host);
        for container in self.containers.iter().filter(found) {
            let Some(address) = container.address else {
                continue;
            };
            for name in [&container.name, &container.service] {
                truth.entry(name.clone()).or_default().insert(address);
            }
        }
        truth
    }

    /// Nothing happens until everybody who is asked tells the truth about every name.
    pub(crate) fn settle(&mut self) {
        let begun = Instant::now();
        let truth = self.truth();
        let (http, dns) = self.hosts.servers();
        self.known.extend(truth.keys().cloned());
        let names: Vec<String> = self.known.iter().cloned().collect();
        self.watchman.ask_for(Questions {
            http: http.clone(),
            dns: dns.clone(),
            names: names.clone(),
        });
        self.hosts.within(|| {
            let difference = Difference::default();
            until(&difference, promised() + BUSY, || {
                for member in &http {
                    let found = by_http(*member);
                    if found.as_ref() != Some(&truth) {
                        return difference.note(format!("{member} lists {found:?} for {truth:?}"));
                    }
                }
                for (server, name) in dns
                    .iter()
                    .flat_map(|server| names.iter().map(move |name| (server, name)))
                {
                    let (found, wanted) = (by_dns(*server, name), truth.get(name).cloned());
                    if found.as_ref() != Some(&wanted.clone().unwrap_or_default()) {
                        return difference.note(format!("{server} has {name} at {found:?}, not {wanted:?}"));
                    }
                }
                Some(())
            });
        });
        self.times.push(begun.elapsed());
        self.known = truth.into_keys().collect();
    }

    /// What happened, and how long it took until that was known everywhere.
    pub(crate) fn report(&self) -> String {
        let mut times = self.times.clone();
        times.sort_unstable();
        let promised = promised();
        let late = times.iter().filter(|time| **time > promised).count();
        format!(
            "{} quiet points, the truth after {:?} (median) to {:?}, {late} later than {promised:?}; {:?}",
            times.len(),
            times[times.len() / 2],
            times[times.len() - 1],
            self.deeds
        )
    }

    /// Removes everything, and fails if any answer named another service's address.
    pub(crate) fn finish(self) {
        let turns = self.contenders.finish();
        let leaders = self.candidates.finish();
        println!("{turns} turns at the lock, {leaders} leaders");
        assert!(turns > 0 && leaders > 0);
        let Seen { answers, strangers } = self.watchman.end();
        println!("{answers} answers in between");
        self.hosts.finish();
        assert!(answers > 0);
        assert!(strangers.is_empty(), "{}", strangers.join("\n"));
    }
}
