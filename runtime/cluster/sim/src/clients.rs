//! Clients and operators: they run, stop and remove containers, and drain and rebalance hosts.

use std::rc::Rc;

use berth_cluster_model::{
    LocalResource, Request, ReschedulePolicy, ResourceLocation, Rule, State, force_remove_container, keys,
    propose_rebalance, submit_create_request, submit_move_order, withdraw_request,
};
use berth_wire::cluster::{Availability, HostSettings};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::reasons::Pin;
use berth_wire::transaction::Write;

use crate::network::RequestOrigin;
use crate::process::unconditional_txn;
use crate::world::{Event, GIB, World, container_id, host_id, host_index};

/// Milliseconds after which a simulated client times out and cancels its request.
const CLIENT_TIMEOUT: u64 = 5_000;

/// The container that a client requested, and its currently expected state.
#[derive(Debug, Default)]
pub(crate) struct ExpectedContainer {
    pub(crate) restarts: bool,
    /// The container must never run on two hosts at once.
    pub(crate) is_at_most_once: bool,
    /// Required value of the host's `disk` label.
    pub(crate) disk: Option<&'static str>,
    /// Whether the container must not share a host with any other container that also has anti-affinity.
    pub(crate) has_anti_affinity: bool,
    /// Whether the request to create the container has been written to the store.
    pub(crate) is_accepted: bool,
    /// Whether the container must be running: it was reported as running, and nothing that could stop it has
    /// happened since.
    pub(crate) must_run: bool,
    /// A client has stopped the container.
    pub(crate) is_stopped: bool,
    /// Whether the container is allowed to be missing: a client removed it, or it may have been lost with its
    /// host or in a backup restore.
    pub(crate) may_be_gone: bool,
    origin_host: usize,
    since: u64,
}

fn parse_rule(text: &str) -> Rule {
    Rule::parse(text).expect("a rule")
}

impl World {
    /// Picks a random host; `None` if it is down or paused.
    pub(crate) fn random_live_host(&mut self) -> Option<usize> {
        let host = self.rng.usize(..self.hosts.len());
        self.is_up(host).then_some(host)
    }

    fn is_up(&self, host: usize) -> bool {
        self.hosts[host].process.is_some() && self.now >= self.hosts[host].paused_until
    }

    pub(crate) fn generate_load(&mut self) {
        let is_first = self.expectations.is_empty();
        if is_first && self.scenario.has_backups {
            let delay = self.rng.u64(..1_000);
            self.schedule_event(delay, Event::Backup);
        }
        let actions = if is_first {
            self.scenario.initial_containers
        } else {
            self.scenario.burst
        };
        for _ in 0..actions {
            let Some(host) = self.random_live_host() else {
                continue;
            };
            let state = Rc::clone(&self.daemon_mut(host).state);
            match self.rng.u32(..100) {
                _ if is_first => self.request_container(host, &state, false),
                0..45 => self.request_container(host, &state, false),
                45..70 => self.stop_or_remove_container(host, &state),
                70..90 if self.scenario.has_operator => self.set_availability(host, &state),
                90.. if self.scenario.has_operator => self.request_move(host, &state),
                _ => {}
            }
        }
        if let Some(host) = self.random_live_host().filter(|_| is_first) {
            let state = Rc::clone(&self.daemon_mut(host).state);
            (0..self.scenario.large_group_size).for_each(|_| self.request_container(host, &state, true));
        }
        let max_delay = if self.percent_chance(self.scenario.rapid_action_percent) {
            60
        } else {
            4_000
        };
        let delay = self.rng.u64(1..max_delay);
        if self.now + delay < self.scenario.faults_end_at {
            self.schedule_event(delay, Event::Load);
        }
    }

    /// Provokes a race: requests a new container on a host that has not yet seen that another container has just moved.
    pub(crate) fn race_create_with_move(&mut self, host: usize) {
        if self.is_up(host) {
            let state = Rc::clone(&self.daemon_mut(host).state);
            self.request_container(host, &state, false);
        }
    }

