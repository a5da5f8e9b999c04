//! Tests of lease expiry and member clocks: only time with a leader counts. Members never read the wall
//! clock, so setting it has no effect; a member's own clock may start at any value, and a follower's may
//! jump.

use berth_replica::{Effect, Input, LeaseQuery, Limits, Message, Recovered, Replica, ReplicaConfig, RequestId, Role};
use berth_store::{Caller, Key, Kind, Put, V3Command, V3Write, WatchId};
use std::collections::{BTreeMap, VecDeque};

const MEMBER_COUNT: u64 = 3;
/// Duration of a run in simulated milliseconds.
const RUN_MS: u64 = 60_000;
const TICK_MS: u64 = 100;
/// Maximum expiry delay: an expiry is proposed at the first tick at which its key is due.
const MAX_EXPIRY_DELAY_MS: u64 = 2 * TICK_MS;
const HOUR_MS: u64 = 3_600_000;
/// The ID of the v3 test lease, and its TTL in ticks.
const LEASE_ID: i64 = 7;
const LEASE_TTL_TICKS: u64 = 20;

struct TestMember {
    replica: Replica,
    /// The offset of this member's clock from simulated time.
    clock_offset: u64,
    /// Index, action, key and simulated time of each event.
    events: Vec<(u64, &'static str, String, u64)>,
    /// For each completed v3 lease read: whether the lease existed.
    renewals: Vec<bool>,
}

struct Cluster {
    machines: BTreeMap<u64, TestMember>,
    in_flight: VecDeque<Message>,
    true_ms: u64,
    requests: u64,
}

impl Cluster {
    fn new(seed: u64, clock_offset: impl Fn(u64) -> u64) -> Cluster {
        let voters: Vec<u64> = (1..=MEMBER_COUNT).collect();
        let machine = |id: u64| TestMember {
            replica: Replica::new(
                ReplicaConfig {
                    id,
                    voters: voters.clone(),
                    incarnation: seed ^ id,
                    seed,
                    limits: Limits::default(),
                },
                Recovered::default(),
            )
            .expect("the replica starts"),
            clock_offset: clock_offset(id),
            events: Vec::new(),
            renewals: Vec::new(),
        };
        let mut cluster = Cluster {
            machines: voters.iter().map(|id| (*id, machine(*id))).collect(),
            in_flight: VecDeque::new(),
            true_ms: 0,
            requests: 0,
        };
        for id in voters.iter().copied() {
            let watch = Input::Watch {
                id: WatchId(0),
                key: Key::root(),
                recursive: true,
                stream: true,
                since: None,
            };
            cluster.step(id, watch);
        }
        cluster
    }

    /// Passes an input to member `id` and executes the resulting effects. Disk writes complete immediately.
    fn step(&mut self, id: u64, input: Input) {
        let Some(machine) = self.machines.get_mut(&id) else {
            return;
        };
        let now = self.true_ms + machine.clock_offset;
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in machine.replica.step(input, now) {
                if let Effect::Send(message) = effect {
                    self.in_flight.push_back(message);
                } else if let Effect::Persist(persist) = effect {
                    self.in_flight.extend(persist.send_after);
                    inputs.push_back(Input::Persisted { number: persist.number });
                } else if let Effect::Notify { events, .. } = effect {
                    for event in events {
                        let key = event.node.key.to_string();
                        machine
                            .events
                            .push((event.index, event.action.name(), key, self.true_ms));
                    }
                } else if let Effect::LeaseReady { .. } = effect {
                    machine
                        .renewals
                        .push(machine.replica.store().v3().lease(LEASE_ID).is_some());
                } else if let Effect::Fatal(error) = effect {
                    panic!("member {id}: {error}");
                }
            }
        }
    }

    /// Ticks every member and delivers all resulting messages.
    fn tick(&mut self) {
        self.true_ms += TICK_MS;
        for id in 1..=MEMBER_COUNT {
            self.step(id, Input::Tick);
        }
        self.deliver();
    }

    fn deliver(&mut self) {
        while let Some(message) = self.in_flight.pop_front() {
            self.step(message.to, Input::Message(message));
        }
    }

    fn leader(&self) -> Option<u64> {
        let leads = |machine: &TestMember| machine.replica.status().role == Role::Leader;
        self.machines
            .iter()
            .find(|(_, machine)| leads(machine))
            .map(|(id, _)| *id)
    }

    fn await_leader(&mut self) -> u64 {
        for _ in 0..100 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.tick();
        }
        panic!("no leader was elected");
    }

    fn put(&mut self, leader: u64, key: &str, ttl: u64) {
        self.requests += 1;
        let key = Key::parse(key).expect("a key");
        let command = Kind::Set(Put::file(key, b"v".as_slice()).with_ttl(ttl)).into();
        let id = RequestId(self.requests);
        self.step(leader, Input::Propose { id, command });
        self.deliver();
    }
}

