//! Records an operation history for consistency checking, using clients that fail over between members and a
//! watcher on each member. Members may join and leave during the recording.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_checker::{Call, CallResult, Compare, RegisterValue};
use berth_harness::{Cluster, Response, request_within, until};
use serde_json::Value;

use crate::history::{History, HistoryStats, RecordedRequest, TtlKeyWrite, WatchLog};
use crate::replay::{Observation, collect_keys};
use crate::watcher::{long_poll_key, stream_watch_events};

/// Number of concurrent clients sharing the same keys.
const CLIENT_COUNT: u64 = 5;
/// Number of shared keys.
const SHARED_KEY_COUNT: u64 = 5;
/// Lease TTL in seconds. Longer than an election, so that some leases expire during faults and some after.
const LEASE_TTL_SECS: u64 = 2;
/// Request timeout, after which a client switches to another member. Injected faults drop some responses.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Minimum interval between a client's requests, so that watchers keep up with the limited event history.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_millis(4);
/// Minimum interval between writes of keys with a TTL.
const TTL_WRITE_INTERVAL: Duration = Duration::from_millis(150);
/// Timeout for the cluster to recover after the faults.
const CLUSTER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for all leases to expire after recovery: the TTL, half a second for detection, and a margin for a
/// busy machine.
const LEASE_EXPIRY_TIMEOUT: Duration = Duration::from_secs(LEASE_TTL_SECS + 10);

const FORM_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/x-www-form-urlencoded")];
pub(crate) const BEGIN_MARKER_KEY: &str = "/h/begin";
pub(crate) const END_MARKER_KEY: &str = "/h/end";
/// Highest v2 store index of a new five-member cluster before any client writes. As in etcd, bootstrapping
/// uses two indexes per member plus one.
const MAX_BOOTSTRAP_INDEX: u64 = 11;
/// Timeout for every watcher to receive the write that marks the end of the recording.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Marker key written before a member leaves. That member's watcher must receive it.
pub(crate) const DEPARTURE_KEY: &str = "/h/farewell";
/// The key for testing long-poll watches. All clients write it, and an extra watcher on each member polls it
/// one event at a time.
pub(crate) const POLLED_KEY: &str = "/h/0";
/// Values at or above this threshold mark the final writes to `POLLED_KEY`, made after all clients have
/// stopped. They signal the long-polling watchers to exit.
pub(crate) const MIN_FINAL_VALUE: u64 = 1_000_000_000_000;
/// Key that fault injection code writes to probe whether the cluster accepts writes.
pub(crate) const PROBE_KEY: &str = "/h/mark";
/// Minimum interval between reads that sample the members' state.
const STATE_READ_INTERVAL: Duration = Duration::from_millis(15);

#[derive(Clone, Copy)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn now(self) -> u64 {
        u64::try_from(self.0.elapsed().as_micros()).unwrap()
    }
}

/// Sleeps so that calls are `interval` apart.
fn throttle(next: &mut Instant, interval: Duration) {
    let now = Instant::now();
    if *next > now {
        std::thread::park_timeout(*next - now);
    }
    *next = Instant::now() + interval;
}

pub(crate) fn parse_register_value(node: &Value) -> Option<RegisterValue> {
    Some(RegisterValue {
        value: node["value"].as_str()?.parse().ok()?,
        modified: node["modifiedIndex"].as_u64()?,
    })
}

/// Parses a response into an operation result, or `None` if the outcome is unknown.
fn parse_call_result(call: Call, response: &Response) -> Option<CallResult> {
    match response.status {
        200 | 201 => {
            let outcome = response.json();
            if call == Call::Read {
                return Some(CallResult::Found(parse_register_value(&outcome["node"]).unwrap()));
            }
            Some(CallResult::Done {
                modified: outcome["node"]["modifiedIndex"].as_u64().unwrap(),
                prev: parse_register_value(&outcome["prevNode"]),
            })
        }
        404 if response.json()["errorCode"] == 100 => Some(CallResult::Missing),
        412 if response.json()["errorCode"] == 101 => Some(CallResult::CompareFailed),
        412 if response.json()["errorCode"] == 105 => Some(CallResult::Exists),
        500..=599 => None,
        _ => panic!("{call:?}: {} {}", response.status, response.text()),
    }
}

