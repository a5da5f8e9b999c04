//! Fuzzing with pipelined random requests: each gets a response, none is a 5xx, and the member keeps working.

#[path = "../../../../../tests/fuzz/mutate.rs"]
mod mutate;

use crate::client::{Client, HttpResponse, Server, TIMEOUT};
use mutate::{FuzzRng, Mutator, PrintInputOnPanic, rounds};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Number of well-formed requests with a random method, path and parameters.
const RANDOM_REQUEST_COUNT: u64 = 24_000;
/// Number of mutated request heads, each sent on a new connection.
const MUTATED_REQUEST_COUNT: u64 = 3_000;
/// Requests per pipelined batch.
const PIPELINE_DEPTH: u64 = 48;
/// Number of client connections that send random requests concurrently.
const CONCURRENT_CLIENTS: u64 = 3;

/// Key paths for random requests. None has an invalid percent escape, which would close the connection and
/// abort the pipelined batch.
const KEY_PATHS: &[&str] = &[
    "",
    "/",
    "/a",
    "/a/b",
    "/a/b/c",
    "/d",
    "/d/x",
    "/_h",
    "/_h/x",
    "/q",
    "/%2e%2e",
    "/a/../d",
    "/a//b",
    "/a%2Fb",
    "/caf%C3%A9",
    "/%ff%fe",
    "/...",
    "/a;b",
    "/+",
    "/a%00",
];
const OTHER_PATHS: &[&str] = &[
    "/version",
    "/health",
    "/v2/members",
    "/v2/machines",
    "/v2/stats/self",
    "/v2/stats/leader",
    "/v2/stats/store",
    "/metrics",
    "/ui",
    "/ui/main.js",
    "/v2/keysx",
    "/v2",
    "/",
    "/favicon.ico",
    "/v2/members/x",
];
const METHODS: &[&str] = &[
    "GET", "GET", "PUT", "PUT", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH",
];
const PARAMETER_NAMES: &[&str] = &[
    "value",
    "value",
    "ttl",
    "dir",
    "prevExist",
    "prevValue",
    "prevIndex",
    "recursive",
    "sorted",
    "quorum",
    "stream",
    "refresh",
    "noValueOnSuccess",
    "waitIndex",
    "unknown",
    "v%61lue",
    "",
];
const PARAMETER_VALUES: &[&str] = &[
    "true",
    "false",
    "1",
    "0",
    "",
    "a",
    "b",
    "hello+world",
    "%ff",
    "%00",
    "%",
    "-1",
    "7",
    "100000",
    "9223372036",
    "9223372037",
    "18446744073709551615",
    "18446744073709551616",
    "x;y",
    "%E2%82%AC",
    "t",
    "TRUE",
    "maybe",
];

fn random_form_fields(rng: &mut FuzzRng) -> String {
    let fields = (0..rng.below(5)).map(|_| format!("{}={}", rng.pick(PARAMETER_NAMES), rng.pick(PARAMETER_VALUES)));
    fields.collect::<Vec<_>>().join("&")
}

/// Returns a random request and whether it is a HEAD request.
fn random_request(rng: &mut FuzzRng) -> (String, bool) {
    let method = *rng.pick(METHODS);
    let path = if rng.one_in(12) {
        (*rng.pick(OTHER_PATHS)).to_owned()
    } else {
        format!("/v2/keys{}", rng.pick(KEY_PATHS))
    };
    let query = random_form_fields(rng);
    // Send a body only if the server will read it, so that the connection stays usable.
    let is_unclean = ["//", "..", "%2e", "%zz"].iter().any(|part| path.contains(part));
    let sends_form = path.starts_with("/v2/keys") && !is_unclean && matches!(method, "PUT" | "POST") && !rng.one_in(4);
    let form = if sends_form {
        random_form_fields(rng)
    } else {
        String::new()
    };
    let kinds = ["", "text/plain; a=\"b", "x"];
    let form_kind = "application/x-www-form-urlencoded";
    let kind = if sends_form { form_kind } else { *rng.pick(&kinds) };
    let kind = format!("Content-Type: {kind}\r\n");
    let question = if query.is_empty() { "" } else { "?" };
    let length = form.len();
    let request =
        format!("{method} {path}{question}{query} HTTP/1.1\r\nHost: t\r\n{kind}Content-Length: {length}\r\n\r\n{form}");
    (request, method == "HEAD")
}

