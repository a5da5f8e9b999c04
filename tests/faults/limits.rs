//! Tests every client limit just below, at, and just above its value. Requests up to the limit succeed; above
//! it the client gets an error and other clients are still served.

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, Scratch, Store, request, run, until};

use crate::berth;
use crate::raw::{
    FORM_CONTENT_TYPE, connect, connection_count, is_closed, open_connections, read_headers, read_response,
    resident_kib,
};

/// Timeout for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum length of the request target (URI) in bytes; a longer one gets 414.
const MAX_TARGET_BYTES: usize = 8 << 10;
/// Maximum bytes of request line plus headers, and maximum header count; exceeding either gets 431.
const MAX_HEADER_BYTES: usize = MAX_TARGET_BYTES + (32 << 10);
const MAX_HEADERS: usize = 100;
/// Maximum number of query and form fields combined.
const MAX_FIELDS: usize = 32;
/// Maximum number of path components in a key.
const MAX_KEY_DEPTH: usize = 128;
/// Maximum TTL in seconds: the largest whose expiry time is representable.
const MAX_TTL_SECS: u64 = 9_223_372_036;
/// Maximum form size in bytes; a larger one gets 413.
const MAX_FORM_BYTES: usize = 3 << 19;
/// Combined size of the form bodies that test clients announce in `Content-Length` but never send.
const DECLARED_FORM_BYTES: usize = 64 << 20;
/// Maximum bytes drained from an unused request body; a longer body closes the connection.
const MAX_DRAINED_BYTES: usize = 256 << 10;

/// Sends one raw request on a new connection and returns the status code.
fn raw_request_status(address: SocketAddr, bytes: &[u8]) -> u16 {
    let mut socket = connect(address);
    socket.write_all(bytes).unwrap();
    let head = read_headers(&mut socket);
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Checks the status codes of requests of size `limit - 1`, `limit` and `limit + 1`.
fn check_limit(
    address: SocketAddr,
    description: &str,
    limit: usize,
    build_request: impl Fn(usize) -> String,
    expected: [u16; 3],
) {
    let statuses =
        [limit - 1, limit, limit + 1].map(|size| raw_request_status(address, build_request(size).as_bytes()));
    assert_eq!(statuses, expected, "{description}, around {limit}");
}

fn get_request_with_headers(headers: &str) -> String {
    format!("GET /v2/keys HTTP/1.1\r\nHost: t\r\n{headers}\r\n")
}

fn raw_put_request(target: &str, form: &str) -> String {
    let length = form.len();
    format!(
        "PUT {target} HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {length}\r\n\r\n{form}"
    )
}

#[test]
fn header_and_uri_limits_are_enforced() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let headers = |count: usize| {
        let extra_headers: String = (1..count).map(|number| format!("X-{number}: x\r\n")).collect();
        get_request_with_headers(&extra_headers)
    };
    check_limit(address, "headers", MAX_HEADERS, headers, [200, 200, 431]);
    let request_of_size = |bytes: usize| {
        let rest = bytes - get_request_with_headers("X: \r\n").len();
        get_request_with_headers(&format!("X: {}\r\n", "x".repeat(rest)))
    };
    assert_eq!(request_of_size(MAX_HEADER_BYTES).len(), MAX_HEADER_BYTES);
    check_limit(
        address,
        "header bytes",
        MAX_HEADER_BYTES,
        request_of_size,
        [200, 200, 431],
    );
    // Send headers that never end. The server must stop reading at its size limit and return 431.
    let endless = get_request_with_headers(&format!("X: {}", "x".repeat(2 * MAX_HEADER_BYTES)));
    assert_eq!(raw_request_status(address, endless.trim_end().as_bytes()), 431);
    let target = |bytes: usize| {
        let key = "k".repeat(bytes - "/v2/keys/".len());
        format!("GET /v2/keys/{key} HTTP/1.1\r\nHost: t\r\n\r\n")
    };
    check_limit(address, "bytes of a target", MAX_TARGET_BYTES, target, [404, 404, 414]);
    let version_target = |bytes: usize| format!("GET /version?{} HTTP/1.1\r\nHost: t\r\n\r\n", "x".repeat(bytes - 9));
    check_limit(
        address,
        "bytes of another target",
        MAX_TARGET_BYTES,
        version_target,
        [200, 200, 414],
    );
    assert_eq!(
        raw_request_status(address, get_request_with_headers("").as_bytes()),
        200
    );
}

