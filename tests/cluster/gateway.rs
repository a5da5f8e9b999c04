//! A gateway that lies: what it makes of the answers and requests of a sound member must be found by the check of the
//! record, or that check would not find it in an unsound member either.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_harness::{Cluster, Response, Scratch, Stream, full, request_within, until};
use serde_json::{Value, json};

use crate::recorder::{LAST, PATIENCE, recorded, verdict};
use crate::{QUICK, berth};

/// A lie is told to every so manieth whom it fits.
const EACH: u64 = 10;
/// How long clients record.
const RECORDED: Duration = Duration::from_millis(1_200);
/// How many lies are tried at the same time: a recording keeps a processor busy.
const AT_ONCE: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lie {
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
const LIES: [(Lie, &[&str]); 13] = [
    (Lie::Nothing, &["nothing: "]),
    (
        Lie::WriteLost,
        &["acknowledged was", "acknowledged write is lost", "given twice"],
    ),
    (Lie::WriteTwice, &["nobody asked"]),
    (Lie::WriteRefused, &["nobody asked"]),
    (Lie::AnswerOfAnother, &["given twice", "acknowledged was"]),
    (
        Lie::StaleRead,
        &["no state that ever was", "is older than", "fit no register"],
    ),
    (Lie::KeyHidden, &["no state that ever was"]),
    (
        Lie::EventLost,
        &[
            "nobody was told of",
            "never told of",
            "acknowledged write is lost",
        ],
    ),
    (Lie::EventTwice, &["told of"]),
    (Lie::EventsSwapped, &["told of"]),
    (
        Lie::EventForged,
        &["acknowledged was", "nobody asked", "another one"],
    ),
    (Lie::LeaseCut, &["expired early"]),
    (Lie::ClearedForNothing, &["cleared although", "told of"]),
];

/// Those that are tried without `BERTH_TEST_FULL`: one about writes, one about reads, one about events.
const USUAL: [Lie; 3] = [Lie::WriteLost, Lie::StaleRead, Lie::EventTwice];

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
        shared && value.is_some_and(|value: u64| value < LAST)
    }

    /// A read with a quorum of the first of them.
    fn reads_first(&self) -> bool {
        self.method == "GET" && self.target == "/v2/keys/h/0?quorum=true"
    }
}

fn read_request(client: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(client);
    let mut line = String::new();
    reader.read_line(&mut line).ok()?;
    let mut words = line.split(' ').map(str::to_owned);
    let (method, target) = (words.next()?, words.next()?);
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
    lie: Lie,
    /// Whom the lie fits, so far.
    chances: AtomicU64,
    /// The index of the last answer.
    seen: AtomicU64,
    /// The last answers to a write and to a listing.
    kept: std::sync::Mutex<Option<Response>>,
}