/// Checks that the status is a documented one, never a 5xx, and that JSON bodies parse.
fn assert_valid_response(response: &HttpResponse, request: &str) {
    let allowed = [200, 201, 301, 307, 400, 401, 403, 404, 405, 412, 413, 414, 415];
    assert!(allowed.contains(&response.status), "{response:?} to {request}");
    // Only the members API rejects a `Content-Type` with 415.
    assert!(
        response.status != 415 || request.contains("/v2/members"),
        "{response:?}"
    );
    let is_json = response
        .header("Content-Type")
        .is_some_and(|kind| kind.starts_with("application/json"));
    if is_json && !response.body.is_empty() {
        response.json();
    }
}

fn send_batches(address: SocketAddr, number: u64) -> BTreeMap<u16, u64> {
    let mut rng = FuzzRng::new(&format!("requests {number}"));
    let mut client = Client::connect(address);
    let mut statuses = BTreeMap::new();
    for _ in 0..rounds(RANDOM_REQUEST_COUNT) / CONCURRENT_CLIENTS / PIPELINE_DEPTH {
        let batch: Vec<_> = (0..PIPELINE_DEPTH).map(|_| random_request(&mut rng)).collect();
        let bytes: String = batch.iter().map(|(request, _)| request.as_str()).collect();
        client.send(bytes.as_bytes());
        for (round, (request, head_only)) in batch.iter().enumerate() {
            let _report_on_panic = PrintInputOnPanic {
                round: round as u64,
                input: request.as_bytes(),
            };
            let response = client.read_response(*head_only);
            assert_valid_response(&response, request);
            *statuses.entry(response.status).or_default() += 1;
        }
    }
    statuses
}

#[test]
fn every_pipelined_random_request_gets_valid_response() {
    let server = Server::start();
    let address = server.address();
    let clients: Vec<_> = (0..CONCURRENT_CLIENTS)
        .map(|number| std::thread::spawn(move || send_batches(address, number)))
        .collect();
    let mut all: BTreeMap<u16, u64> = BTreeMap::new();
    for client in clients {
        for (status, times) in client.join().unwrap() {
            *all.entry(status).or_default() += times;
        }
    }
    println!("{all:?}");
    for status in [200, 201, 307, 400, 403, 404, 405, 412] {
        assert!(
            all.get(&status).is_some_and(|times| *times > 5) || status == 307,
            "{status} in {all:?}"
        );
    }
    assert_eq!(server.request("PUT", "/v2/keys/after", "value=1").status, 201);
    let before = server.request("GET", "/v2/keys/?recursive=true&sorted=true", "").body;
    let dir = server.stop();
    let config = crate::client::config(dir.path());
    let again = Server::start_in(dir, config).unwrap();
    let after = again.request("GET", "/v2/keys/?recursive=true&sorted=true", "").body;
    // Keys survive the restart, although some may have expired.
    let key_count = |body: &str| body.matches("\"key\":").count();
    assert!(key_count(&after) <= key_count(&before) && key_count(&after) > 0);
}

/// Sends bytes, half-closes the connection, and returns the first response's status.
fn send_and_read_status(address: SocketAddr, bytes: &[u8]) -> Option<u16> {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Ignore write errors: the server may respond and close before reading the whole request.
    let _ = socket
        .write_all(bytes)
        .and_then(|()| socket.shutdown(std::net::Shutdown::Write));
    let mut first = [0; 12];
    socket.read_exact(&mut first).ok()?;
    assert!(
        first.starts_with(b"HTTP/1.1 ") || first.starts_with(b"HTTP/1.0 "),
        "{}",
        first.escape_ascii()
    );
    str::from_utf8(&first[9..]).unwrap().parse().ok()
}