/// Parses the response to a read of one key or all keys into an `Observation`: the values seen and the store
/// index that they were read at.
fn parse_observation(response: &Response, invoke: u64, quorum: bool, key: Option<&str>) -> Option<Observation> {
    let mut shown = BTreeMap::new();
    match response.status {
        200 => collect_keys(&response.json()["node"], &mut shown),
        404 => (),
        _ => return None,
    }
    Some(Observation {
        invoke,
        index: response.header("x-etcd-index")?.parse().ok()?,
        quorum,
        key: key.map(str::to_owned),
        shown,
    })
}

/// Until stopped, reads one key or all keys from each member in turn, with or without quorum.
fn run_reader(recording: &Recording, mut prng: Prng) -> Vec<Observation> {
    let mut observations = Vec::new();
    let mut next = Instant::now();
    for member in 0_usize.. {
        if recording.stopped() {
            break;
        }
        throttle(&mut next, STATE_READ_INTERVAL);
        let key = (prng.below(4) > 0).then(|| format!("/h/{}", prng.below(SHARED_KEY_COUNT)));
        let quorum = prng.below(4) == 0;
        let clients = recording.clients();
        let target = match &key {
            Some(key) => format!("/v2/keys{key}?quorum={quorum}"),
            None => format!("/v2/keys/h?recursive=true&quorum={quorum}"),
        };
        let invoke = recording.clock.now();
        let address = clients[member % clients.len()];
        let response = request_within(address, "GET", &target, &[], b"", REQUEST_TIMEOUT).ok();
        observations.extend(response.and_then(|response| parse_observation(&response, invoke, quorum, key.as_deref())));
    }
    observations
}

/// The HTTP method, target and body for an operation.
fn build_http_request(key: &str, call: Call) -> (&'static str, String, String) {
    let target = format!("/v2/keys{key}");
    let condition = |compare| match compare {
        Compare::Value(value) => format!("prevValue={value}"),
        Compare::Index(index) => format!("prevIndex={index}"),
    };
    match call {
        Call::Read => ("GET", format!("{target}?quorum=true"), String::new()),
        Call::Set(value) => ("PUT", target, format!("value={value}")),
        Call::Create(value) => ("PUT", target, format!("value={value}&prevExist=false")),
        Call::Update(value) => ("PUT", target, format!("value={value}&prevExist=true")),
        Call::Swap { value, prev } => ("PUT", target, format!("value={value}&{}", condition(prev))),
        Call::Delete => ("DELETE", target, String::new()),
        Call::CompareDelete(prev) => ("DELETE", format!("{target}?{}", condition(prev)), String::new()),
        Call::Expire => unreachable!("expiry is not a client request"),
    }
}

fn random_key_operation(prng: &mut Prng, value: u64, known: Option<RegisterValue>) -> Call {
    let known = known.unwrap_or(RegisterValue { value: 1, modified: 1 });
    let compare = match prng.flip_coin() {
        true => Compare::Value(known.value),
        false => Compare::Index(known.modified),
    };
    match prng.below(12) {
        0..4 => Call::Read,
        4 | 5 => Call::Set(value),
        6 => Call::Create(value),
        7 => Call::Update(value),
        8 | 9 => Call::Swap { value, prev: compare },
        10 => Call::Delete,
        _ => Call::CompareDelete(compare),
    }
}

/// The two threads that record one member's watch events: a streaming watch and a long poll.
struct Watcher {
    address: SocketAddr,
    /// The store index of the next event that the watcher expects.
    next: Arc<AtomicU64>,
    /// Set once the watched member has left the cluster: the index up to which it must have delivered all watch events.
    left: Arc<Mutex<Option<u64>>>,
    thread: JoinHandle<WatchLog>,
    poller: JoinHandle<WatchLog>,
}

/// Shared state of a running recording: its clients, watchers and stop flags.
pub(crate) struct Recording {
    pub(crate) clock: Clock,
    /// The index after which all watches start, including those on members that join later.
    start_index: u64,
    clients: Mutex<Vec<SocketAddr>>,
    watchers: Mutex<Vec<Watcher>>,
    stop: AtomicBool,
    pub(crate) aborted: AtomicBool,
    /// If set, the clients send requests less often. Used while a test is only waiting for a timeout to expire.
    pub(crate) is_slow: AtomicBool,
}

