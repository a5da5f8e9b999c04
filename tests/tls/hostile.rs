//! Non-TLS traffic and incomplete handshakes on the TLS ports.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use berth_harness::Scratch;

use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags};
use crate::test_ca::{CertPair, TestCa};

/// Number of connections that never finish their handshake; below the peer port's per-address limit.
const STALLED_CONNECTIONS: usize = 40;

struct Fixture {
    _scratch: Scratch,
    test_ca: TestCa,
    good: CertPair,
    member: Member,
}

fn start_fixture() -> Fixture {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let good = test_ca.issue_valid("good", "m0");
    let mut files = Vec::new();
    for prefix in ["", "peer-"] {
        let name = |name: &str| format!("{prefix}{name}");
        files.extend(file_flags(&[
            (&name("cert-file"), &good.cert),
            (&name("key-file"), &good.key),
            (&name("trusted-ca-file"), &test_ca.pem),
        ]));
        files.push(format!("--{prefix}client-cert-auth"));
    }
    let member = Member::start(&scratch, "m0", &files);
    Fixture {
        _scratch: scratch,
        test_ca,
        good,
        member,
    }
}

impl Fixture {
    fn ports(&self) -> [SocketAddr; 2] {
        [self.member.client, self.member.peer]
    }

    fn assert_healthy(&self) {
        for (url, expected) in [(self.member.url("/version"), "200"), (self.member.peer_url(), "501")] {
            let response = curl(&self.test_ca.pem, Some(&self.good), &[&url]);
            assert_eq!(curl_http_status(&response), expected, "{response:?}");
        }
    }
}

fn connect_tcp(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Reads until the connection is closed; a reset counts as closed.
fn read_until_closed(mut socket: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Err(error) = socket.read_to_end(&mut bytes) {
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::ConnectionReset,
            "the connection was not closed"
        );
    }
    bytes
}

#[test]
fn plain_http_on_a_tls_port_gets_an_explanatory_400() {
    let fixture = start_fixture();
    for port in fixture.ports() {
        for request in [
            "GET /v2/keys HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
            format!(
                "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: 9000\r\n\r\nvalue={}",
                "x".repeat(8_994)
            ),
        ] {
            let mut socket = connect_tcp(port);
            socket.write_all(request.as_bytes()).unwrap();
            let response = String::from_utf8(read_until_closed(socket)).unwrap();
            assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{response}");
            assert!(
                response.ends_with("\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"),
                "{response}"
            );
        }
        let url = format!("http://{port}/v2/keys");
        assert_eq!(curl_http_status(&curl(&fixture.test_ca.pem, None, &[&url])), "400");
    }
    fixture.assert_healthy();
}

#[test]
fn stalled_handshakes_time_out_without_blocking_other_clients() {
    let fixture = start_fixture();
    // A truncated `ClientHello`.
    let partial_hello = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    for port in fixture.ports() {
        let start = Instant::now();
        let stalled: Vec<TcpStream> = (0..STALLED_CONNECTIONS)
            .map(|index| {
                let mut socket = connect_tcp(port);
                let sent = partial_hello.len() * (index % 3) / 2;
                socket.write_all(&partial_hello[..sent]).unwrap();
                socket
            })
            .collect();
        fixture.assert_healthy();
        for connection in stalled {
            assert!(read_until_closed(connection).is_empty());
        }
        assert!(
            start.elapsed() >= Duration::from_secs(4),
            "handshakes must not time out too early"
        );
    }
    fixture.assert_healthy();
}

#[test]
fn random_bytes_do_no_harm() {
    let fixture = start_fixture();
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..60_usize {
        for port in fixture.ports() {
            let mut bytes: Vec<u8> = (0..random.usize(..2_000)).map(|_| random.u8(..)).collect();
            let prefix: &[u8] = match round % 4 {
                0 => &[],
                1 => &[0x16, 3, 1],
                2 => &[0x16, 3, 3, 0, 200, 1, 0, 0, 196, 3, 3],
                _ => &[0x15, 3, 3, 0, 2],
            };
            bytes.splice(0..0, prefix.iter().copied());
            let mut socket = connect_tcp(port);
            // Ignore write errors: the server may close the connection as soon as it sees invalid data.
            drop(socket.write_all(&bytes));
            drop(socket.shutdown(std::net::Shutdown::Write));
            drop(read_until_closed(socket));
        }
    }
    fixture.assert_healthy();
    assert!(!fixture.member.log().contains("panicked"), "{}", fixture.member.log());
}
