//! Test helpers for raw TCP connections, and for reading a store's connection count and memory use from `/proc`.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use berth_harness::{Berth, Scratch, Store, until};

use crate::berth;

pub(crate) const FORM_CONTENT_TYPE: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

pub(crate) fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// Opens `count` connections and sends `bytes` on each.
pub(crate) fn open_connections(address: SocketAddr, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    (0..count)
        .map(|_| {
            let mut socket = connect(address);
            socket.write_all(bytes).unwrap();
            socket
        })
        .collect()
}

/// Reads the status line and headers, leaving the body unread.
pub(crate) fn read_headers(socket: &mut impl Read) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        assert_eq!(
            socket.read(&mut byte).unwrap(),
            1,
            "connection closed in the middle of the headers"
        );
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

/// Reads one complete response that has a `Content-Length`.
pub(crate) fn read_response(socket: &mut impl Read) -> String {
    let head = read_headers(socket);
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.unwrap_or("0").trim().parse().unwrap()];
    socket.read_exact(&mut body).unwrap();
    head + &String::from_utf8(body).unwrap()
}

/// Whether the server has closed the connection. Discards any unread data.
pub(crate) fn is_closed(socket: &mut TcpStream) -> bool {
    socket.set_nonblocking(true).unwrap();
    let mut bytes = [0; 4096];
    let closed = loop {
        match socket.read(&mut bytes) {
            Ok(0) => break true,
            Ok(_) => {}
            Err(error) => break error.kind() != ErrorKind::WouldBlock,
        }
    };
    socket.set_nonblocking(false).unwrap();
    closed
}

/// The resident memory of a process, in KiB.
pub(crate) fn resident_kib(store: &Store) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", store.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Counts the store's client connections in `/proc/net/tcp`, which excludes its other file descriptors.
/// Entries without an inode are skipped: they are not accepted yet, or already closed. If the table changes
/// during the read, an entry may be missed or repeated.
pub(crate) fn connection_count(store: &Store) -> usize {
    let std::net::IpAddr::V4(ip) = store.address().ip() else {
        panic!("{} is not an IPv4 address", store.address());
    };
    let listen_address = format!("{:08X}:{:04X}", u32::from_le_bytes(ip.octets()), store.address().port());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let remotes = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, state, ..] = fields[..] else {
            return None;
        };
        let is_open = local == listen_address && state != "0A" && fields.get(9).is_some_and(|inode| *inode != "0");
        is_open.then_some(remote.to_owned())
    });
    remotes.collect::<BTreeSet<String>>().len()
}

/// Waits until the store has closed all client connections.
pub(crate) fn wait_for_no_connections(store: &Store, description: &str, timeout: Duration) {
    until(description, timeout, || (connection_count(store) == 0).then_some(()));
}

/// Measures the p99 latency of writes and reads on one connection.
pub(crate) fn p99_latency(address: SocketAddr) -> Duration {
    let mut socket = connect(address);
    let mut latencies: Vec<Duration> = (0..200)
        .map(|number| {
            let text = if number % 2 == 0 {
                "PUT /v2/keys/healthy?value=1 HTTP/1.1\r\nHost: t\r\nContent-Length: 0\r\n\r\n"
            } else {
                "GET /v2/keys/healthy HTTP/1.1\r\nHost: t\r\n\r\n"
            };
            let started = Instant::now();
            socket.write_all(text.as_bytes()).unwrap();
            let response = read_response(&mut socket);
            assert!(response.starts_with("HTTP/1.1 20"), "{response}");
            started.elapsed()
        })
        .collect();
    latencies.sort();
    latencies[latencies.len() * 99 / 100]
}

/// Asserts that a well-behaved client sees low latency. Retries, because other load on the machine can spoil
/// a single measurement.
pub(crate) fn expect_low_latency(description: &str, address: SocketAddr) {
    // This limit is above the delays of a busy machine, but well below the seconds that a blocked client would wait.
    let max_latency = Duration::from_millis(500);
    let p99 = until(description, Duration::from_secs(20), || {
        Some(p99_latency(address)).filter(|p99| *p99 < max_latency)
    });
    println!("{description}: p99 {p99:?}");
}

/// Creates a wrapper script that runs berth through a shell command, in which `$B` is the real binary.
pub(crate) fn wrapper_script(scratch: &Scratch, shell_command: &str) -> Berth {
    use std::os::unix::fs::PermissionsExt as _;
    let path = scratch.join("wrapped");
    let text = format!("#!/bin/sh\nB={}\n{shell_command}\n", berth().program().display());
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    Berth::new(path)
}
