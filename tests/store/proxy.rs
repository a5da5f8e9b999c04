//! Tests `berth proxy` and `etcd --proxy`: a gateway in front of three members, some of which fail.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use berth_harness::{Cluster, Process, Response, Scratch, StreamingResponse, free_port, request, until};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);

fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn put_key(at: SocketAddr, key: &str, form: &str) -> Response {
    let kind = [("Content-Type", "application/x-www-form-urlencoded")];
    request(at, "PUT", &format!("/v2/keys{key}"), &kind, form.as_bytes()).unwrap()
}

fn proxy_endpoints(at: SocketAddr) -> Option<Vec<String>> {
    let response = request(at, "GET", "/v2/config/local/proxy", &[], b"").ok()?;
    let mut urls: Vec<String> = response.json()["endpoints"]
        .as_array()?
        .iter()
        .map(|url| url.as_str().unwrap().to_owned())
        .collect();
    urls.sort();
    Some(urls)
}

/// Starts `berth proxy` in front of the given members, with a short member list refresh interval.
fn start_proxy(scratch: &Scratch, endpoints: &str, more: &[&str]) -> (Process, SocketAddr) {
    let at = loopback_address(free_port());
    let mut command = berth().command(&["proxy", "--endpoints", endpoints]);
    command
        .args(["--listen-client", &at.to_string()])
        .args(["--refresh-interval", "300", "--failure-wait", "1000"])
        .args(more);
    let mut process = Process::start(&mut command, &scratch.join("gateway.log"));
    until("a gateway", TIMEOUT, || {
        assert_eq!(process.exit_status(), None, "{}", process.output());
        self::proxy_endpoints(at)
    });
    (process, at)
}

#[test]
fn gateway_discovers_members_streams_watches_and_fails_over() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let (mut process, at) = start_proxy(&scratch, &format!("http://{}", cluster.client(0)), &[]);
    let mut all: Vec<String> = cluster.clients().iter().map(|at| format!("http://{at}")).collect();
    all.sort();
    until("all members", TIMEOUT, || (proxy_endpoints(at)? == all).then_some(()));
    let created = put_key(at, "/k", "value=1");
    assert_eq!(created.status, 201, "{}", created.text());
    assert!(created.header("x-etcd-index").is_some() && created.header("x-raft-term").is_some());
    let read = request(at, "GET", "/v2/keys/k?quorum=true", &[], b"").unwrap();
    assert_eq!(read.json()["node"]["value"], "1");
    let missing = request(at, "GET", "/v2/keys/nope", &[], b"").unwrap();
    assert_eq!((missing.status, missing.json()["errorCode"].as_u64()), (404, Some(100)));
    // A watch's response headers arrive before its first event.
    let mut stream = StreamingResponse::open(at, "/v2/keys/w?wait=true&stream=true&recursive=true");
    assert_eq!(stream.head.status, 200);
    for value in ["a", "b"] {
        put_key(at, "/w/x", &format!("value={value}"));
        let event = stream.next_chunk().unwrap();
        assert!(event.contains(&format!("\"value\":\"{value}\"")), "{event}");
    }
    drop(stream);
    for victim in [1, 0] {
        cluster.kill(victim);
        // Reads succeed immediately, because the proxy skips the dead member.
        let read = request(at, "GET", "/v2/keys/k", &[], b"").unwrap();
        assert_eq!(read.json()["node"]["value"], "1", "{}", read.text());
        if victim == 1 {
            until("a write by the others", TIMEOUT, || {
                (put_key(at, "/k2", "value=2").status < 300).then_some(())
            });
        }
    }
    cluster.kill(2);
    until("all endpoints to be marked as failed", TIMEOUT, || {
        let response = request(at, "GET", "/v2/keys/k", &[], b"").unwrap();
        let message = response.json()["message"].as_str()?.to_owned();
        match response.status {
            502 => {
                assert!(message.starts_with("proxy: unable to get response from "), "{message}");
                assert!(message.ends_with(" endpoint(s)"), "{message}");
                None
            }
            503 => {
                assert_eq!(message, "proxy: zero endpoints currently available");
                Some(())
            }
            other => panic!("{other}: {message}"),
        }
    });
    for at in 0..3 {
        cluster.restart(at);
    }
    until("the members again", TIMEOUT, || {
        let read = request(at, "GET", "/v2/keys/k?quorum=true", &[], b"").ok()?;
        (read.status == 200).then_some(())
    });
    assert!(process.stop().success());
}