#[test]
fn key_and_parameter_limits_are_enforced() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let long = |bytes: usize| raw_put_request(&format!("/v2/keys/{}", "k".repeat(bytes)), "value=1");
    let max = MAX_TARGET_BYTES - "/v2/keys/".len();
    check_limit(address, "bytes of a key", max, long, [201, 201, 414]);
    let deep = |depth: usize| raw_put_request(&format!("/v2/keys{}", "/d".repeat(depth - 1) + "/f"), "value=1");
    check_limit(address, "depth of a key", MAX_KEY_DEPTH, deep, [201, 201, 400]);
    let fields = |count: usize| raw_put_request("/v2/keys/fields", &vec!["value=1"; count].join("&"));
    check_limit(address, "fields of a form", MAX_FIELDS, fields, [201, 200, 400]);
    let both = |count: usize| {
        let query = vec!["x=1"; count - 1].join("&");
        raw_put_request(&format!("/v2/keys/fields?{query}"), "value=1")
    };
    check_limit(address, "fields of query and form", MAX_FIELDS, both, [200, 200, 400]);
    let ttl = |seconds: usize| raw_put_request("/v2/keys/ttl", &format!("ttl={seconds}"));
    let max = usize::try_from(MAX_TTL_SECS).unwrap();
    check_limit(address, "time to live", max, ttl, [201, 200, 400]);
    for (name, expected) in [("ttl", 400), ("prevIndex", 400), ("waitIndex", 400)] {
        let method = if name == "waitIndex" { "GET" } else { "PUT" };
        for number in ["18446744073709551616", "99999999999999999999999", "-1"] {
            let target = format!("/v2/keys/ttl?wait=true&{name}={number}");
            let text = format!("{method} {target} HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n");
            assert_eq!(
                raw_request_status(address, text.as_bytes()),
                expected,
                "{name}={number}"
            );
        }
    }
}

#[test]
fn body_limits_are_enforced() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let value = |bytes: usize| {
        raw_put_request(
            "/v2/keys/large?noValueOnSuccess=true",
            &format!("value={}", "v".repeat(bytes)),
        )
    };
    let max_value_bytes = MAX_FORM_BYTES - "value=".len();
    check_limit(address, "bytes of a value", max_value_bytes, value, [201, 200, 413]);
    let chunked = |bytes: usize| {
        let form = format!("value={}", "v".repeat(bytes - "value=".len()));
        format!(
            "PUT /v2/keys/large?noValueOnSuccess=true HTTP/1.1\r\nHost: t\r\n{}: {}\r\n\
             Transfer-Encoding: chunked\r\n\r\n{bytes:x}\r\n{form}\r\n0\r\n\r\n",
            FORM_CONTENT_TYPE.0, FORM_CONTENT_TYPE.1
        )
    };
    check_limit(
        address,
        "bytes of a form in chunks",
        MAX_FORM_BYTES,
        chunked,
        [200, 200, 413],
    );
    // The server reads and discards a request body that it does not need. If that body is too long, it closes
    // the connection after responding.
    for (bytes, stays_open) in [
        (MAX_DRAINED_BYTES - 1, true),
        (MAX_DRAINED_BYTES, true),
        (2 * MAX_DRAINED_BYTES, false),
    ] {
        let mut socket = connect(address);
        let text = format!("GET /v2/keys HTTP/1.1\r\nHost: t\r\nContent-Length: {bytes}\r\n\r\n");
        socket.write_all(text.as_bytes()).unwrap();
        // The server may close the connection before the whole body is sent.
        let sent = socket.write_all("x".repeat(bytes).as_bytes());
        if stays_open {
            sent.unwrap();
            assert!(read_response(&mut socket).starts_with("HTTP/1.1 200 "));
            socket.write_all(get_request_with_headers("").as_bytes()).unwrap();
            assert!(read_response(&mut socket).starts_with("HTTP/1.1 200 "));
        } else {
            until("the connection to close", TIMEOUT, || {
                is_closed(&mut socket).then_some(())
            });
        }
    }
}

/// Sends headers that declare a form of `bytes` bytes, but no body.
fn send_headers_only(address: SocketAddr, bytes: usize) -> (TcpStream, String) {
    let mut socket = connect(address);
    let text = format!(
        "PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\n{}: {}\r\nExpect: 100-continue\r\nContent-Length: {bytes}\r\n\r\n",
        FORM_CONTENT_TYPE.0, FORM_CONTENT_TYPE.1
    );
    socket.write_all(text.as_bytes()).unwrap();
    let head = read_headers(&mut socket);
    (socket, head)
}

#[test]
fn declared_but_unsent_bodies_do_not_block_writes() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let mut held = Vec::new();
    let mut declared = 0;
    while declared < DECLARED_FORM_BYTES {
        let bytes = MAX_FORM_BYTES.min(DECLARED_FORM_BYTES - declared);
        let (socket, head) = send_headers_only(address, bytes);
        assert!(head.starts_with("HTTP/1.1 100 "), "after {declared} bytes: {head}");
        declared += bytes;
        held.push(socket);
    }
    let small = raw_put_request("/v2/keys/small", "v");
    assert_eq!(raw_request_status(address, small.as_bytes()), 201);
    assert_eq!(
        raw_request_status(address, get_request_with_headers("").as_bytes()),
        200,
        "reads still work"
    );
    drop(held);
}