    fn request_container(&mut self, host: usize, state: &State, in_large_group: bool) {
        let number = self.expectations.len();
        let id = container_id(number);
        let mut expectation = ExpectedContainer {
            restarts: self.percent_chance(80),
            is_at_most_once: number % 3 == 1,
            origin_host: host,
            since: self.now,
            ..ExpectedContainer::default()
        };
        let name = if self.percent_chance(12) {
            self.rng.usize(..=number)
        } else {
            number
        };
        let mut request = Request {
            name: format!("n{name}"),
            asked: Some(host_id(host)),
            service: format!("s{}", self.rng.u32(..3)),
            ..Request::default()
        };
        request.image.id = format!("i{}", self.rng.u32(..2));
        self.add_image(host, &request.image.id);
        if in_large_group {
            add_colocation_constraint(&mut request, state, LocalResource::Network("large".to_owned()));
        } else {
            self.randomize_requirements(&mut request, &mut expectation);
            self.randomize_colocation(&mut request, &mut expectation, state);
            request.requirements.overlays = self.random_overlays(state);
        }
        self.count_and_trace_event(
            "requests",
            format_args!(
                "{id} {} {:?} {:?} {expectation:?}",
                request.name, request.requirements, request.pins
            ),
        );
        self.expectations.insert(id.clone(), expectation);
        self.send_transaction(host, RequestOrigin::Other, submit_create_request(&id, &request));
        self.schedule_event(100, Event::Poll(id));
    }

    fn randomize_requirements(&mut self, request: &mut Request, expectation: &mut ExpectedContainer) {
        let reserved = &mut request.requirements.reserved;
        reserved.memory = [0, 0, 1, 2][self.rng.usize(..4)] * GIB;
        reserved.nano_cpus = [0, 0, 0, 1_500_000_000][self.rng.usize(..4)];
        if self.percent_chance(25) {
            reserved.ports.insert(format!("{}/tcp", self.rng.u32(80..82)));
        }
        match self.rng.u32(..20) {
            0..3 => expectation.disk = Some(["ssd", "hdd"][self.rng.usize(..2)]),
            3 => request.constraints.push(parse_rule("disk==~ssd")),
            4 => request.affinities.push(parse_rule("container==n0")),
            5 => request.reschedule = ReschedulePolicy::Always,
            6 => request.reschedule = ReschedulePolicy::Never,
            _ => {}
        }
        request
            .constraints
            .extend(expectation.disk.map(|disk| parse_rule(&format!("disk=={disk}"))));
    }

    fn randomize_colocation(&mut self, request: &mut Request, expectation: &mut ExpectedContainer, state: &State) {
        let networks = if self.scenario.is_large { 60 } else { 2 };
        let kind = self.rng.u32(..20);
        if kind < 6 {
            add_colocation_constraint(
                request,
                state,
                LocalResource::Network(format!("net{}", self.rng.u32(..networks))),
            );
        } else if kind < 8 {
            let id = container_id(self.rng.usize(..=self.expectations.len()));
            let is_created = state
                .containers
                .get(&id)
                .is_some_and(|container| container.is_created_on_assigned_host());
            if is_created && !self.expectations[&id].has_anti_affinity {
                add_colocation_constraint(request, state, LocalResource::Container(id));
            }
        } else if kind < 10 {
            expectation.has_anti_affinity = true;
            request.create = serde_json::json!({"Labels": {"apart": "yes"}});
            request.affinities.push(parse_rule("apart!=yes"));
        }
        if self.percent_chance(8) {
            request.requirements.bound = Some(Pin::volume("data"));
        }
    }

    /// Like `docker run`, polls until the container is created and then starts it.
    pub(crate) fn start_when_created(&mut self, id: &ContainerId) {
        let (state, expectation) = (Rc::clone(&self.keyspace.head), &self.expectations[id]);
        let (origin_host, waited) = (expectation.origin_host, self.now - expectation.since);
        let created = state
            .containers
            .get(id)
            .filter(|container| container.is_created_on_assigned_host());
        if let Some(host) = created.and_then(|container| container.host()).map(host_index) {
            if self.is_up(host) && !self.expectations[id].is_stopped && self.start_container(host, id) {
                self.count_and_trace_event("starts", id);
                self.schedule_poll(host, 1);
            }
        } else if waited > CLIENT_TIMEOUT {
            self.count_and_trace_event("withdrawals", id);
            self.expected_container(id).may_be_gone = true;
            self.send_transaction(origin_host, RequestOrigin::Other, withdraw_request(id));
        } else if !state.rejections.contains_key(id) {
            self.schedule_event(100 + waited / 2, Event::Poll(id.clone()));
        }
    }