/// A mock member that reports each request's headers on a channel and sends a fixed response.
fn start_mock_member(response: &'static str) -> (SocketAddr, mpsc::Receiver<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let (sender, seen) = mpsc::channel();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(mut socket) = socket else { return };
            let lines = BufReader::new(socket.try_clone().unwrap()).lines();
            let head: Vec<String> = lines
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            // Do not report the proxy's periodic `/v2/members` requests to the test.
            if !head.is_empty() && !head[0].contains("/v2/members") && sender.send(head).is_err() {
                return;
            }
            drop(socket.write_all(response.as_bytes()));
        }
    });
    (at, seen)
}

#[test]
fn strips_hop_by_hop_headers_and_does_not_follow_redirects() {
    let scratch = Scratch::new();
    let (member, seen) = start_mock_member(
        "HTTP/1.1 307 Temporary Redirect\r\nLocation: http://127.0.0.1:1/elsewhere\r\nX-Etcd-Index: 7\r\n\
         Keep-Alive: timeout=1\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    );
    let (_process, at) = start_proxy(&scratch, &format!("http://{member}"), &[]);
    let headers = [
        ("X-Forwarded-For", "10.1.2.3"),
        ("TE", "trailers"),
        ("Proxy-Authorization", "Basic no"),
        ("Authorization", "Basic yes"),
        ("X-Own", "kept"),
    ];
    let response = request(at, "GET", "/v2/keys/a%20b?wait=false", &headers, b"").unwrap();
    assert_eq!(response.status, 307);
    assert_eq!(response.header("location"), Some("http://127.0.0.1:1/elsewhere"));
    assert_eq!(response.header("x-etcd-index"), Some("7"));
    assert_eq!(response.header("keep-alive"), None);
    let head = seen.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(head[0], "GET /v2/keys/a%20b?wait=false HTTP/1.1");
    let has = |expected: &str| head.iter().any(|line| line.eq_ignore_ascii_case(expected));
    assert!(has("X-Forwarded-For: 10.1.2.3, 127.0.0.1"), "{head:?}");
    assert!(
        has("Authorization: Basic yes") && has("X-Own: kept") && has("Host: test"),
        "{head:?}"
    );
    for gone in ["te:", "proxy-authorization:", "connection:"] {
        assert!(
            head.iter().all(|line| !line.to_lowercase().starts_with(gone)),
            "{head:?}"
        );
    }
}

#[test]
fn write_with_unknown_outcome_is_not_retried() {
    let scratch = Scratch::new();
    let transact = |at| {
        let kind = [("Content-Type", "application/json")];
        request(at, "POST", "/berth/transaction", &kind, b"{\"writes\":[]}").unwrap()
    };
    let writes: [&dyn Fn(SocketAddr) -> Response; 2] = [&|at| put_key(at, "/k", "value=1"), &transact];
    for write in writes {
        // Both members read the request and close the connection without responding.
        let ((one, seen_one), (two, seen_two)) = (start_mock_member(""), start_mock_member(""));
        let (_process, at) = start_proxy(&scratch, &format!("http://{one},http://{two}"), &[]);
        let response = write(at);
        assert_eq!(response.status, 502, "{}", response.text());
        let count = seen_one.try_iter().count() + seen_two.try_iter().count();
        assert_eq!(count, 1, "the write was sent {count} times");
    }
}

#[test]
fn read_only_allows_only_get_and_invalid_flags_are_rejected() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let url = format!("http://{}", cluster.client(1));
    let (_process, at) = start_proxy(&scratch, &url, &["--read-only"]);
    assert_eq!(put_key(cluster.client(0), "/k", "value=1").status, 201);
    assert_eq!(
        request(at, "GET", "/v2/keys/k?quorum=true", &[], b"").unwrap().status,
        200
    );
    for method in ["PUT", "POST", "DELETE", "HEAD", "OPTIONS"] {
        let response = request(at, method, "/v2/keys/k", &[], b"").unwrap();
        assert_eq!((response.status, response.body.len()), (501, 0), "{method}");
    }
    for (args, expected) in [
        (&["--endpoints", "ftp://127.0.0.1:1"][..], "--endpoints"),
        (&["--endpoints", "http://127.0.0.1:2379"], "it is the gateway itself"),
        (&["--initial-cluster", "nonsense"], "--initial-cluster"),
    ] {
        let refused = berth().run(&[&["proxy"], args].concat());
        assert!(
            refused.code != 0 && refused.stderr.contains(expected),
            "{}",
            refused.stderr
        );
    }
}