/// How the members' simulated clocks behave during a test.
#[derive(Clone, Copy, PartialEq)]
enum ClockMode {
    /// All clocks show the simulated time.
    Accurate,
    /// Each clock starts at a random value, and followers' clocks repeatedly jump ahead by hours.
    Skewed,
}

/// A deterministic run with writes and leader changes. Returns the cluster, and each key's write time and TTL
/// in milliseconds.
fn run_ttl_workload(seed: u64, clocks: ClockMode) -> (Cluster, BTreeMap<String, (u64, u64)>) {
    let mut random = fastrand::Rng::with_seed(seed);
    let offsets: Vec<u64> = (0..=MEMBER_COUNT).map(|_| random.u64(..1 << 44)).collect();
    let mut cluster = Cluster::new(seed, |id| match (clocks, usize::try_from(id)) {
        (ClockMode::Skewed, Ok(id)) => offsets[id],
        (ClockMode::Skewed | ClockMode::Accurate, _) => 0,
    });
    let mut written = BTreeMap::new();
    while cluster.true_ms < RUN_MS {
        let leader = cluster.await_leader();
        let (action, target, hours) = (random.u64(..20), 1 + random.u64(..MEMBER_COUNT), 1 + random.u64(..100));
        match action {
            0..4 => {
                let key = format!("/k{}", written.len());
                let ttl = 1 + random.u64(..10);
                written.insert(key.clone(), (cluster.true_ms, ttl * 1_000));
                cluster.put(leader, &key, ttl);
            }
            4 => cluster.step(leader, Input::TransferLeader { to: Some(target) }),
            5..8 if target != leader && clocks == ClockMode::Skewed => {
                if let Some(machine) = cluster.machines.get_mut(&target) {
                    machine.clock_offset += hours * HOUR_MS;
                }
            }
            _ => {}
        }
        cluster.tick();
    }
    (cluster, written)
}

#[test]
fn expiry_depends_only_on_elapsed_time_at_the_leader() {
    let mut expired = 0;
    for seed in 0..30 {
        let (accurate, written) = run_ttl_workload(seed, ClockMode::Accurate);
        let (skewed, _) = run_ttl_workload(seed, ClockMode::Skewed);
        for id in 1..=MEMBER_COUNT {
            let (accurate, skewed) = (&accurate.machines[&id], &skewed.machines[&id]);
            assert_eq!(accurate.events, skewed.events, "seed {seed}, member {id}");
            assert_eq!(accurate.replica.store().digest(), skewed.replica.store().digest());
            for (index, _, key, at) in skewed.events.iter().filter(|event| event.1 == "expire") {
                let (from, ttl_ms) = written[key];
                assert!(
                    *at >= from + ttl_ms,
                    "seed {seed}: member {id} expired {key} with index {index} {} ms early",
                    from + ttl_ms - at
                );
                expired += 1;
            }
        }
    }
    assert!(expired > 1_000, "only {expired} keys expired");
}

#[test]
fn keys_expire_on_time_under_a_stable_leader() {
    let mut cluster = Cluster::new(1, |id| id << 40);
    let leader = cluster.await_leader();
    let mut random = fastrand::Rng::with_seed(7);
    let mut written = BTreeMap::new();
    for number in 0..200 {
        let (key, ttl) = (format!("/k{number}"), 1 + random.u64(..10));
        written.insert(key.clone(), cluster.true_ms + ttl * 1_000);
        cluster.put(leader, &key, ttl);
        cluster.tick();
    }
    for _ in 0..120 {
        cluster.tick();
    }
    for machine in cluster.machines.values() {
        let expired = machine.events.iter().filter(|event| event.1 == "expire");
        let late: Vec<u64> = expired.map(|(_, _, key, at)| at - written[key]).collect();
        assert_eq!(late.len(), 200);
        assert!(late.iter().all(|late| *late <= MAX_EXPIRY_DELAY_MS), "{late:?}");
    }
}

/// Key expiry on all members follows the leader's clock, so freezing that clock stops it.
#[test]
fn keys_do_not_expire_while_the_leader_clock_is_frozen() {
    let mut cluster = Cluster::new(2, |id| id << 30);
    let leader = cluster.await_leader();
    cluster.put(leader, "/k", 5);
    let expired = |cluster: &Cluster| {
        let events = cluster.machines.values().map(|machine| &machine.events);
        events.flatten().filter(|event| event.1 == "expire").count()
    };
    for _ in 0..200 {
        if let Some(machine) = cluster.machines.get_mut(&leader) {
            machine.clock_offset -= TICK_MS;
        }
        cluster.tick();
    }
    assert_eq!((expired(&cluster), cluster.leader()), (0, Some(leader)));
    for _ in 0..49 {
        cluster.tick();
    }
    assert_eq!(expired(&cluster), 0);
    for _ in 0..3 {
        cluster.tick();
    }
    assert_eq!(expired(&cluster), 3, "at each of the members");
}

