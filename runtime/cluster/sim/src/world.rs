//! The simulation's state and event queue.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use berth_cluster_model::{LocalState, State};
use berth_wire::cluster::HostDocument;
use berth_wire::ids::{ContainerId, HostId};
use fastrand::Rng;

use crate::clients::ExpectedContainer;
use crate::injected_bug::InjectedBug;
use crate::invariants::Violation;
use crate::keyspace::Keyspace;
use crate::nemesis::Scenario;
use crate::network::{RequestOrigin, StoreRequest, StoreResponse};
use crate::overlay::{HostNetworking, Underlay};
use crate::process::DaemonProcess;
use crate::run::Options;

/// Bytes in a gibibyte.
pub(crate) const GIB: u64 = 1 << 30;

/// A simulated host: the state that survives a daemon restart.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) id: HostId,
    pub(crate) document: HostDocument,
    /// Bytes of memory reserved by local (non-cluster) containers.
    pub(crate) local_reserved_memory: u64,
    pub(crate) process: Option<DaemonProcess>,
    /// The host's local state: its container records, images and recorded failures. The failures are cleared
    /// when the daemon starts.
    pub(crate) local: LocalState,
    /// IDs of the containers running on this host.
    pub(crate) running: BTreeSet<ContainerId>,
    /// Containers that, after a reboot, wait to restart until the cluster confirms that they still belong to this host.
    pub(crate) waiting: BTreeSet<ContainerId>,
    /// Kill deadlines of the containers that must never run on two hosts, on this host's own clock. Renewing
    /// the host's lease extends them.
    pub(crate) deadlines: BTreeMap<ContainerId, Duration>,
    /// The previous daemon's last cluster state, used to find the containers pinned to this host.
    pub(crate) last_state: Rc<State>,
    /// The host is permanently lost.
    pub(crate) is_gone: bool,
    pub(crate) paused_until: u64,
    /// The host is partitioned from the store until this time.
    pub(crate) partitioned_until: u64,
    /// The host's watch stalls until this time, while its requests still get through.
    pub(crate) watch_stalled_until: u64,
    /// Until this time, the host's engine fails to fetch images and to create or start containers.
    pub(crate) broken_until: u64,
    pub(crate) network: HostNetworking,
}

impl Host {
    fn new(document: HostDocument, local_reserved_memory: u64) -> Self {
        Self {
            id: HostId::new(&document.id),
            document,
            local_reserved_memory,
            process: None,
            local: LocalState::default(),
            running: BTreeSet::new(),
            waiting: BTreeSet::new(),
            deadlines: BTreeMap::new(),
            last_state: Rc::default(),
            is_gone: false,
            paused_until: 0,
            partitioned_until: 0,
            watch_stalled_until: 0,
            broken_until: 0,
            network: HostNetworking::default(),
        }
    }
}

/// What a step of the agent of placed containers concerns.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StepSubject {
    /// The whole host, which confirms its containers after a restore.
    Host,
    Container(ContainerId),
}

impl StepSubject {
    /// Takes the ID that [`berth_cluster_model::Agent::reconcile`] returns with a step.
    pub(crate) fn new(container: Option<ContainerId>) -> Self {
        container.map_or(Self::Host, Self::Container)
    }

    pub(crate) fn container(&self) -> Option<&ContainerId> {
        match self {
            Self::Host => None,
            Self::Container(id) => Some(id),
        }
    }
}

/// Traces show the container's ID, and nothing for the host.
impl fmt::Display for StepSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.container().map_or("", ContainerId::as_str))
    }
}

impl fmt::Debug for StepSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// An event delivered to a host's daemon.
#[derive(Debug)]
pub(crate) enum DaemonEvent {
    Renew,
    /// Makes the daemon notice at once that its host lease is gone, and reacquire it.
    ReacquireLease,
    RenewAnnouncer,
    AdvanceWatch,
    Poll,
    Publish,
    Network,
    Done(StepSubject),
    Response(RequestOrigin, StoreResponse),
}

#[derive(Debug)]
pub(crate) enum Event {
    /// Wakes a daemon, identified by host index and process number.
    Wake(usize, u64, DaemonEvent),
    Arrive(Rc<StoreRequest>, bool),
    Boot(usize),
    /// Timer event on which the given host's keeper kills containers whose lease-based deadline has passed.
    Deadline(usize),
    Load,
    NetworkLoad,
    Poll(ContainerId),
    Fault,
    /// Event that takes a backup of the simulated store, or restores the last one.
    Backup,
    HostFault(usize),
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    pub(crate) scenario: Scenario,
    pub(crate) injected_bug: Option<InjectedBug>,
    pub(crate) keyspace: Keyspace,
    pub(crate) backup: Option<Keyspace>,
    /// The store has no quorum before this time.
    pub(crate) quorum_at: u64,
    pub(crate) hosts: Vec<Host>,
    pub(crate) underlay: Underlay,
    /// The state that clients expect each container to be in, by container ID.
    pub(crate) expectations: BTreeMap<ContainerId, ExpectedContainer>,
    /// Set once the cluster should have converged. From then on, any store write violates an invariant.
    pub(crate) is_quiet: bool,
    pub(crate) violation: Option<Violation>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) trace: Option<Vec<String>>,
    queue: BTreeMap<(u64, u64), Event>,
    serial: u64,
}