#[test]
fn etcds_proxy_finds_members_by_their_peer_urls_and_remembers_them() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let program = scratch.join("etcd");
    symlink(berth().program(), &program).unwrap();
    let at = loopback_address(free_port());
    let listen = format!("http://{at}");
    let list: Vec<String> = cluster
        .members()
        .iter()
        .map(|member| format!("{}=http://{}", member.name, member.peer))
        .collect();
    let list = list.join(",");
    let start = |args: &[&str]| {
        let mut command = Command::new(&program);
        command.current_dir(scratch.path()).args(args);
        command.args(["--data-dir", "gw", "--listen-client-urls", &listen]);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        Process::start(&mut command, &scratch.join("etcd.log"))
    };
    let first = ["--proxy", "on", "--initial-cluster", &list];
    // After a restart the proxy uses the member list that it saved, regardless of its command-line flags.
    for args in [
        &first[..],
        &["--proxy", "on", "--initial-cluster", "x=http://127.0.0.1:1"],
        &[],
    ] {
        let mut process = start(args);
        until("the members", TIMEOUT, || {
            assert_eq!(process.exit_status(), None, "{}", process.output());
            (proxy_endpoints(at)?.len() == 3).then_some(())
        });
        assert!(put_key(at, "/k", "value=1").status < 300);
        until("the members in a file", TIMEOUT, || {
            let kept = std::fs::read_to_string(scratch.join("gw/proxy/cluster")).ok()?;
            (kept.starts_with("{\"PeerURLs\":[") && kept.matches("http://").count() == 3).then_some(())
        });
        assert!(process.stop().success());
    }
    let mut process = start(&["--proxy", "sometimes"]);
    assert_eq!(process.wait(TIMEOUT).code(), Some(2), "{}", process.output());
}

#[test]
fn gateway_abandons_unresponsive_member_and_closes_its_watches() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let (_gateway, at) = start_proxy(&scratch, &format!("http://{}", cluster.client(0)), &[]);
    until("all members", TIMEOUT, || {
        (proxy_endpoints(at)?.len() == 3).then_some(())
    });
    let name = |at: SocketAddr| request(at, "GET", "/v2/stats/self", &[], b"").unwrap().json()["name"].clone();
    let mut watch = StreamingResponse::open(at, "/v2/keys/never?wait=true");
    let used = (0..3).find(|member| name(cluster.client(*member)) == name(at)).unwrap();
    cluster.pause(used);
    assert_eq!(watch.next_chunk(), None);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    until("a write through another member", TIMEOUT, || {
        let response = request(at, "PUT", "/v2/keys/after", &form, b"value=x").ok()?;
        (response.status < 300).then_some(())
    });
}

/// Starts a fake member that closes the connection on a request for the key `close`, never responds to one for the
/// key `wait`, and responds with 200 to all others. The channel reports each request for `wait`.
fn start_fake_member() -> (String, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (waiting, received) = mpsc::channel();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let waiting = waiting.clone();
            std::thread::spawn(move || {
                let mut line = String::new();
                drop(BufReader::new(&socket).read_line(&mut line));
                if line.contains("/close") {
                    return;
                } else if line.contains("/wait") {
                    waiting.send(()).unwrap();
                } else {
                    drop(socket.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"));
                }
                drop(std::io::copy(&mut socket, &mut std::io::sink()));
            });
        }
    });
    (url, received)
}

#[test]
fn proxy_keeps_its_only_member_after_one_closed_connection() {
    let scratch = Scratch::new();
    let (_process, at) = start_proxy(&scratch, &start_fake_member().0, &[]);
    assert_eq!(put_key(at, "/close", "value=1").status, 502);
    assert_eq!(put_key(at, "/other", "value=1").status, 200);
}

#[test]
fn requests_waiting_for_a_response_do_not_block_uploads_to_the_proxy() {
    let (scratch, (url, received)) = (Scratch::new(), start_fake_member());
    let (_process, at) = start_proxy(&scratch, &url, &[]);
    let head = "PUT /v2/keys/wait HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n";
    let upload = head.to_owned() + &"v".repeat(1_000_000);
    let mut clients = Vec::new();
    // Together these bodies exceed the 64 MiB that uploads may reserve.
    for number in 0..80 {
        let mut client = std::net::TcpStream::connect(at).unwrap();
        client.write_all(upload.as_bytes()).unwrap();
        assert_eq!(received.recv_timeout(TIMEOUT), Ok(()), "upload {number}");
        clients.push(client);
    }
    drop(clients);
}