impl Recording {
    fn clients(&self) -> Vec<SocketAddr> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Adds a member: clients start using it, and a watcher replays its events from the start of the recording.
    pub(crate) fn add_member(self: &Arc<Self>, address: SocketAddr) {
        let (next, left) = (Arc::new(AtomicU64::new(self.start_index + 1)), Arc::default());
        let thread = {
            let (recording, next, left) = (Arc::clone(self), Arc::clone(&next), Arc::clone(&left));
            std::thread::spawn(move || stream_watch_events(address, &recording, &next, &left))
        };
        let poller = {
            let (recording, left) = (Arc::clone(self), Arc::clone(&left));
            std::thread::spawn(move || long_poll_key(address, &recording, recording.start_index + 1, &left))
        };
        self.watchers.lock().unwrap().push(Watcher {
            address,
            poller,
            next,
            left,
            thread,
        });
        self.clients.lock().unwrap().push(address);
    }

    /// Called before a member leaves the cluster: writes `DEPARTURE_KEY` and waits until that member's
    /// watcher receives it. Returns the write's index, up to which the member must deliver all events.
    pub(crate) fn mark_departure(&self, address: SocketAddr) -> u64 {
        let index = until("the departure marker write", CLUSTER_RECOVERY_TIMEOUT, || {
            let client = *self.clients().iter().find(|client| **client != address)?;
            put_marker(client, DEPARTURE_KEY)
        });
        let next = {
            let watchers = self.watchers.lock().unwrap();
            let own = watchers.iter().rfind(|watcher| watcher.address == address);
            Arc::clone(&own.expect("a watcher of the member").next)
        };
        until(
            "the departure marker at the leaving member",
            CLUSTER_RECOVERY_TIMEOUT,
            || (next.load(Ordering::Relaxed) > index).then_some(()),
        );
        index
    }

    /// Removes an exited member from the recording: clients stop using it and its watcher exits. `departure`
    /// is the index returned by `mark_departure`.
    pub(crate) fn remove_member(&self, address: SocketAddr, departure: u64) {
        self.clients.lock().unwrap().retain(|client| *client != address);
        let watchers = self.watchers.lock().unwrap();
        let own = watchers.iter().rfind(|watcher| watcher.address == address);
        let own = own.expect("a watcher of the member");
        *own.left.lock().unwrap() = Some(departure);
        until("the watcher to exit", CLUSTER_RECOVERY_TIMEOUT, || {
            own.thread.is_finished().then_some(())
        });
    }

    /// Whether all watcher threads have finished.
    fn watchers_finished(&self) -> bool {
        let watchers = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        let done = |watcher: &Watcher| watcher.thread.is_finished() && watcher.poller.is_finished();
        watchers.iter().all(done)
    }

    /// Joins the watcher threads and returns their event logs.
    fn take_watch_logs(&self) -> Vec<WatchLog> {
        let watchers = std::mem::take(&mut *self.watchers.lock().unwrap_or_else(PoisonError::into_inner));
        watchers
            .into_iter()
            .flat_map(|watcher| [watcher.thread, watcher.poller])
            .map(|thread| thread.join().unwrap())
            .collect()
    }
}

/// Writes a key that marks a point in the recording, such as its start, and returns the write's index. No
/// client uses these keys.
fn put_marker(address: SocketAddr, key: &str) -> Option<u64> {
    let target = format!("/v2/keys{key}");
    let response = request_within(address, "PUT", &target, &FORM_HEADERS, b"value=1", REQUEST_TIMEOUT).ok()?;
    response.json()["node"]["modifiedIndex"].as_u64()
}