    pub(crate) fn expected_container(&mut self, id: &ContainerId) -> &mut ExpectedContainer {
        self.expectations.get_mut(id).expect("a known container")
    }

    /// Simulates a client running `docker stop` or `docker rm -f` on a random container.
    fn stop_or_remove_container(&mut self, origin_host: usize, state: &State) {
        let id = container_id(self.rng.usize(..self.expectations.len()));
        let Some(container) = state.containers.get(&id).filter(|one| one.reported_status().is_some()) else {
            return;
        };
        let Some(host) = container.host().map(host_index) else {
            return;
        };
        let is_unreachable = !self.is_up(host) || host != origin_host && self.now < self.hosts[host].partitioned_until;
        let removes = is_unreachable || self.percent_chance(60);
        let expectation = self.expected_container(&id);
        (expectation.must_run, expectation.is_stopped) = (false, true);
        expectation.may_be_gone |= removes;
        if is_unreachable {
            self.count_and_trace_event("removals from silent hosts", &id);
            return self.send_transaction(
                origin_host,
                RequestOrigin::Other,
                force_remove_container(state, &id, false).expect("a container"),
            );
        }
        self.count_and_trace_event(
            if removes { "removals" } else { "stops" },
            format_args!("{id} on h{host}"),
        );
        self.stop_container(host, &id);
        if let Some(instance) = self.hosts[host].local.instances.get_mut(&id).filter(|_| removes) {
            instance.observed = None;
        }
        self.schedule_poll(host, 1);
    }

    fn set_availability(&mut self, origin_host: usize, state: &State) {
        let mut settings = state.settings.iter();
        let closed = settings.find(|(_, settings)| settings.host.availability != Availability::Active);
        let (host, availability) = match closed {
            Some((host, _)) if self.percent_chance(50) => (host.clone(), Availability::Active),
            Some(_) | None => (
                host_id(self.pick_fault_target()),
                if self.percent_chance(80) {
                    Availability::Drain
                } else {
                    Availability::Pause
                },
            ),
        };
        self.write_availability(origin_host, &host, availability);
    }

    pub(crate) fn write_availability(&mut self, origin_host: usize, host: &HostId, availability: Availability) {
        let settings = HostSettings {
            availability,
            ..HostSettings::default()
        };
        let text = serde_json::to_string(&settings).expect("settings");
        self.send_transaction(
            origin_host,
            RequestOrigin::Other,
            unconditional_txn(vec![Write::set(keys::document_key("settings", host), text)]),
        );
    }

    fn request_move(&mut self, origin_host: usize, state: &State) {
        if self.scenario.is_large && !self.percent_chance(10) {
            return;
        }
        if let Some(row) = propose_rebalance(state).first() {
            self.count_and_trace_event("orders", &row.id);
            let id = ContainerId::new(&row.id);
            self.send_transaction(
                origin_host,
                RequestOrigin::Other,
                submit_move_order(&id, &state.containers[&id], &HostId::new(&row.to)),
            );
        }
    }
}

/// Makes the requested container depend on the host-local resource `tie`, and pins it to the host where
/// another container already uses that resource. If none does, prefers the host that received the request.
fn add_colocation_constraint(request: &mut Request, state: &State, tie: LocalResource) {
    let users = state.containers.iter().filter(|(id, container)| {
        let is_named = matches!(&tie, LocalResource::Container(named) if named == *id);
        is_named
            || container
                .reported_status()
                .is_some_and(|observed| observed.requirements.ties.contains(&tie))
    });
    let mut hosts: Vec<HostId> = users
        .filter_map(|(_, container)| container.host())
        .take(1)
        .cloned()
        .collect();
    let is_soft = hosts.is_empty();
    if is_soft {
        hosts.extend(request.asked.clone());
    }
    request.requirements.ties.insert(tie.clone());
    request.pins.push(ResourceLocation {
        subject: Pin::Other {
            description: format!("{tie:?}"),
        },
        tie,
        hosts,
        is_soft,
    });
}