impl Gateway {
    /// Serves on a port of its own for as long as the test runs.
    fn start(member: SocketAddr, lie: Lie) -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let gateway = Arc::new(Gateway {
            member,
            lie,
            chances: AtomicU64::new(0),
            seen: AtomicU64::new(0),
            kept: std::sync::Mutex::default(),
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
    fn lies(&self, lie: Lie) -> bool {
        self.lie == lie && self.chances.fetch_add(1, Ordering::Relaxed) % EACH == EACH - 1
    }

    /// Whoever breaks off is no concern of the gateway.
    fn serve(&self, mut client: TcpStream) -> Option<()> {
        let request = read_request(&client)?;
        if request.target.contains("stream=true") {
            return self.relay(&request, client);
        }
        let answer = self.answer(request)?;
        let mut head = format!("HTTP/1.1 {} Told\r\n", answer.status);
        for name in ["content-type", "x-etcd-index", "x-raft-index", "x-raft-term"] {
            if let Some(value) = answer.header(name) {
                head.push_str(&format!("{name}: {value}\r\n"));
            }
        }
        head.push_str(&format!("content-length: {}\r\n\r\n", answer.body.len()));
        client.write_all(head.as_bytes()).ok()?;
        client.write_all(&answer.body).ok()
    }

    fn ask(&self, request: &Request) -> Option<Response> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let body = request.body.as_bytes();
        let target = request.target.as_str();
        request_within(self.member, &request.method, target, &form, body, PATIENCE).ok()
    }

    fn answer(&self, mut request: Request) -> Option<Response> {
        let plain = request.is_plain_write();
        let leased = request.body.contains("&ttl=");
        if request.target.contains("wait=true") && self.clears(1) {
            let index = self.seen.load(Ordering::Relaxed);
            return Some(self.told(
                400,
                &json!({"errorCode": 401, "message": "", "cause": "", "index": index}),
            ));
        }
        if plain && self.lies(Lie::WriteLost) {
            return Some(self.invented(&request));
        }
        if plain && self.lies(Lie::WriteTwice) {
            self.ask(&request)?;
        }
        if leased && self.lie == Lie::LeaseCut {
            request.body = request.body.replace("ttl=2", "ttl=1");
        }
        let answer = self.ask(&request)?;
        if let Some(index) = answer.header("x-etcd-index").and_then(|index| index.parse().ok()) {
            self.seen.store(index, Ordering::Relaxed);
        }
        let done = answer.status < 300;
        let listing = request.target.contains("recursive=true&quorum=");
        if plain && done && self.lies(Lie::WriteRefused) {
            let refusal = json!({"errorCode": 105, "message": "Key already exists", "cause": "", "index": 1});
            return Some(self.told(412, &refusal));
        }
        if listing && done && self.lies(Lie::KeyHidden) {
            return Some(without_a_key(answer));
        }
        let mut kept = self.kept.lock().ok()?;
        let repeats = plain && done && self.lies(Lie::AnswerOfAnother)
            || request.reads_first() && self.lies(Lie::StaleRead);
        if repeats && let Some(earlier) = kept.clone() {
            return Some(earlier);
        }
        let writes = self.lie == Lie::AnswerOfAnother && plain;
        let reads = self.lie == Lie::StaleRead && request.reads_first() && kept.is_none();
        if done && (writes || reads) {
            *kept = Some(answer.clone());
        }
        Some(answer)
    }

    fn told(&self, status: u16, body: &Value) -> Response {
        let index = self.seen.load(Ordering::Relaxed).to_string();
        Response {
            status,
            headers: vec![("x-etcd-index".to_owned(), index)],
            body: body.to_string().into_bytes(),
        }
    }

    /// The answer to a write that was not made.
    fn invented(&self, request: &Request) -> Response {
        let index = self.seen.load(Ordering::Relaxed) + 1;
        let key = request.target.trim_start_matches("/v2/keys");
        let value = request.body.trim_start_matches("value=");
        let node = json!({"key": key, "value": value, "modifiedIndex": index, "createdIndex": index});
        self.told(200, &json!({"action": "set", "node": node}))
    }

    /// Passes events on, line by line.
    fn relay(&self, request: &Request, mut client: TcpStream) -> Option<()> {
        if self.clears(0) {
            let index = self.seen.load(Ordering::Relaxed);
            let told = json!({"errorCode": 401, "message": "", "cause": "", "index": index});
            let body = told.to_string();
            let length = body.len();
            return write!(
                client,
                "HTTP/1.1 400 Told\r\ncontent-length: {length}\r\n\r\n{body}"
            )
            .ok();
        }
        let mut stream = Stream::try_open(self.member, &request.target, PATIENCE).ok()?;
        let index = stream.head.header("x-etcd-index")?.to_owned();
        write!(
            client,
            "HTTP/1.1 200 Told\r\nx-etcd-index: {index}\r\ntransfer-encoding: chunked\r\n\r\n"
        )
        .ok()?;
        let (mut rest, mut held) = (String::new(), None);
        while !self.clears_soon()
            && let Some(chunk) = stream.chunk()
        {
            rest.push_str(&chunk);
            while let Some((line, others)) = rest.split_once('\n') {
                let lines = self.retold(line, &mut held);
                rest = others.to_owned();
                for line in lines {
                    write!(client, "{:x}\r\n{line}\n\r\n", line.len() + 1).ok()?;
                }
            }
        }
        Some(())
    }

    /// A watch is to be broken off, to be told something else when it is opened again.
    fn clears_soon(&self) -> bool {
        let begun = self.seen.load(Ordering::Relaxed) > 50;
        self.lie == Lie::ClearedForNothing && begun && self.chances.load(Ordering::Relaxed) == 0
    }

    /// Whether this is the watch that is refused, or the second look by which its client learns why.
    fn clears(&self, time: u64) -> bool {
        let lies = self.lie == Lie::ClearedForNothing && self.seen.load(Ordering::Relaxed) > 50;
        let turn = |now: u64| (now == time).then_some(now + 1);
        lies && self
            .chances
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, turn)
            .is_ok()
    }

