//! Validates the history checker with a proxy that corrupts a correct member's requests and responses. A
//! fault that the checker misses here would also be missed in a buggy member.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Response, Scratch, StreamingResponse, is_full_run, request_within, until};
use serde_json::{Value, json};

use crate::recorder::{MIN_FINAL_VALUE, REQUEST_TIMEOUT, record_history, verify_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// The proxy injects its fault into one of this many eligible requests or events.
const FAULT_PERIOD: u64 = 10;
/// How long client operations are recorded before the consistency checker examines them.
const RECORDING_DURATION: Duration = Duration::from_millis(1_200);
/// Number of faults tested in parallel. Each recording keeps one CPU busy.
const PARALLEL_FAULT_TESTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedFault {
    /// No fault.
    Nothing,
    /// Injected fault: a write is acknowledged but not applied.
    WriteLost,
    /// Injected fault: a write is applied twice.
    WriteTwice,
    /// Injected fault: a write is applied but reported as failed.
    WriteRefused,
    /// Injected fault: a write gets the response of an earlier write.
    AnswerOfAnother,
    /// Injected fault: a quorum read returns a stale value.
    StaleRead,
    /// Injected fault: a key is omitted from a directory listing.
    KeyHidden,
    /// Injected fault: a watch event is dropped.
    EventLost,
    /// Injected fault: a watch event is delivered twice.
    EventTwice,
    /// Injected fault: two watch events are reordered.
    EventsSwapped,
    /// Injected fault: a watch event carries the wrong value.
    EventForged,
    /// Injected fault: a key gets a shorter TTL than requested.
    LeaseCut,
    /// Injected fault: a watch gets error 401 (event index cleared) although the events are still available.
    ClearedForNothing,
}

/// Each fault with fragments of the expected checker error. Any one of them must match.
const EXPECTED_ERRORS_BY_FAULT: [(InjectedFault, &[&str]); 13] = [
    (InjectedFault::Nothing, &["nothing: "]),
    (
        InjectedFault::WriteLost,
        &["acknowledged was", "acknowledged write is lost", "given twice"],
    ),
    (InjectedFault::WriteTwice, &["no request explains"]),
    (InjectedFault::WriteRefused, &["no request explains"]),
    (InjectedFault::AnswerOfAnother, &["given twice", "acknowledged was"]),
    (
        InjectedFault::StaleRead,
        &["a state that never existed", "is older than", "are not linearizable"],
    ),
    (InjectedFault::KeyHidden, &["a state that never existed"]),
    (
        InjectedFault::EventLost,
        &[
            "no watch delivered event",
            "never delivered event",
            "acknowledged write is lost",
        ],
    ),
    (InjectedFault::EventTwice, &["delivered event"]),
    (InjectedFault::EventsSwapped, &["delivered event"]),
    (
        InjectedFault::EventForged,
        &["acknowledged was", "no request explains", "another one"],
    ),
    (InjectedFault::LeaseCut, &["expired early"]),
    (
        InjectedFault::ClearedForNothing,
        &["cleared although", "delivered event"],
    ),
];

/// The faults tested without `BERTH_TEST_FULL`: one each for writes, reads and events.
const DEFAULT_FAULTS: [InjectedFault; 3] = [
    InjectedFault::WriteLost,
    InjectedFault::StaleRead,
    InjectedFault::EventTwice,
];

/// A parsed client request.
struct Request {
    method: String,
    target: String,
    body: String,
}

impl Request {
    /// Whether this is an unconditional set of one of the clients' shared keys.
    fn is_plain_write(&self) -> bool {
        let key = self.target.strip_prefix("/v2/keys/h/").unwrap_or_default();
        let shared = key.parse::<u64>().is_ok();
        let value = self.body.strip_prefix("value=").and_then(|text| text.parse().ok());
        // Exclude the writes that mark the end of the recording, because they are retried until they succeed.
        shared && value.is_some_and(|value: u64| value < MIN_FINAL_VALUE)
    }

    /// Whether this is a quorum read of the first shared key.
    fn is_quorum_read_of_first_key(&self) -> bool {
        self.method == "GET" && self.target == "/v2/keys/h/0?quorum=true"
    }
}

fn read_request(client: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(client);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let mut parts = line.split(' ').map(str::to_owned);
    let (method, target) = (parts.next()?, parts.next()?);
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        match line.trim_end().to_ascii_lowercase().split_once(':') {
            Some(("content-length", size)) => length = size.trim().parse().ok()?,
            Some(_) => (),
            None => break,
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let body = String::from_utf8(body).ok()?;
    Some(Request { method, target, body })
}

/// A fault-injecting proxy in front of one member.
struct FaultInjectingProxy {
    member: SocketAddr,
    fault: InjectedFault,
    /// Counts the requests or events so far into which the fault could have been injected.
    opportunities: AtomicU64,
    /// The `X-Etcd-Index` of the last response.
    last_index: AtomicU64,
    /// An earlier write or read response, saved so that an injected fault can return it again.
    saved_response: std::sync::Mutex<Option<Response>>,
}

impl FaultInjectingProxy {
    /// Listens on a free port until the test process exits.
    fn start(member: SocketAddr, fault: InjectedFault) -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let gateway = Arc::new(FaultInjectingProxy {
            member,
            fault,
            opportunities: AtomicU64::new(0),
            last_index: AtomicU64::new(0),
            saved_response: std::sync::Mutex::default(),
        });
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let gateway = Arc::clone(&gateway);
                std::thread::spawn(move || gateway.serve(client));
            }
        });
        address
    }

    /// Whether to inject `fault` now: true on every `FAULT_PERIOD`-th call for the proxy's configured fault.
    fn should_inject(&self, fault: InjectedFault) -> bool {
        self.fault == fault && self.opportunities.fetch_add(1, Ordering::Relaxed) % FAULT_PERIOD == FAULT_PERIOD - 1
    }

    /// Handles one connection. Disconnects are ignored.
    fn serve(&self, mut client: TcpStream) -> Option<()> {
        let request = read_request(&client)?;
        if request.target.contains("stream=true") {
            return self.relay(&request, client);
        }
        let response = self.response_with_fault(request)?;
        let mut head = format!("HTTP/1.1 {} Mock\r\n", response.status);
        for name in ["content-type", "x-etcd-index", "x-raft-index", "x-raft-term"] {
            if let Some(value) = response.header(name) {
                head.push_str(&format!("{name}: {value}\r\n"));
            }
        }
        head.push_str(&format!("content-length: {}\r\n\r\n", response.body.len()));
        client.write_all(head.as_bytes()).ok()?;
        client.write_all(&response.body).ok()
    }

    fn forward(&self, request: &Request) -> Option<Response> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let body = request.body.as_bytes();
        let target = request.target.as_str();
        request_within(self.member, &request.method, target, &form, body, REQUEST_TIMEOUT).ok()
    }

    fn response_with_fault(&self, mut request: Request) -> Option<Response> {
        let plain = request.is_plain_write();
        let leased = request.body.contains("&ttl=");
        if request.target.contains("wait=true") && self.should_fake_cleared(1) {
            let index = self.last_index.load(Ordering::Relaxed);
            return Some(self.fake_response(
                400,
                &json!({"errorCode": 401, "message": "", "cause": "", "index": index}),
            ));
        }
        if plain && self.should_inject(InjectedFault::WriteLost) {
            return Some(self.fake_write_response(&request));
        }
        if plain && self.should_inject(InjectedFault::WriteTwice) {
            self.forward(&request)?;
        }
        if leased && self.fault == InjectedFault::LeaseCut {
            request.body = request.body.replace("ttl=2", "ttl=1");
        }
        let response = self.forward(&request)?;
        if let Some(index) = response.header("x-etcd-index").and_then(|index| index.parse().ok()) {
            self.last_index.store(index, Ordering::Relaxed);
        }
        let done = response.status < 300;
        let listing = request.target.contains("recursive=true&quorum=");
        if plain && done && self.should_inject(InjectedFault::WriteRefused) {
            let error = json!({"errorCode": 105, "message": "Key already exists", "cause": "", "index": 1});
            return Some(self.fake_response(412, &error));
        }
        if listing && done && self.should_inject(InjectedFault::KeyHidden) {
            return Some(hide_first_listed_key(response));
        }
        let mut saved = self.saved_response.lock().ok()?;
        let repeats = plain && done && self.should_inject(InjectedFault::AnswerOfAnother)
            || request.is_quorum_read_of_first_key() && self.should_inject(InjectedFault::StaleRead);
        if repeats && let Some(earlier) = saved.clone() {
            return Some(earlier);
        }
        let writes = self.fault == InjectedFault::AnswerOfAnother && plain;
        let reads = self.fault == InjectedFault::StaleRead && request.is_quorum_read_of_first_key() && saved.is_none();
        if done && (writes || reads) {
            *saved = Some(response.clone());
        }
        Some(response)
    }

    fn fake_response(&self, status: u16, body: &Value) -> Response {
        let index = self.last_index.load(Ordering::Relaxed).to_string();
        Response {
            status,
            headers: vec![("x-etcd-index".to_owned(), index)],
            body: body.to_string().into_bytes(),
        }
    }

    /// A success response for a write that was never applied.
    fn fake_write_response(&self, request: &Request) -> Response {
        let index = self.last_index.load(Ordering::Relaxed) + 1;
        let key = request.target.trim_start_matches("/v2/keys");
        let value = request.body.trim_start_matches("value=");
        let node = json!({"key": key, "value": value, "modifiedIndex": index, "createdIndex": index});
        self.fake_response(200, &json!({"action": "set", "node": node}))
    }

    /// Relays a watch stream line by line.
    fn relay(&self, request: &Request, mut client: TcpStream) -> Option<()> {
        if self.should_fake_cleared(0) {
            let index = self.last_index.load(Ordering::Relaxed);
            let error = json!({"errorCode": 401, "message": "", "cause": "", "index": index});
            let body = error.to_string();
            let length = body.len();
            return write!(client, "HTTP/1.1 400 Mock\r\ncontent-length: {length}\r\n\r\n{body}").ok();
        }
        let mut stream = StreamingResponse::try_open(self.member, &request.target, REQUEST_TIMEOUT).ok()?;
        let index = stream.head.header("x-etcd-index")?.to_owned();
        write!(
            client,
            "HTTP/1.1 200 Mock\r\nx-etcd-index: {index}\r\ntransfer-encoding: chunked\r\n\r\n"
        )
        .ok()?;
        let (mut rest, mut held) = (String::new(), None);
        while !self.should_close_watch()
            && let Some(chunk) = stream.next_chunk()
        {
            rest.push_str(&chunk);
            while let Some((line, others)) = rest.split_once('\n') {
                let lines = self.corrupt_event(line, &mut held);
                rest = others.to_owned();
                for line in lines {
                    write!(client, "{:x}\r\n{line}\n\r\n", line.len() + 1).ok()?;
                }
            }
        }
        Some(())
    }

    /// Whether to close the watch stream, so that the reconnecting client can be sent a false etcd error 401
    /// (event index cleared).
    fn should_close_watch(&self) -> bool {
        let started = self.last_index.load(Ordering::Relaxed) > 50;
        self.fault == InjectedFault::ClearedForNothing && started && self.opportunities.load(Ordering::Relaxed) == 0
    }

    /// Whether to fake etcd error 401 (event index cleared): first for the reopened watch stream, then for
    /// the client's follow-up request that reads the error.
    fn should_fake_cleared(&self, step: u64) -> bool {
        let enabled = self.fault == InjectedFault::ClearedForNothing && self.last_index.load(Ordering::Relaxed) > 50;
        let advance = |now: u64| (now == step).then_some(now + 1);
        enabled
            && self
                .opportunities
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, advance)
                .is_ok()
    }

    /// Applies the injected fault to one watch event, and returns the events to send to the client instead.
    fn corrupt_event(&self, line: &str, held: &mut Option<String>) -> Vec<String> {
        let line = line.to_owned();
        let is_end_marker = line.contains(crate::recorder::END_MARKER_KEY);
        if let Some(earlier) = held.take() {
            return vec![line, earlier];
        }
        if is_end_marker {
            return vec![line];
        }
        if self.should_inject(InjectedFault::EventLost) {
            return Vec::new();
        }
        if self.should_inject(InjectedFault::EventTwice) {
            return vec![line.clone(), line];
        }
        if self.should_inject(InjectedFault::EventsSwapped) {
            *held = Some(line);
            return Vec::new();
        }
        let mut event: Value = serde_json::from_str(&line).unwrap();
        if event["action"] == "set" && self.should_inject(InjectedFault::EventForged) {
            event["node"]["value"] = json!("4242");
            return vec![event.to_string()];
        }
        vec![line]
    }
}