/// Models a full disk on the leader: keys cannot be renewed, so they must not expire.
#[test]
fn nothing_expires_while_it_cannot_be_renewed() {
    let mut cluster = Cluster::new(3, |id| id << 30);
    let leader = cluster.await_leader();
    cluster.put(leader, "/k", 5);
    let expired = |cluster: &Cluster| {
        let events = cluster.machines.values().map(|machine| &machine.events);
        events.flatten().filter(|event| event.1 == "expire").count()
    };
    let ticks = |cluster: &mut Cluster, count| (0..count).for_each(|_| cluster.tick());
    ticks(&mut cluster, 20);
    cluster.step(leader, Input::Renewals { possible: false });
    ticks(&mut cluster, 1_000);
    assert_eq!((expired(&cluster), cluster.leader()), (0, Some(leader)));
    assert!(cluster.machines[&leader].replica.paused_cluster_time().is_some());
    cluster.step(leader, Input::Renewals { possible: true });
    // The key expires after exactly its remaining TTL.
    ticks(&mut cluster, 29);
    assert_eq!(expired(&cluster), 0);
    ticks(&mut cluster, 3);
    assert_eq!(expired(&cluster), 3, "at each of the members");
}

impl Cluster {
    /// Lets time pass in which no member runs, and then ticks.
    fn stall(&mut self, duration_ms: u64) {
        self.true_ms += duration_ms;
        self.tick();
    }

    fn has_expired_a_key(&self) -> bool {
        let mut events = self.machines.values().flat_map(|machine| &machine.events);
        events.any(|event| event.1 == "expire")
    }
}

#[test]
fn renewal_that_waited_at_a_follower_outlasts_stalls() {
    // The TTL is 2 s, and a stall of 0 is a plain tick.
    for (case, ticks_before, stalls) in [
        ("a short stall", 17, &[500][..]),
        ("a short stall in the grace of another", 14, &[300, 500]),
        ("a long stall in the grace of another", 1, &[2_700, 2_700]),
        ("a follower that wakes after the leader", 1, &[2_700, 0, 0, 0, 0, 0]),
    ] {
        let mut cluster = Cluster::new(4, |id| id << 30);
        let leader = cluster.await_leader();
        cluster.put(leader, "/k", 2);
        (0..ticks_before).for_each(|_| cluster.tick());
        stalls.iter().for_each(|stall| cluster.stall(*stall));

        cluster.put(leader % MEMBER_COUNT + 1, "/k", 2);
        (0..20).for_each(|_| cluster.tick());
        assert!(!cluster.has_expired_a_key(), "{case}");
        cluster.tick();
        assert!(cluster.has_expired_a_key(), "{case}: the new TTL is exact");
    }
}

#[test]
fn keys_expire_although_every_step_stalls() {
    // A short stall counts in full, and a long one as two ticks. The grace adds one step.
    for (stall_ms, expected_steps) in [(400, 6), (5_000, 12)] {
        let mut cluster = Cluster::new(5, |id| id << 30);
        let leader = cluster.await_leader();
        cluster.put(leader, "/k", 2);
        let steps = (1..100).find(|_| {
            cluster.stall(stall_ms);
            cluster.has_expired_a_key()
        });
        assert_eq!(steps, Some(expected_steps), "stalls of {stall_ms} ms");
    }
}

/// Writes a key with a 5 s TTL and kills the leader 3 s later. Returns the time from the next election to the
/// key's expiry.
fn remaining_ttl_after_failover(seed: u64, prepare: impl Fn(&mut Cluster)) -> u64 {
    let mut cluster = Cluster::new(seed, |id| id << 30);
    let leader = cluster.await_leader();
    cluster.put(leader, "/k", 5);
    prepare(&mut cluster);
    (0..30).for_each(|_| cluster.tick());
    cluster.machines.remove(&leader);
    let next = cluster.await_leader();
    let elected = cluster.true_ms;
    cluster.step(next, Input::Renewals { possible: true });
    (0..60).for_each(|_| cluster.tick());
    let events = &cluster.machines[&next].events;
    let expiry = events.iter().find(|event| event.1 == "expire");
    expiry.expect("the key expires").3 - elected
}

#[test]
fn new_leader_counts_time_elapsed_under_the_old_leader() {
    for seed in 0..20 {
        let left = remaining_ttl_after_failover(seed, |_| {});
        assert!((2_000..=2_400).contains(&left), "seed {seed}: {left} ms");
    }
}