/// Opens a watch. Returns the socket and the response's status line and headers.
fn open_watch(address: SocketAddr) -> (TcpStream, String) {
    let mut socket = connect(address);
    socket
        .write_all(b"GET /v2/keys/w?wait=true HTTP/1.1\r\nHost: t\r\n\r\n")
        .unwrap();
    let head = read_headers(&mut socket);
    (socket, head)
}

#[test]
fn max_watches_is_enforced() {
    let scratch = Scratch::new();
    let store = Store::start_in(&berth(), &scratch.join("store"), &["--max-watches", "3"]);
    let address = store.address();
    let mut open: Vec<TcpStream> = (0..3)
        .map(|number| {
            let (socket, head) = open_watch(address);
            assert!(head.starts_with("HTTP/1.1 200 "), "watch {number}: {head}");
            socket
        })
        .collect();
    let (_, head) = open_watch(address);
    assert!(head.starts_with("HTTP/1.1 503 "), "{head}");
    assert!(!open.iter_mut().any(is_closed), "existing watches stay open");
    drop(open.pop());
    let last = until("a free watch slot", TIMEOUT, || {
        let (socket, head) = open_watch(address);
        head.starts_with("HTTP/1.1 200 ").then_some(socket)
    });
    open.push(last);
    request(address, "PUT", "/v2/keys/w", &[FORM_CONTENT_TYPE], b"value=now").unwrap();
    for socket in &mut open {
        assert!(read_chunk(socket).contains("\"now\""));
    }
}

fn read_chunk(socket: &mut TcpStream) -> String {
    let mut text = String::new();
    while !text.ends_with("0\r\n\r\n") {
        let mut byte = [0];
        std::io::Read::read_exact(socket, &mut byte).unwrap();
        text.push(char::from(byte[0]));
    }
    text
}

#[test]
fn max_connections_is_enforced() {
    let scratch = Scratch::new();
    let store = Store::start_in(&berth(), &scratch.join("store"), &["--max-connections", "3"]);
    let address = store.address();
    let mut open = open_connections(address, 3, get_request_with_headers("").as_bytes());
    for socket in &mut open {
        read_response(socket);
    }
    let mut waiting = open_connections(address, 1, get_request_with_headers("").as_bytes()).remove(0);
    let description = "three connections, and no fourth";
    until(description, TIMEOUT, || (connection_count(&store) == 3).then_some(()));
    // The fourth connection sits in the accept backlog, so only the other three get responses.
    for socket in &mut open {
        socket.write_all(get_request_with_headers("").as_bytes()).unwrap();
        read_response(socket);
    }
    waiting.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert!(waiting.peek(&mut [0]).is_err(), "a fourth connection was served");
    until(description, TIMEOUT, || (connection_count(&store) == 3).then_some(()));
    assert_eq!(store.log().matches("--max-connections").count(), 1, "{}", store.log());
    drop(open.pop());
    waiting.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(read_response(&mut waiting).starts_with("HTTP/1.1 200 "));
}

#[test]
fn max_connections_per_address_is_enforced() {
    let scratch = Scratch::new();
    let flags = ["--max-connections-per-address", "3"];
    let store = Store::start_in(&berth(), &scratch.join("store"), &flags);
    let address = store.address();
    let mut open = open_connections(address, 3, get_request_with_headers("").as_bytes());
    for socket in &mut open {
        read_response(socket);
    }
    let mut excess = connect(address);
    until("the fourth connection to close", TIMEOUT, || {
        is_closed(&mut excess).then_some(())
    });
    let get_from_other_ip = |target: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--interface", "127.0.0.2"]).arg(store.url() + target);
        run(&mut curl, TIMEOUT)
    };
    assert!(get_from_other_ip("/version").ok().contains("etcdserver"));
    let metrics = get_from_other_ip("/metrics");
    assert!(
        metrics.ok().contains("\nberth_http_refused_connections_total 1\n"),
        "{}",
        metrics.stdout
    );
    drop(open.pop());
    until("a free connection slot", TIMEOUT, || {
        let mut socket = connect(address);
        (socket.write_all(get_request_with_headers("").as_bytes()).is_ok() && !is_closed(&mut socket)).then_some(())
    });
}

/// Number of 1 MiB values in the directory that the slow readers request.
const LARGE_VALUE_COUNT: usize = 16;
/// Limit on response data buffered for slow readers, in MiB.
const MAX_BUFFERED_MIB: usize = 128;