/// Removes the first key from a directory listing response.
fn hide_first_listed_key(mut response: Response) -> Response {
    let mut listing = response.json();
    if let Some(nodes) = listing["node"]["nodes"].as_array_mut() {
        nodes.retain({
            let mut hidden = false;
            move |node| {
                let hides = !hidden && node["value"].is_string() && node["key"] != crate::recorder::BEGIN_MARKER_KEY;
                hidden |= hides;
                !hides
            }
        });
    }
    response.body = listing.to_string().into_bytes();
    response
}

/// Records client operations through a proxy that injects `fault`, and returns the consistency checker's
/// verdict. If no violation is found, retries with longer recordings, because a busy machine records fewer
/// operations.
fn checker_verdict(fault: InjectedFault) -> String {
    let mut found = String::new();
    for times in [1, 4, 16] {
        match record_and_check(fault, RECORDING_DURATION * times) {
            Ok(counts) => found = format!("nothing: {counts}"),
            Err(violation) => return violation,
        }
    }
    found
}

/// Records client operations through a proxy that injects `fault` and checks their consistency. Returns
/// statistics, or the violation as an error.
fn record_and_check(fault: InjectedFault, recorded_for: Duration) -> Result<String, String> {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let gateway = FaultInjectingProxy::start(cluster.client(0), fault);
    let history = record_history(&[gateway], 7, |_| {
        let end = Instant::now() + recorded_for;
        until("a moment", recorded_for * 10, || (Instant::now() >= end).then_some(()));
    });
    verify_history(&history, &cluster.clients()).map(|counts| format!("{counts:?}"))
}

#[test]
fn checker_detects_every_injected_fault() {
    let faults: Vec<_> = EXPECTED_ERRORS_BY_FAULT
        .iter()
        .filter(|(fault, _)| is_full_run() || DEFAULT_FAULTS.contains(fault))
        .collect();
    for batch in faults.chunks(PARALLEL_FAULT_TESTS) {
        std::thread::scope(|scope| {
            for (fault, expected) in batch {
                scope.spawn(move || {
                    let found = checker_verdict(*fault);
                    println!("{fault:?}: {:.140}", found);
                    let detected = expected.iter().any(|expected| found.contains(expected));
                    assert!(detected, "{fault:?}: {found}");
                });
            }
        });
    }
}
