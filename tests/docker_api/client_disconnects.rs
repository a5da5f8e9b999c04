//! Clients that disconnect while waiting leak no engine resources; clients that only half-close still get
//! their response.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, skip_on_reference};

/// Timeout for the engine to release a disconnected client's socket.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of clients that connect to each streaming API endpoint.
const CLIENTS_PER_ENDPOINT: usize = 20;

/// Sends a request with a long-lived response and reads only its status line.
fn open_stream(bench: &TestBench, request: &str) -> UnixStream {
    let mut stream = UnixStream::connect(bench.engine.socket()).unwrap();
    let header = format!("{request} HTTP/1.1\r\nHost: d\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(header.as_bytes()).unwrap();
    let mut status = [0; 15];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200 OK", "{request}");
    stream
}

/// The sockets that the engine has open.
fn engine_open_sockets(bench: &TestBench) -> BTreeSet<PathBuf> {
    let open = std::fs::read_dir(format!("/proc/{}/fd", bench.engine.id())).unwrap();
    let open = open.filter_map(|entry| std::fs::read_link(entry.unwrap().path()).ok());
    open.filter(|target| target.to_string_lossy().starts_with("socket:"))
        .collect()
}

#[test]
fn disconnected_clients_leak_no_sockets() {
    if skip_on_reference("the test counts the engine's sockets in /proc") {
        return;
    }
    for options in [&[][..], &["--privilege-split"]] {
        let bench = TestBench::start(options, |clients| clients.into_iter().next().unwrap());
        bench
            .docker
            .ok(&["run", "-d", "--name", "quiet", "app", "sleep", "1000"]);
        // Baseline of the engine's open sockets. It may still include connections from the preceding `docker run`.
        let before = engine_open_sockets(&bench);
        let new = || engine_open_sockets(&bench).difference(&before).count();
        let mut clients = Vec::new();
        for _ in 0..CLIENTS_PER_ENDPOINT {
            clients.push(open_stream(&bench, "POST /containers/quiet/wait"));
            clients.push(open_stream(&bench, "GET /events"));
            clients.push(open_stream(&bench, "GET /containers/quiet/logs?stdout=1&follow=1"));
        }
        assert!(new() >= clients.len());
        let last = clients.pop().unwrap();
        drop(clients);
        // Allow up to four extra sockets, because the one client that is still connected may use several.
        until("disconnected clients' sockets to close", DISCONNECT_TIMEOUT, || {
            (new() <= 4).then_some(())
        });
        drop(last);
        until("the last client's sockets to close", DISCONNECT_TIMEOUT, || {
            (engine_open_sockets(&bench).len() <= before.len()).then_some(())
        });
        bench.finish();
    }
}

#[test]
fn half_closed_client_gets_its_response() {
    if skip_on_reference("dockerd treats a half-closed connection as a disconnect") {
        return;
    }
    let bench = TestBench::new();
    bench
        .docker
        .ok(&["run", "-d", "--name", "quiet", "app", "sleep", "1000"]);
    let mut waiting = open_stream(&bench, "POST /containers/quiet/wait");
    waiting.shutdown(Shutdown::Write).unwrap();
    bench.docker.ok(&["kill", "quiet"]);
    let mut response = String::new();
    waiting.read_to_string(&mut response).unwrap();
    assert!(response.contains("\"StatusCode\":137"), "{response}");
    bench.finish();
}