#[test]
fn new_leader_does_not_count_time_when_renewals_were_impossible() {
    let left = remaining_ttl_after_failover(1, |cluster| {
        (1..=MEMBER_COUNT).for_each(|id| cluster.step(id, Input::Renewals { possible: false }));
    });
    assert!((5_000..=5_000 + MAX_EXPIRY_DELAY_MS).contains(&left), "{left} ms");
}

impl Cluster {
    /// Returns a cluster with the test lease granted, its leader and a follower.
    fn with_lease() -> (Cluster, u64, u64) {
        let mut cluster = Cluster::new(1, |_| 0);
        let leader = cluster.await_leader();
        let write = V3Write::Grant {
            id: LEASE_ID,
            ttl: (LEASE_TTL_TICKS * TICK_MS / 1_000).cast_signed(),
        };
        let command = Kind::V3(V3Command {
            caller: Caller::Anonymous,
            write,
        })
        .into();
        cluster.step(
            leader,
            Input::Propose {
                id: RequestId(0),
                command,
            },
        );
        cluster.deliver();
        (cluster, leader, leader % MEMBER_COUNT + 1)
    }

    fn renew_lease(&mut self, at: u64) {
        self.requests += 1;
        let (id, query) = (
            RequestId(self.requests),
            LeaseQuery {
                lease: LEASE_ID,
                renews: true,
            },
        );
        self.step(at, Input::LeaseRead { id, query });
    }

    /// Ticks until the lease expires; returns the number of ticks.
    fn ticks_until_lease_expires(&mut self, at: u64) -> u64 {
        let ticks = (1..100).find(|_| {
            self.tick();
            self.machines[&at].replica.store().v3().lease(LEASE_ID).is_none()
        });
        ticks.expect("the lease expires")
    }
}

#[test]
fn v3_lease_renewal_resets_the_ttl_without_a_log_entry() {
    let (mut cluster, leader, follower) = Cluster::with_lease();
    let last = cluster.machines[&leader].replica.status().last;
    (0..LEASE_TTL_TICKS).for_each(|_| cluster.tick());
    cluster.renew_lease(follower);
    cluster.deliver();
    assert_eq!(cluster.machines[&follower].renewals, [true]);
    assert_eq!(cluster.machines[&leader].replica.status().last, last);
    assert_eq!(cluster.ticks_until_lease_expires(follower), LEASE_TTL_TICKS + 1);
}

#[test]
fn lease_with_a_proposed_expiry_is_not_reported_as_renewed() {
    let (mut cluster, leader, follower) = Cluster::with_lease();
    (0..LEASE_TTL_TICKS).for_each(|_| cluster.tick());
    cluster.true_ms += TICK_MS;
    cluster.step(leader, Input::Tick);
    // Hold back the messages that replicate the lease expiry, but deliver the heartbeats that confirm the
    // renewals' ReadIndex requests.
    let slow = std::mem::take(&mut cluster.in_flight);
    assert!(slow.iter().any(|message| !message.entries.is_empty()));
    cluster.renew_lease(follower);
    cluster.renew_lease(leader);
    cluster.deliver();
    cluster.in_flight = slow;
    cluster.deliver();
    assert_eq!(
        [leader, follower].map(|at| cluster.machines[&at].renewals.clone()),
        [[false], [false]]
    );
}

/// Regression test for etcd-io/etcd#15247.
#[test]
fn leader_stall_does_not_expire_a_lease() {
    let (mut cluster, leader, _) = Cluster::with_lease();
    cluster.true_ms += HOUR_MS;
    assert_eq!(cluster.ticks_until_lease_expires(leader), LEASE_TTL_TICKS);
}

#[test]
fn a_quiet_cluster_keeps_most_of_the_elapsed_time_in_its_log() {
    let mut cluster = Cluster::new(1, |id| id << 30);
    let leader = cluster.await_leader();
    cluster.put(leader, "/k", 100);
    let (written_at, before) = (cluster.true_ms, cluster.machines[&leader].replica.status().last);
    let index = cluster.machines[&leader].replica.store().index();

    for _ in 0..999 {
        cluster.tick();
        let left = 100_000 - (cluster.true_ms - written_at);
        for machine in cluster.machines.values() {
            // A restart continues from this time.
            let store = machine.replica.store();
            let left_after_restart = store.next_deadline().expect("the key exists") - store.cluster_ms();
            assert!(
                (left..=left + 10_000).contains(&left_after_restart),
                "{left_after_restart} of {left} ms"
            );
            assert_eq!(store.index(), index, "clients see no change");
        }
    }
    let entries = cluster.machines[&leader].replica.status().last - before;
    assert!(entries <= 20, "{entries} entries");

    // Without a TTL, the log stays idle.
    (0..10).for_each(|_| cluster.tick());
    let after_expiry = cluster.machines[&leader].replica.status().last;
    (0..1_000).for_each(|_| cluster.tick());
    assert_eq!(cluster.machines[&leader].replica.status().last, after_expiry);
}