    /// What is told in place of one event.
    fn retold(&self, line: &str, held: &mut Option<String>) -> Vec<String> {
        let line = line.to_owned();
        let ends = line.contains(crate::recorder::END);
        if let Some(earlier) = held.take() {
            return vec![line, earlier];
        }
        if ends {
            return vec![line];
        }
        if self.lies(Lie::EventLost) {
            return Vec::new();
        }
        if self.lies(Lie::EventTwice) {
            return vec![line.clone(), line];
        }
        if self.lies(Lie::EventsSwapped) {
            *held = Some(line);
            return Vec::new();
        }
        let mut event: Value = serde_json::from_str(&line).unwrap();
        if event["action"] == "set" && self.lies(Lie::EventForged) {
            event["node"]["value"] = json!("4242");
            return vec![event.to_string()];
        }
        vec![line]
    }
}

/// A listing without the first of its keys.
fn without_a_key(mut answer: Response) -> Response {
    let mut listing = answer.json();
    if let Some(nodes) = listing["node"]["nodes"].as_array_mut() {
        nodes.retain({
            let mut hidden = false;
            move |node| {
                let hides = !hidden && node["value"].is_string() && node["key"] != crate::recorder::BEGIN;
                hidden |= hides;
                !hides
            }
        });
    }
    answer.body = listing.to_string().into_bytes();
    answer
}

/// What the check of a recording through a lying gateway says. A busy machine records less in the same time: what a short
/// recording does not show is looked for in longer ones.
fn caught(lie: Lie) -> String {
    let mut found = String::new();
    for times in [1, 4, 16] {
        match look_for(lie, RECORDED * times) {
            Ok(counts) => found = format!("nothing: {counts}"),
            Err(words) => return words,
        }
    }
    found
}

/// One recording: what was found, or else what was counted.
fn look_for(lie: Lie, recorded_for: Duration) -> Result<String, String> {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &QUICK);
    cluster.wait_all();
    let gateway = Gateway::start(cluster.client(0), lie);
    let history = recorded(&[gateway], 7, |_| {
        let end = Instant::now() + recorded_for;
        until("a moment", recorded_for * 10, || {
            (Instant::now() >= end).then_some(())
        });
    });
    verdict(&history, &cluster.clients()).map(|counts| format!("{counts:?}"))
}

#[test]
fn every_lie_of_a_gateway_is_found() {
    let lies: Vec<_> = LIES
        .iter()
        .filter(|(lie, _)| full() || USUAL.contains(lie))
        .collect();
    for some in lies.chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            for (lie, words) in some {
                scope.spawn(move || {
                    let found = caught(*lie);
                    println!("{lie:?}: {:.140}", found);
                    let told = words.iter().any(|words| found.contains(words));
                    assert!(told, "{lie:?}: {found}");
                });
            }
        });
    }
}
