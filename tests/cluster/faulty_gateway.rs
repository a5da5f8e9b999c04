//! A gateway that lies: what it makes of the answers and requests of a sound member must be found by the check of the
//! record, or that check would not find it in an unsound member either.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Response, Scratch, Stream, is_full_run, request_within, until};
use serde_json::{Value, json};

use crate::recorder::{MIN_FINAL_VALUE, REQUEST_TIMEOUT, record_history, verdict};
use crate::{FAST_ELECTION_FLAGS, berth};

/// A lie is told to every so manieth whom it fits.
const FAULT_PERIOD: u64 = 10;
/// How long clients record.
const RECORDING_DURATION: Duration = Duration::from_millis(1_200);
/// How many lies are tried at the same time: a recording keeps a processor busy.
const CONCURRENCY: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedFault {
    /// The gateway is honest.
    Nothing,
    /// A write is acknowledged and not made.
    WriteLost,
    /// A write is made twice.
    WriteTwice,
    /// A write is made and refused.
    WriteRefused,
    /// A write is answered with what an earlier one was told.
    AnswerOfAnother,
    /// A quorum read is answered with what was there before.
    StaleRead,
    /// A listing lacks a key.
    KeyHidden,
    /// An event is not told.
    EventLost,
    /// An event is told twice.
    EventTwice,
    /// Two events are told in the other order.
    EventsSwapped,
    /// An event tells of another value.
    EventForged,
    /// A lease gets less time than it was asked for.
    LeaseCut,
    /// A watch is told that events are gone which are there.
    ClearedForNothing,
}

/// Each lie with words of what has to be found; any of them will do.
const FAULTS: [(InjectedFault, &[&str]); 13] = [
    (InjectedFault::Nothing, &["nothing: "]),
    (
        InjectedFault::WriteLost,
        &["acknowledged was", "acknowledged write is lost", "given twice"],
    ),
    (InjectedFault::WriteTwice, &["nobody asked"]),
    (InjectedFault::WriteRefused, &["nobody asked"]),
    (
        InjectedFault::AnswerOfAnother,
        &["given twice", "acknowledged was"],
    ),
    (
        InjectedFault::StaleRead,
        &["no state that ever was", "is older than", "fit no register"],
    ),
    (InjectedFault::KeyHidden, &["no state that ever was"]),
    (
        InjectedFault::EventLost,
        &[
            "nobody was told of",
            "never told of",
            "acknowledged write is lost",
        ],
    ),
    (InjectedFault::EventTwice, &["told of"]),
    (InjectedFault::EventsSwapped, &["told of"]),
    (
        InjectedFault::EventForged,
        &["acknowledged was", "nobody asked", "another one"],
    ),
    (InjectedFault::LeaseCut, &["expired early"]),
    (InjectedFault::ClearedForNothing, &["cleared although", "told of"]),
];

/// Those that are tried without `BERTH_TEST_FULL`: one about writes, one about reads, one about events.
const DEFAULT_FAULTS: [InjectedFault; 3] = [
    InjectedFault::WriteLost,
    InjectedFault::StaleRead,
    InjectedFault::EventTwice,
];

/// A request as a client sends it.
struct Request {
    method: String,
    target: String,
    body: String,
}

impl Request {
    /// It sets one of the keys that the clients share.
    fn is_plain_write(&self) -> bool {
        let key = self.target.strip_prefix("/v2/keys/h/").unwrap_or_default();
        let shared = key.parse::<u64>().is_ok();
        let value = self
            .body
            .strip_prefix("value=")
            .and_then(|text| text.parse().ok());
        // The last writes are asked for until they are made.
        shared && value.is_some_and(|value: u64| value < MIN_FINAL_VALUE)
    }