/// Bytes buffered for slow readers, according to the store's metrics.
fn buffered_bytes(address: SocketAddr) -> usize {
    let metrics = request(address, "GET", "/metrics", &[], b"").unwrap().text();
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix("berth_http_waiting_bytes "));
    line.unwrap().parse().unwrap()
}

#[test]
fn responses_buffered_for_slow_readers_are_limited() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let value = format!("value={}", "x".repeat(1 << 20));
    for number in 0..LARGE_VALUE_COUNT {
        let target = format!("/v2/keys/large/{number}");
        let response = request(address, "PUT", &target, &[FORM_CONTENT_TYPE], value.as_bytes()).unwrap();
        assert_eq!(response.status, 201);
    }
    let before = resident_kib(&store);
    let mut slow = Vec::new();
    let mut peak = 0;
    // Connect sequentially, so that the oldest reader is known. Every second request has an `Expect` header,
    // so that both of the server's HTTP implementations are tested.
    for number in 0..4 * MAX_BUFFERED_MIB / LARGE_VALUE_COUNT {
        let extra_header = ["", "Expect: nothing\r\n"][number % 2];
        let text = format!("GET /v2/keys/large HTTP/1.1\r\nHost: t\r\n{extra_header}\r\n");
        let socket = open_connections(address, 1, text.as_bytes()).remove(0);
        until("the first response byte", TIMEOUT, || socket.peek(&mut [0]).ok());
        slow.push(socket);
        peak = peak.max(buffered_bytes(address));
    }
    let description = "the oldest readers to be disconnected";
    let remaining = until(description, Duration::from_secs(20), || {
        Some(connection_count(&store)).filter(|remaining| *remaining <= slow.len() / 2)
    });
    // Allow memory to grow by twice `MAX_BUFFERED_MIB`, because the allocator retains some freed memory and
    // releases the rest lazily. Buffering all responses would take four times that limit.
    let max_kib = 1024 * 2 * MAX_BUFFERED_MIB as u64;
    let held = until("memory to be released", TIMEOUT, || {
        Some(resident_kib(&store).saturating_sub(before)).filter(|held| *held < max_kib)
    });
    println!(
        "{remaining} of {} slow readers are left; at most {peak} bytes were buffered, {held} KiB are held",
        slow.len()
    );
    assert!(
        (MAX_BUFFERED_MIB / 2) << 20 < peak && peak <= MAX_BUFFERED_MIB << 20,
        "{peak} bytes were buffered"
    );
    // The newest slow reader is still served, and so is a normal client.
    let mut last = BufReader::new(slow.pop().unwrap());
    assert!(read_response(&mut last).len() > LARGE_VALUE_COUNT << 20);
    let whole = request(address, "GET", "/v2/keys/large", &[], b"").unwrap();
    assert!(whole.body.len() > LARGE_VALUE_COUNT << 20);
}

#[test]
fn events_buffered_for_slow_watchers_are_limited() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let address = store.address();
    let raw_request = b"GET /v2/keys/s?wait=true&stream=true HTTP/1.1\r\nHost: t\r\n\r\n";
    let mut slow = open_connections(address, 4, raw_request);
    for socket in &mut slow {
        read_headers(socket);
    }
    let mut curl = Command::new("curl");
    curl.args(["-sN", "-o", "/dev/null"])
        .arg(store.url() + "/v2/keys/s?wait=true&stream=true");
    let mut fast_reader = Process::start(&mut curl, &scratch.join("curl"));
    let value = format!("value={}", "x".repeat(1 << 20));
    let mut peak = 0;
    // Write far fewer events than the limit on a watcher's queued events, so that slow watchers can only be
    // dropped by the limit on buffered bytes.
    for _ in 0..100 {
        let target = "/v2/keys/s?noValueOnSuccess=true";
        let response = request(address, "PUT", target, &[FORM_CONTENT_TYPE], value.as_bytes());
        assert!(response.unwrap().status < 300);
        peak = peak.max(buffered_bytes(address));
    }
    println!("at most {peak} bytes were buffered");
    // Allow 16 MiB above the buffer limit: each event also carries the previous value, and one more event may
    // arrive before the slow watchers are dropped.
    assert!(
        (MAX_BUFFERED_MIB / 2) << 20 < peak && peak <= (MAX_BUFFERED_MIB + 16) << 20,
        "{peak} bytes were buffered"
    );
    for socket in &mut slow {
        until("a lagging stream to end", Duration::from_secs(20), || {
            is_closed(socket).then_some(())
        });
    }
    assert!(
        fast_reader.exit_status().is_none(),
        "a watcher that keeps up stays connected"
    );
}
