//! A container that exceeds its limits gets errors, and nobody else notices.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use berth_harness::eventually;

use super::{App, SOCKET};
use crate::{TIMEOUT, host_list, start_cluster};

/// Sends one registration on each connection at once, and returns whether any exceeded the rate.
fn send_round(connections: &mut [TcpStream]) -> bool {
    for connection in &mut *connections {
        connection
            .write_all(b"PUT /v2/keys/services/noisy/1-tcp?ttl=600 HTTP/1.1\r\nHost: keys\r\n\r\n")
            .unwrap();
    }
    let mut is_limited = false;
    for connection in connections {
        let (mut response, mut buffer) = (String::new(), [0; 1024]);
        while !response.ends_with("}\n") {
            let count = connection.read(&mut buffer).unwrap();
            assert!(count > 0, "closed after {response:?}");
            response += &String::from_utf8_lossy(&buffer[..count]);
        }
        is_limited |= response.starts_with("HTTP/1.1 429") && response.contains("100 registrations per second");
    }
    is_limited
}

#[test]
fn a_flooding_container_gets_errors_while_others_are_served() {
    let hosts = start_cluster(1);
    let [noisy, quiet] = ["noisy", "quiet"].map(|name| App::run(&hosts.docker(0)[0], name, ""));
    let mut connections: Vec<_> = noisy.inside(|| (0..256).map(|_| TcpStream::connect(SOCKET).unwrap()).collect());
    let response = noisy.request("GET", "services", "");
    assert!(
        response.status == 429 && response.text().contains("more than 256 connections"),
        "{}",
        response.text()
    );

    let (is_limited, is_done, start) = (AtomicBool::new(false), AtomicBool::new(false), Instant::now());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && start.elapsed() < TIMEOUT {
                is_limited.fetch_or(send_round(&mut connections), Ordering::Relaxed);
            }
        });
        eventually("the rate limit", TIMEOUT, || {
            is_limited.load(Ordering::Relaxed).then_some(())
        });
        for port in 1..=64 {
            let key = format!("services/quiet/{port}-tcp");
            assert_eq!(
                quiet.put(&key, "ttl=600")["value"],
                eventually(&key, TIMEOUT, || quiet.get(&key))
            );
        }
        quiet.put("containers/quiet/large", &format!("value={}", "x".repeat(1 << 20)));
        assert!(host_list(&hosts, 0)[0]["silent"].is_null());
        is_done.store(true, Ordering::Relaxed);
    });

    assert!(
        quiet
            .request("PUT", "services/quiet/65-tcp", "ttl=600")
            .text()
            .contains("more than 64 registrations")
    );
    assert_eq!(quiet.request("DELETE", "services/quiet/1-tcp", "").status, 200);
    quiet.put("services/quiet/65-tcp", "ttl=600");
    assert_eq!(
        quiet.request("PUT", "services/quiet/2-tcp", &"x".repeat(4097)).status,
        413
    );
    drop(connections);
    eventually("a free connection", TIMEOUT, || noisy.get("services/noisy/1-tcp"));
}
