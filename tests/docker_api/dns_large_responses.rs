//! The embedded DNS resolver with responses too large for a UDP datagram: truncation, EDNS and TCP.
//!
//! Queries are sent from inside a container's network namespace, as its programs would send them.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use berth_harness::until;

use crate::networks::{subnet_address, unique_subnet};
use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Address of the embedded DNS resolver inside a container.
const EMBEDDED_DNS_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);

/// Maximum number of TCP connections the resolver holds per container.
const MAX_TCP_CONNECTIONS: usize = 16;

/// Number of records in the large DNS response.
const RECORD_COUNT: u8 = 100;

/// Builds an A query, optionally with an EDNS UDP payload size.
fn build_dns_query(name: &str, udp_size: Option<u16>) -> Vec<u8> {
    let mut bytes = vec![0xab, 0xcd, 1, 0, 0, 1, 0, 0, 0, 0, 0, u8::from(udp_size.is_some())];
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    if let Some(udp_size) = udp_size {
        bytes.extend([0, 0, 41]);
        bytes.extend(udp_size.to_be_bytes());
        bytes.extend([0; 6]);
    }
    bytes
}

/// Summarizes a DNS response as `cut` (TC bit set) or `whole`, plus its record count.
fn summarize_dns_response(response: &[u8]) -> String {
    let kind = if response[2] & 2 == 0 { "whole" } else { "cut" };
    format!("{kind} {}", u16::from_be_bytes([response[6], response[7]]))
}

fn with_length_prefix(message: &[u8]) -> Vec<u8> {
    let length = u16::try_from(message.len()).unwrap();
    [&length.to_be_bytes()[..], message].concat()
}

fn read_framed(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

/// Builds the upstream server's response: all records for TCP, or an empty truncated response for UDP (`records` is 0).
fn build_response(query: &[u8], records: u8) -> Vec<u8> {
    let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
    let mut bytes = query[..end].to_vec();
    bytes[2] = if records == 0 { 0x83 } else { 0x81 };
    bytes[3] = 0x80;
    bytes[7] = records;
    bytes[11] = 0;
    for last in 0..records {
        bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 203, 0, 113, last]);
    }
    bytes
}

/// Starts a fake upstream DNS server on a loopback address.
fn start_dns_server(address: &str) {
    let socket = UdpSocket::bind((address, 53)).unwrap();
    let listener = TcpListener::bind((address, 53)).unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&build_response(&buffer[..length], 0), from);
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            while let Ok(query) = read_framed(&mut stream) {
                let _ = stream.write_all(&with_length_prefix(&build_response(&query, RECORD_COUNT)));
            }
        }
    });
}

/// Runs `work` in a container's network namespace.
fn in_container_netns<T: Send>(bench: &TestBench, name: &str, work: impl FnOnce() -> T + Send) -> T {
    let pid = bench.docker.inspect(name, "/State/Pid");
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net")).unwrap();
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        worker.join().unwrap()
    })
}

fn query_udp(query: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(query, EMBEDDED_DNS_ADDRESS).unwrap();
    let mut buffer = vec![0; 65_535];
    let (length, _) = socket.recv_from(&mut buffer).unwrap();
    buffer.truncate(length);
    buffer
}

fn connect() -> TcpStream {
    let stream = TcpStream::connect_timeout(&SocketAddr::from(EMBEDDED_DNS_ADDRESS), TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn query_tcp(stream: &mut TcpStream, query: &[u8]) -> Vec<u8> {
    stream.write_all(&with_length_prefix(query)).unwrap();
    read_framed(stream).unwrap()
}

fn start_with_dns() -> TestBench {
    let bench = TestBench::new();
    let subnet = unique_subnet(&bench, 1);
    bench.docker.ok(&["network", "create", "--subnet", &subnet, "net"]);
    let server = subnet_address(&subnet, 53).replacen("10.", "127.", 1);
    start_dns_server(&server);
    for name in ["user", "web"] {
        bench.docker.ok(&[
            "run",
            "-d",
            "--name",
            name,
            "--network",
            "net",
            "--dns",
            &server,
            "app",
            "sleep",
            "1000",
        ]);
    }
    bench
}

#[test]
fn large_dns_responses_need_tcp_or_edns() {
    if skip_on_reference("dockerd queries a server on loopback from within the container") {
        return;
    }
    let bench = start_with_dns();
    in_container_netns(&bench, "user", || {
        for (udp_size, expected) in [(None, "cut 0"), (Some(600), "cut 35"), (Some(4096), "whole 100")] {
            let response = query_udp(&build_dns_query("long.example", udp_size));
            assert_eq!(summarize_dns_response(&response), expected, "{udp_size:?}");
            assert!(response.len() <= usize::from(udp_size.unwrap_or(512)), "{udp_size:?}");
        }
        // Several queries on one TCP connection, for both local and external names.
        let mut stream = connect();
        for (name, expected) in [
            ("web", "whole 1"),
            ("long.example", "whole 100"),
            ("user.net", "whole 1"),
        ] {
            assert_eq!(
                summarize_dns_response(&query_tcp(&mut stream, &build_dns_query(name, None))),
                expected,
                "{name}"
            );
        }
    });
    bench.finish();
}

#[test]
fn idle_and_malformed_connections_do_not_starve_the_resolver() {
    if skip_on_reference("the resolver of Berth") {
        return;
    }
    let bench = start_with_dns();
    in_container_netns(&bench, "user", || {
        let query = build_dns_query("web", None);
        for garbage in [
            &[0, 5, 1, 2, 3, 4, 5][..],
            &[0xff, 0xff, 0, 0],
            &[0, 0],
            &[0x10, 0x01, 0],
        ] {
            let mut stream = connect();
            stream.write_all(garbage).unwrap();
            // A connection reset also counts as closed.
            let _ = stream.read_to_end(&mut Vec::new());
        }
        let mut idle: Vec<TcpStream> = (0..MAX_TCP_CONNECTIONS).map(|_| connect()).collect();
        // With the resolver at its TCP connection limit, a new connection is served as soon as the idle ones time out.
        let response = query_tcp(&mut connect(), &query);
        assert_eq!(summarize_dns_response(&response), "whole 1");
        let ended = idle[0].read(&mut [0]);
        assert!(matches!(ended, Ok(0)), "{ended:?}");
    });
    until("a DNS response for the other container", TIMEOUT, || {
        let response = in_container_netns(&bench, "web", || {
            query_tcp(&mut connect(), &build_dns_query("user", None))
        });
        (summarize_dns_response(&response) == "whole 1").then_some(())
    });
    bench.finish();
}