#[test]
fn mutated_request_heads_cause_no_server_errors() {
    let server = Server::start();
    let seeds = [
        "GET /v2/keys/a HTTP/1.1\r\nHost: t\r\n\r\n",
        "PUT /v2/keys/a HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: 7\r\n\r\nvalue=1",
        "PUT /v2/keys/a HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n7\r\nvalue=1\r\n0\r\n\r\n",
        "GET http://t/v2/keys HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n",
        "OPTIONS * HTTP/1.1\r\nHost: t\r\n\r\n",
        "GET /version HTTP/1.0\r\n\r\n",
    ];
    let seeds = seeds.iter().map(|seed| seed.as_bytes().to_vec()).collect();
    let dictionary: &[&[u8]] = &[
        b"\r\n",
        b"\n",
        b"\r\n\r\n",
        b" ",
        b":",
        b"Content-Length: 18446744073709551616\r\n",
        b"Content-Length: -1\r\n",
        b"Transfer-Encoding: chunked\r\n",
        b"ffffffffffffffff\r\n",
        b"Expect: 100-continue\r\n",
        b"\0",
        b"Upgrade: h2c\r\nConnection: Upgrade\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\n",
    ];
    let mut inputs = Mutator::new("head", seeds, dictionary, 4 << 10);
    let mut statuses: BTreeMap<Option<u16>, u64> = BTreeMap::new();
    let address = server.address();
    for round in 0..rounds(MUTATED_REQUEST_COUNT).min(10 * MUTATED_REQUEST_COUNT) {
        let input = inputs.next();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        // The HTTP/2 preface gets a SETTINGS frame instead of a status line.
        if input.starts_with(b"PRI * HTTP/2.0\r\n\r\n") {
            continue;
        }
        let status = send_and_read_status(address, &input);
        assert!(status.is_none_or(|status| status < 500), "{status:?}");
        *statuses.entry(status).or_default() += 1;
    }
    println!("{statuses:?}");
    assert!(
        statuses
            .get(&Some(400))
            .is_some_and(|times| *times > MUTATED_REQUEST_COUNT / 20)
    );
    assert_eq!(server.request("PUT", "/v2/keys/after", "value=1").status, 201);
}

#[test]
fn fuzz_json_gateway_always_responds_with_json() {
    let methods = "kv/put kv/range kv/txn kv/txn kv/deleterange kv/compaction lease/grant lease/revoke lease/timetolive lease/keepalive \
                   watch election/campaign election/proclaim election/observe lock/unlock auth/role/grant maintenance/hashkv maintenance/alarm";
    let methods: Vec<&str> = methods.split(' ').collect();
    let dictionary: &[&[u8]] = &[
        b"null",
        b"-1",
        b"9223372036854775807",
        b"-9223372036854775808",
        b"1e999",
        b"[[",
        b"{}",
        b"\\ud800",
        b"true",
        b"AA==",
    ];
    let (server, mut mutator) = (
        Server::start(),
        Mutator::new("v3-json", Vec::new(), dictionary, 4 << 10),
    );
    let mut statuses = BTreeMap::<u16, u64>::new();
    for round in 0..rounds(2_000) {
        // Force half of the inputs to be valid JSON; otherwise few would reach a handler.
        let is_wanted = |input: &Vec<u8>| {
            round % 2 == 0
                || serde_json::Deserializer::from_slice(input)
                    .into_iter::<serde_json::Value>()
                    .all(|value| value.is_ok())
        };
        let input = std::iter::repeat_with(|| mutator.next()).find(is_wanted).unwrap();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        let method = mutator.rng.pick(&methods);
        let head = format!(
            "POST /v3/{method} HTTP/1.0\r\nGrpc-Timeout: 10m\r\nContent-Length: {}\r\n\r\n",
            input.len()
        );
        let (mut socket, mut response) = (TcpStream::connect(server.address()).unwrap(), String::new());
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(&[head.as_bytes(), &input].concat()).unwrap();
        socket.read_to_string(&mut response).unwrap();
        let (head, body) = response
            .split_once("\r\n\r\n")
            .unwrap_or_else(|| panic!("{method}: no response"));
        assert!(
            body.lines()
                .all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()),
            "{method}: {body}"
        );
        *statuses.entry(head[9..12].parse().unwrap()).or_default() += 1;
    }
    assert!(
        statuses.contains_key(&200) && statuses.contains_key(&400),
        "{statuses:?}"
    );
    assert_eq!(server.request("POST", "/v3/kv/put", r#"{"key":"YQ=="}"#).status, 200);
}