/// Runs one client until the recording stops.
fn run_client(recording: &Recording, mut prng: Prng, client: u64) -> (Vec<RecordedRequest>, Vec<Observation>) {
    let clock = recording.clock;
    let (mut requests, mut observations) = (Vec::new(), Vec::new());
    let mut known: BTreeMap<String, RegisterValue> = BTreeMap::new();
    let mut member = usize::try_from(client).unwrap();
    let mut next = Instant::now();
    for number in 1.. {
        if recording.stopped() {
            break;
        }
        let is_slow = recording.is_slow.load(Ordering::Relaxed);
        throttle(
            &mut next,
            if is_slow {
                REQUEST_INTERVAL * 25
            } else {
                REQUEST_INTERVAL
            },
        );
        let key = format!("/h/{}", prng.below(SHARED_KEY_COUNT));
        let call = random_key_operation(&mut prng, client * 1_000_000_000 + number, known.get(&key).copied());
        let (method, target, body) = build_http_request(&key, call);
        let clients = recording.clients();
        let invoke = clock.now();
        let address = clients[member % clients.len()];
        let response = request_within(
            address,
            method,
            &target,
            &FORM_HEADERS,
            body.as_bytes(),
            REQUEST_TIMEOUT,
        )
        .ok();
        if let Some(response) = response.as_ref().filter(|_| call == Call::Read) {
            observations.extend(parse_observation(response, invoke, true, Some(&key)));
        }
        let outcome = response.and_then(|response| Some((clock.now(), parse_call_result(call, &response)?)));
        match outcome {
            None => member += 1,
            Some((_, CallResult::Found(cell))) => {
                known.insert(key.clone(), cell);
            }
            Some(_) => (),
        }
        requests.push(RecordedRequest {
            key,
            invoke,
            outcome,
            call,
        });
    }
    (requests, observations)
}

/// Writes keys with a TTL until the recording stops.
fn run_ttl_key_writer(recording: &Recording) -> Vec<TtlKeyWrite> {
    let mut leases = Vec::new();
    let mut next = Instant::now();
    for number in 1_usize.. {
        if recording.stopped() {
            break;
        }
        throttle(&mut next, TTL_WRITE_INTERVAL);
        let key = format!("/h/l/{number}");
        let clients = recording.clients();
        let sent = recording.clock.now();
        let body = format!("value={number}&ttl={LEASE_TTL_SECS}");
        let address = clients[number % clients.len()];
        let target = format!("/v2/keys{key}");
        let response = request_within(address, "PUT", &target, &FORM_HEADERS, body.as_bytes(), REQUEST_TIMEOUT);
        leases.push(TtlKeyWrite {
            key,
            sent,
            ttl: LEASE_TTL_SECS * 1_000_000,
            value: number as u64,
            acknowledged: response.is_ok_and(|response| response.status == 201),
        });
    }
    leases
}

/// Records client operations and watch events while `faults` runs. Uses several clients, one writer of TTL
/// keys, and a watcher per member. All remaining members must be running when `faults` returns.
pub(crate) fn record_history(clients: &[SocketAddr], seed: u64, faults: impl FnOnce(&Arc<Recording>)) -> History {
    let recording = Arc::new(Recording {
        clock: Clock(Instant::now()),
        start_index: until("a first write", CLUSTER_RECOVERY_TIMEOUT, || {
            put_marker(clients[0], BEGIN_MARKER_KEY).filter(|index| *index > MAX_BOOTSTRAP_INDEX)
        }),
        clients: Mutex::default(),
        watchers: Mutex::default(),
        stop: AtomicBool::new(false),
        aborted: AtomicBool::new(false),
        is_slow: AtomicBool::new(false),
    });
    clients.iter().for_each(|address| recording.add_member(*address));
    let mut history = History {
        start_index: recording.start_index,
        ..History::default()
    };
    let done = std::thread::scope(|scope| {
        let shared = &recording;
        let client_threads: Vec<_> = (1..=CLIENT_COUNT)
            .map(|client| {
                let prng = Prng::new(seed, &format!("client {client}"));
                scope.spawn(move || run_client(shared, prng, client))
            })
            .collect();
        let leaser = scope.spawn(move || run_ttl_key_writer(shared));
        let observer = scope.spawn(move || run_reader(shared, Prng::new(seed, "looks")));
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| faults(shared)));
        recording.stop.store(true, Ordering::Relaxed);
        for client_thread in client_threads {
            let (requests, observations) = client_thread.join().unwrap();
            history.requests.extend(requests);
            history.observations.extend(observations);
        }
        history.observations.extend(observer.join().unwrap());
        history.leases = leaser.join().unwrap();
        done
    });
    // All clients have stopped, so make the final writes that tell the watchers to exit.
    let done = done.and_then(|()| {
        let clients = recording.clients();
        std::panic::catch_unwind(|| write_final_events(&clients, recording.clock))
    });
    let done = done.map(|last| history.requests.extend(last));
    // Abort watchers that have not received the end marker by the deadline; the consistency check then
    // reports the missing event.
    let deadline = Instant::now() + LAST_EVENT_TIMEOUT;
    while done.is_ok() && !recording.watchers_finished() && Instant::now() < deadline {
        std::thread::park_timeout(REQUEST_INTERVAL);
    }
    recording.aborted.store(true, Ordering::Relaxed);
    history.watch_logs = recording.take_watch_logs();
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    history
}