    /// A read with a quorum of the first of them.
    fn reads_first_key(&self) -> bool {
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

/// What a gateway does to one member's clients.
struct Gateway {
    member: SocketAddr,
    fault: InjectedFault,
    /// Whom the lie fits, so far.
    opportunities: AtomicU64,
    /// The index of the last answer.
    last_index: AtomicU64,
    /// The last answers to a write and to a listing.
    saved_response: std::sync::Mutex<Option<Response>>,
}

impl Gateway {
    /// Serves on a port of its own for as long as the test runs.
    fn start(member: SocketAddr, fault: InjectedFault) -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let gateway = Arc::new(Gateway {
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

    /// Whether it is time for this lie.
    fn should_inject(&self, fault: InjectedFault) -> bool {
        self.fault == fault
            && self.opportunities.fetch_add(1, Ordering::Relaxed) % FAULT_PERIOD == FAULT_PERIOD - 1
    }

    /// Whoever breaks off is no concern of the gateway.
    fn serve(&self, mut client: TcpStream) -> Option<()> {
        let request = read_request(&client)?;
        if request.target.contains("stream=true") {
            return self.relay(&request, client);
        }
        let response = self.response(request)?;
        let mut head = format!("HTTP/1.1 {} Told\r\n", response.status);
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

    fn response(&self, mut request: Request) -> Option<Response> {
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
        if let Some(index) = response
            .header("x-etcd-index")
            .and_then(|index| index.parse().ok())
        {
            self.last_index.store(index, Ordering::Relaxed);
        }
        let done = response.status < 300;
        let listing = request.target.contains("recursive=true&quorum=");
        if plain && done && self.should_inject(InjectedFault::WriteRefused) {
            let error = json!({"errorCode": 105, "message": "Key already exists", "cause": "", "index": 1});
            return Some(self.fake_response(412, &error));
        }
        if listing && done && self.should_inject(InjectedFault::KeyHidden) {
            return Some(without_a_key(response));
        }
        let mut saved = self.saved_response.lock().ok()?;
        let repeats = plain && done && self.should_inject(InjectedFault::AnswerOfAnother)
            || request.reads_first_key() && self.should_inject(InjectedFault::StaleRead);
        if repeats && let Some(earlier) = saved.clone() {
            return Some(earlier);
        }
        let writes = self.fault == InjectedFault::AnswerOfAnother && plain;
        let reads = self.fault == InjectedFault::StaleRead && request.reads_first_key() && saved.is_none();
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

    /// The answer to a write that was not made.
    fn fake_write_response(&self, request: &Request) -> Response {
        let index = self.last_index.load(Ordering::Relaxed) + 1;
        let key = request.target.trim_start_matches("/v2/keys");
        let value = request.body.trim_start_matches("value=");
        let node = json!({"key": key, "value": value, "modifiedIndex": index, "createdIndex": index});
        self.fake_response(200, &json!({"action": "set", "node": node}))
    }

    /// Passes events on, line by line.
    fn relay(&self, request: &Request, mut client: TcpStream) -> Option<()> {
        if self.should_fake_cleared(0) {
            let index = self.last_index.load(Ordering::Relaxed);
            let error = json!({"errorCode": 401, "message": "", "cause": "", "index": index});
            let body = error.to_string();
            let length = body.len();
            return write!(
                client,
                "HTTP/1.1 400 Told\r\ncontent-length: {length}\r\n\r\n{body}"
            )
            .ok();
        }
        let mut stream = Stream::try_open(self.member, &request.target, REQUEST_TIMEOUT).ok()?;
        let index = stream.head.header("x-etcd-index")?.to_owned();
        write!(
            client,
            "HTTP/1.1 200 Told\r\nx-etcd-index: {index}\r\ntransfer-encoding: chunked\r\n\r\n"
        )
        .ok()?;
        let (mut rest, mut held) = (String::new(), None);
        while !self.should_close_watch()
            && let Some(chunk) = stream.chunk()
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

    /// A watch is to be broken off, to be told something else when it is opened again.
    fn should_close_watch(&self) -> bool {
        let started = self.last_index.load(Ordering::Relaxed) > 50;
        self.fault == InjectedFault::ClearedForNothing
            && started
            && self.opportunities.load(Ordering::Relaxed) == 0
    }

    /// Whether this is the watch that is refused, or the second look by which its client learns why.
    fn should_fake_cleared(&self, step: u64) -> bool {
        let enabled =
            self.fault == InjectedFault::ClearedForNothing && self.last_index.load(Ordering::Relaxed) > 50;
        let advance = |now: u64| (now == step).then_some(now + 1);
        enabled
            && self
                .opportunities
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, advance)
                .is_ok()
    }

    /// What is told in place of one event.
    fn corrupt_event(&self, line: &str, held: &mut Option<String>) -> Vec<String> {
        let line = line.to_owned();
        let is_end_marker = line.contains(crate::recorder::END_KEY);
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

/// A listing without the first of its keys.
fn without_a_key(mut response: Response) -> Response {
    let mut listing = response.json();
    if let Some(nodes) = listing["node"]["nodes"].as_array_mut() {
        nodes.retain({
            let mut hidden = false;
            move |node| {
                let hides = !hidden && node["value"].is_string() && node["key"] != crate::recorder::BEGIN_KEY;
                hidden |= hides;
                !hides
            }
        });
    }
    response.body = listing.to_string().into_bytes();
    response
}

/// What the check of a recording through a lying gateway says. A busy machine records less in the same time: what a short
/// recording does not show is looked for in longer ones.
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

/// One recording: what was found, or else what was counted.
fn record_and_check(fault: InjectedFault, recorded_for: Duration) -> Result<String, String> {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let gateway = Gateway::start(cluster.client(0), fault);
    let history = record_history(&[gateway], 7, |_| {
        let end = Instant::now() + recorded_for;
        until("a moment", recorded_for * 10, || {
            (Instant::now() >= end).then_some(())
        });
    });
    verdict(&history, &cluster.clients()).map(|counts| format!("{counts:?}"))
}

#[test]
fn checker_detects_every_injected_fault() {
    let faults: Vec<_> = FAULTS
        .iter()
        .filter(|(fault, _)| is_full_run() || DEFAULT_FAULTS.contains(fault))
        .collect();
    for batch in faults.chunks(CONCURRENCY) {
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
