//! Clients that go away while they wait hold nothing of the engine; those that have only sent everything get their answer.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, skip_on_reference};

/// How soon a client that is gone is forgotten.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Clients of each kind.
const CLIENTS: usize = 20;

/// Sends a request whose answer has no end yet, and reads what is there of it.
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
fn sockets(bench: &TestBench) -> BTreeSet<PathBuf> {
    let open = std::fs::read_dir(format!("/proc/{}/fd", bench.engine.id())).unwrap();
    let open = open.filter_map(|entry| std::fs::read_link(entry.unwrap().path()).ok());
    open.filter(|target| target.to_string_lossy().starts_with("socket:"))
        .collect()
}

#[test]
fn disconnected_clients_leak_no_sockets() {
    if skip_on_reference("what an engine holds is counted from outside") {
        return;
    }
    for options in [&[][..], &["--privilege-split"]] {
        let bench = TestBench::start(options, |clients| clients.into_iter().next().unwrap());
        bench
            .docker
            .ok(&["run", "-d", "--name", "quiet", "app", "sleep", "1000"]);
        // The connections of that command may still be among them.
        let before = sockets(&bench);
        let new = || sockets(&bench).difference(&before).count();
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            clients.push(open_stream(&bench, "POST /containers/quiet/wait"));
            clients.push(open_stream(&bench, "GET /events"));
            clients.push(open_stream(
                &bench,
                "GET /containers/quiet/logs?stdout=1&follow=1",
            ));
        }
        assert!(new() >= clients.len());
        let last = clients.pop().unwrap();
        drop(clients);
        // The one that stayed may have more than one.
        until("the end of clients that went away", DISCONNECT_TIMEOUT, || {
            (new() <= 4).then_some(())
        });
        drop(last);
        until("the end of the last client", DISCONNECT_TIMEOUT, || {
            (sockets(&bench).len() <= before.len()).then_some(())
        });
        bench.finish();
    }
}

#[test]
fn half_closed_client_gets_its_response() {
    if skip_on_reference("dockerd takes a client that has only sent everything for one that is gone") {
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