/// Waits for all leases to expire, then makes the final writes that signal the watchers to exit. Returns the
/// writes to `POLLED_KEY`.
fn write_final_events(clients: &[SocketAddr], clock: Clock) -> Vec<RecordedRequest> {
    until("all leases to expire", LEASE_EXPIRY_TIMEOUT, || {
        let target = "/v2/keys/h/l?quorum=true";
        let response = request_within(clients[0], "GET", target, &[], b"", REQUEST_TIMEOUT).ok()?;
        let none = response.status == 404 || response.status == 200 && response.json()["node"]["nodes"].is_null();
        none.then_some(())
    });
    let mut last = Vec::new();
    until("the last write of a key", CLUSTER_RECOVERY_TIMEOUT, || {
        let call = Call::Set(MIN_FINAL_VALUE + last.len() as u64);
        let (method, target, body) = build_http_request(POLLED_KEY, call);
        let invoke = clock.now();
        let response = request_within(
            clients[0],
            method,
            &target,
            &FORM_HEADERS,
            body.as_bytes(),
            REQUEST_TIMEOUT,
        )
        .ok();
        let outcome = response.and_then(|response| Some((clock.now(), parse_call_result(call, &response)?)));
        last.push(RecordedRequest {
            key: POLLED_KEY.to_owned(),
            invoke,
            outcome,
            call,
        });
        outcome.map(drop)
    });
    until("the last write", CLUSTER_RECOVERY_TIMEOUT, || {
        let target = format!("/v2/keys{END_MARKER_KEY}");
        let response = request_within(clients[0], "PUT", &target, &FORM_HEADERS, b"value=1", REQUEST_TIMEOUT).ok()?;
        (response.status < 300).then_some(())
    });
    last
}

/// Checks the history, and that every member's final state matches it.
pub(crate) fn assert_history_consistent(history: &History, cluster: &Cluster) {
    let present = cluster.current_members().into_iter();
    let clients: Vec<SocketAddr> = present.map(|at| cluster.client(at)).collect();
    let counts = verify_history(history, &clients).unwrap_or_else(|error| panic!("{error}"));
    println!("history: {counts:?}");
    // Require fewer operations without `BERTH_TEST_FULL`, since the test then runs for less than half as long.
    let min_count = berth_harness::short_or_full(20, 50);
    assert!(
        counts.acknowledged > 2 * min_count && counts.reads > min_count && counts.observations > min_count,
        "too few operations: {counts:?}"
    );
    assert_eq!(counts.undecided, 0, "the linearizability check was inconclusive");
}

/// Checks the recorded history for consistency, and that the final state at each client address matches it.
/// Returns an error instead of panicking.
pub(crate) fn verify_history(history: &History, clients: &[SocketAddr]) -> Result<HistoryStats, String> {
    let counts = history.check()?;
    let end = history.final_state()?;
    let state = |client: &SocketAddr| {
        until("a listing with a quorum", CLUSTER_RECOVERY_TIMEOUT, || {
            let target = "/v2/keys/h?recursive=true&sorted=true&quorum=true";
            let response = request_within(*client, "GET", target, &[], b"", REQUEST_TIMEOUT).ok()?;
            (response.status == 200).then(|| response.json())
        })
    };
    let states: Vec<Value> = clients.iter().map(state).collect();
    for (at, state) in states.iter().enumerate() {
        if *state != states[0] {
            return Err(format!("member {at} has different keys than the first member"));
        }
    }
    let mut held = BTreeMap::new();
    collect_keys(&states[0]["node"], &mut held);
    match end.filter(|end| *end != held) {
        Some(end) => Err(format!("the events lead to {end:?}, the members hold {held:?}")),
        None => Ok(counts),
    }
}