/// The ID of the host with this index.
pub(crate) fn host_id(index: usize) -> HostId {
    HostId::new(&format!("h{index}"))
}

/// The ID of the container that clients have requested after `number` others.
pub(crate) fn container_id(number: usize) -> ContainerId {
    ContainerId::new(&format!("c{number}"))
}

/// Parses a host's index from its ID.
pub(crate) fn host_index(host: &HostId) -> usize {
    let digits = host.as_str().trim_start_matches('h');
    digits.parse().expect("the id of a host")
}

impl World {
    pub(crate) fn new(options: Options) -> Self {
        let mut rng = Rng::with_seed(options.seed);
        let count = if options.is_large { 1_000 } else { rng.usize(3..=12) };
        let hosts = (0..count).map(|number| {
            let document = HostDocument {
                id: host_id(number).to_string(),
                name: format!("h{number}"),
                cpus: 4,
                memory: rng.u64(3..=8) * GIB,
                is_member: number < 3,
                labels: [("disk".to_owned(), ["ssd", "hdd"][rng.usize(..2)].to_owned())].into(),
                takes_containers: true,
                ..HostDocument::default()
            };
            let local_reserved_memory = rng.u64(..2) * GIB;
            Host::new(document, local_reserved_memory)
        });
        Self {
            hosts: hosts.collect(),
            underlay: Underlay::default(),
            now: 0,
            scenario: Scenario::new(&mut rng, options.is_large),
            rng,
            injected_bug: options.injected_bug,
            keyspace: Keyspace::default(),
            backup: None,
            quorum_at: 0,
            expectations: BTreeMap::new(),
            is_quiet: false,
            violation: None,
            counts: BTreeMap::new(),
            trace: options.is_traced.then(Vec::new),
            queue: BTreeMap::new(),
            serial: 0,
        }
    }

    /// Returns a new unique number.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn schedule_event(&mut self, delay: u64, event: Event) {
        let key = (self.now + delay, self.next_serial());
        self.queue.insert(key, event);
    }

    /// Schedules an event for the host's running daemon. The event is discarded if the daemon restarts first.
    pub(crate) fn schedule_daemon_event(&mut self, host: usize, delay: u64, wake: DaemonEvent) {
        if let Some(process) = &self.hosts[host].process {
            self.schedule_event(delay, Event::Wake(host, process.number, wake));
        }
    }

    pub(crate) fn percent_chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    /// Returns true with the given probability, but never after fault injection has stopped.
    pub(crate) fn should_inject_fault(&mut self, percent: u32) -> bool {
        self.now < self.scenario.faults_end_at && self.percent_chance(percent)
    }

    /// A random fault duration, capped at the end of fault injection.
    pub(crate) fn fault_duration(&mut self, range: Range<u64>) -> u64 {
        self.rng
            .u64(range)
            .min(self.scenario.faults_end_at.saturating_sub(self.now))
    }

    pub(crate) fn count_event(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
    }

    pub(crate) fn trace_line(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>6} {}", self.now, line()));
        }
    }

    /// Counts and traces an event that affects a host or container.
    pub(crate) fn count_and_trace_event(&mut self, label: &'static str, subject: impl fmt::Display) {
        self.count_event(label);
        self.trace_line(|| format!("{label}: {subject}"));
    }

    pub(crate) fn run_until(&mut self, end: u64) {
        while self.violation.is_none() {
            let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end) else {
                return self.advance_time(end);
            };
            let ((time, _), event) = entry.remove_entry();
            self.advance_time(time);
            match event {
                Event::Wake(host, number, wake) => self.deliver_daemon_event(host, number, wake),
                Event::Arrive(message, sends_response) => self.handle_request(&message, sends_response),
                Event::Boot(host) => self.start_process(host),
                Event::Deadline(host) => self.kill_overdue_containers(host),
                Event::Load => self.generate_load(),
                Event::NetworkLoad => self.generate_network_load(),
                Event::Poll(id) => self.start_when_created(&id),
                Event::Backup => self.back_up_or_restore(),
                Event::Fault => self.inject_fault(),
                Event::HostFault(host) => self.inject_host_fault(host),
            }
        }
    }

    /// Advances the simulated time and expires keys. The store's TTL clock advances only while there is a quorum.
    fn advance_time(&mut self, time: u64) {
        self.keyspace.time += time.saturating_sub(self.now.max(self.quorum_at));
        self.now = time;
        if self.now >= self.quorum_at {
            self.expire_keys();
        }
    }
}
