//! HTTP wire-level tests: send raw bytes and read the responses in order.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use berth_harness::Response;

use crate::cases::matches_pattern;
use crate::{Member, print_summary, run_against_berth, run_against_etcd_and_berth};

/// Socket read timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const FORM_CONTENT_TYPE_LINE: &str = "Content-Type: application/x-www-form-urlencoded\r\n";

/// A raw HTTP connection. etcd sniffs the first bytes to detect the protocol, so `open` sends an ordinary
/// request first.
pub(crate) struct RawConnection(pub(crate) BufReader<TcpStream>);

impl RawConnection {
    fn open_without_warm_up(member: &Member) -> Self {
        let socket = TcpStream::connect(member.address()).unwrap();
        socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        Self(BufReader::new(socket))
    }

    pub(crate) fn open(member: &Member) -> Self {
        let mut connection = Self::open_without_warm_up(member);
        connection.send("GET /version HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(connection.read_response("GET").unwrap().status, 200);
        connection
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    /// Reads the status line and the header lines.
    fn read_headers(&mut self) -> Option<(String, Vec<String>)> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line).ok()? == 0 {
                return None;
            }
            let line = line.trim_end().to_owned();
            if line.is_empty() {
                let status = lines.remove(0);
                return Some((status, lines));
            }
            lines.push(line);
        }
    }

    /// Reads the next response; `None` if the connection is closed.
    pub(crate) fn read_response(&mut self, method: &str) -> Option<Response> {
        let (status, lines) = self.read_headers()?;
        let status = status.split(' ').nth(1)?.parse().ok()?;
        let headers = lines
            .iter()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
            .collect();
        let mut response = Response {
            status,
            headers,
            body: Vec::new(),
        };
        if method == "HEAD" || matches!(status, 100 | 204 | 304) {
            return Some(response);
        }
        if response.header("transfer-encoding") == Some("chunked") {
            while let Some(chunk) = self.read_chunk() {
                response.body.extend(chunk);
            }
        } else if let Some(length) = response.header("content-length") {
            let mut body = vec![0; length.parse().ok()?];
            self.0.read_exact(&mut body).ok()?;
            response.body = body;
        } else {
            self.0.read_to_end(&mut response.body).ok()?;
        }
        Some(response)
    }

    fn read_chunk(&mut self) -> Option<Vec<u8>> {
        let mut size = String::new();
        self.0.read_line(&mut size).ok()?;
        let size = usize::from_str_radix(size.trim(), 16).ok()?;
        let mut data = vec![0; size + 2];
        self.0.read_exact(&mut data).ok()?;
        data.truncate(size);
        (size > 0).then_some(data)
    }
}

/// A test case: bytes to send on one connection, the expected responses in order as (request method,
/// `STATUS BODY`), and whether the server must then close the connection.
pub(crate) struct RawHttpCase {
    description: &'static str,
    raw_request: String,
    expected_responses: Vec<(&'static str, &'static str)>,
    expects_close: bool,
}

pub(crate) fn keep_alive_case(
    description: &'static str,
    raw_request: impl Into<String>,
    responses: &[(&'static str, &'static str)],
) -> RawHttpCase {
    RawHttpCase {
        description,
        raw_request: raw_request.into(),
        expected_responses: responses.to_vec(),
        expects_close: false,
    }
}

pub(crate) fn expect_connection_close(exchange: RawHttpCase) -> RawHttpCase {
    RawHttpCase {
        expects_close: true,
        ..exchange
    }
}

fn check_raw_http_case(member: &Member, exchange: &RawHttpCase) -> Vec<String> {
    let mut connection = RawConnection::open(member);
    connection.send(&exchange.raw_request);
    let mut mismatches = Vec::new();
    for (method, expected) in &exchange.expected_responses {
        let actual = match connection.read_response(method) {
            Some(response) => format!("{} {}", response.status, response.text().trim_end()),
            None => "(closed)".to_owned(),
        };
        if !matches_pattern(expected, actual.trim_end()) {
            mismatches.push(format!(
                "{}\n  expected {expected}\n  got      {actual}",
                exchange.description
            ));
        }
    }
    let closed = if exchange.expects_close {
        connection.read_response("GET").is_none()
    } else {
        // Send another request to see whether the connection is still open. Ignore write errors: the read
        // below detects a closed connection.
        let _ = connection
            .0
            .get_mut()
            .write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n");
        connection
            .read_response("GET")
            .is_none_or(|response| response.status != 200)
    };
    if closed != exchange.expects_close {
        mismatches.push(format!("{}\n  connection closed: {closed}", exchange.description));
    }
    mismatches
}

pub(crate) fn check_raw_http_cases(exchanges: &[RawHttpCase]) {
    run_against_etcd_and_berth(|member| {
        let mismatches: Vec<String> = exchanges
            .iter()
            .flat_map(|exchange| check_raw_http_case(member, exchange))
            .collect();
        let count = exchanges.len();
        print_summary(&format!(
            "{count} exchanges against {}, {} wrong",
            member.name(),
            mismatches.len()
        ));
        assert!(mismatches.is_empty(), "on {}\n{}", member.name(), mismatches.join("\n"));
    });
}

pub(crate) fn raw_put_request(key: &str, form: &str) -> String {
    let length = form.len();
    format!("PUT /v2/keys/{key} HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}Content-Length: {length}\r\n\r\n{form}")
}

pub(crate) fn raw_get_request(target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n")
}

#[test]
fn keep_alive_and_pipelining_work() {
    check_raw_http_cases(&[
        keep_alive_case(
            "a write on a keep-alive connection",
            raw_put_request("a", "value=1"),
            &[("PUT", "201 …\"value\":\"1\"…")],
        ),
        keep_alive_case(
            "three pipelined requests, responses in order",
            [
                raw_put_request("p", "value=1"),
                raw_put_request("p", "value=2"),
                raw_get_request("/v2/keys/p"),
            ]
            .concat(),
            &[
                ("PUT", "201 …\"value\":\"1\"…"),
                ("PUT", "200 …\"value\":\"2\"…prevNode…"),
                ("GET", "200 …\"value\":\"2\"…"),
            ],
        ),
        keep_alive_case(
            "a hundred requests at once",
            raw_get_request("/v2/keys/p").repeat(100),
            &[("GET", "200 …\"value\":\"2\"…"); 100],
        ),
        keep_alive_case(
            "errors do not close the connection",
            [
                raw_get_request("/v2/keys/none"),
                raw_get_request("/nothing"),
                raw_get_request("/v2/keys/a?recursive=bad"),
                raw_put_request("", "value=1"),
                raw_get_request("/v2/keys//a"),
            ]
            .concat(),
            &[
                ("GET", "404 {\"errorCode\":100…"),
                ("GET", "404 404 page not found"),
                ("GET", "400 {\"errorCode\":209…"),
                ("PUT", "400 {\"errorCode\":107…"),
                ("GET", "301 …"),
            ],
        ),
        expect_connection_close(keep_alive_case(
            "the client requests a close",
            "GET /v2/keys/a HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
            &[("GET", "200 …")],
        )),
    ]);
}

#[test]
fn http_1_0_is_supported() {
    check_raw_http_cases(&[
        expect_connection_close(keep_alive_case(
            "closed after the response",
            "GET /v2/keys HTTP/1.0\r\n\r\n",
            &[("GET", "200 {\"action\":\"get\"…")],
        )),
        keep_alive_case(
            "kept open with keep-alive",
            "GET /v2/keys HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
            &[("GET", "200 {\"action\":\"get\"…")],
        ),
        expect_connection_close(keep_alive_case(
            "a write",
            format!("PUT /v2/keys/old HTTP/1.0\r\n{FORM_CONTENT_TYPE_LINE}Content-Length: 7\r\n\r\nvalue=1"),
            &[("PUT", "201 {\"action\":\"set\"…")],
        )),
        expect_connection_close(keep_alive_case(
            "a watch with a close-delimited body",
            "GET /v2/keys/old?wait=true&waitIndex=4 HTTP/1.0\r\n\r\n",
            &[("GET", "200 {\"action\":\"set\"…")],
        )),
    ]);
}

#[test]
fn unusual_request_targets_and_methods_are_handled() {
    check_raw_http_cases(&[
        keep_alive_case(
            "an absolute target",
            "GET http://elsewhere.example:99/v2/keys?recursive=false HTTP/1.1\r\nHost: a\r\n\r\n",
            &[("GET", "200 {\"action\":\"get\"…")],
        ),
        keep_alive_case(
            "a custom method",
            "FOO /v2/keys/old HTTP/1.1\r\nHost: a\r\n\r\n",
            &[("FOO", "405 Method Not Allowed")],
        ),
        keep_alive_case(
            "a key of four KiB",
            format!("PUT /v2/keys/{} HTTP/1.1\r\nHost: a\r\n\r\n", "k".repeat(4096)),
            &[("PUT", "201 …")],
        ),
        keep_alive_case(
            "an asterisk",
            "OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n",
            &[("OPTIONS", "200")],
        ),
        expect_connection_close(keep_alive_case(
            "a bad escape closes the connection",
            raw_get_request("/v2/keys/%zz"),
            &[("GET", "400 400 Bad Request")],
        )),
    ]);
}

#[test]
fn malformed_request_closes_the_connection() {
    let with_headers = |headers: &str| format!("GET /v2/keys HTTP/1.1\r\n{headers}\r\n");
    let bad_request = &[("GET", "400…")];
    check_raw_http_cases(&[
        expect_connection_close(keep_alive_case(
            "no host",
            with_headers(""),
            &[("GET", "400 400 Bad Request: missing required Host header")],
        )),
        expect_connection_close(keep_alive_case(
            "two hosts",
            with_headers("Host: a\r\nHost: a\r\n"),
            &[("GET", "400 400 Bad Request")],
        )),
        keep_alive_case("an empty host", with_headers("Host:\r\n"), &[("GET", "200 …")]),
        expect_connection_close(keep_alive_case("not a request line", "hello\r\n\r\n", bad_request)),
        expect_connection_close(keep_alive_case(
            "a header without a colon",
            with_headers("Host: a\r\nnonsense\r\n"),
            bad_request,
        )),
        expect_connection_close(keep_alive_case(
            "a space before a colon",
            with_headers("Host: a\r\nX : x\r\n"),
            bad_request,
        )),
        expect_connection_close(keep_alive_case(
            "a space in the target",
            raw_get_request("/v2/keys/a b"),
            bad_request,
        )),
        expect_connection_close(keep_alive_case(
            "a control character in the target",
            raw_get_request("/v2/keys/a\u{1}b"),
            bad_request,
        )),
    ]);
}

#[test]
fn connection_is_reusable_after_a_watch() {
    let wait = "/v2/keys/w?wait=true&waitIndex=4";
    let responses = [
        ("GET", "200 {\"action\":\"set\"…\"value\":\"seen\"…"),
        ("GET", "200 {\"action\":\"get\"…\"value\":\"seen\"…"),
    ];
    check_raw_http_cases(&[
        keep_alive_case("a first write", raw_put_request("w", "value=seen"), &[("PUT", "201 …")]),
        keep_alive_case(
            "a watch served from history, then a read",
            raw_get_request(wait) + &raw_get_request("/v2/keys/w"),
            &responses,
        ),
        keep_alive_case(
            "a watch with a body",
            format!(
                "GET {wait} HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\na=b{}",
                raw_get_request("/v2/keys/w")
            ),
            &responses,
        ),
        keep_alive_case(
            "a watch with a chunked body",
            format!(
                "GET {wait} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\na=b\r\n0\r\n\r\n{}",
                raw_get_request("/v2/keys/w")
            ),
            &responses,
        ),
        keep_alive_case("three watches", raw_get_request(wait).repeat(3), &[responses[0]; 3]),
    ]);
}

#[test]
fn header_names_use_go_canonical_case() {
    run_against_etcd_and_berth(|member| {
        let mut connection = RawConnection::open(member);
        let mut assert_headers = |request: &str, names: &[&str]| {
            connection.send(request);
            let (status, lines) = connection.read_headers().unwrap();
            assert!(status.starts_with("HTTP/1.1 200 OK"), "{status}");
            for name in names {
                assert!(
                    lines.iter().any(|line| line.starts_with(&format!("{name}: "))),
                    "{name} is missing in {lines:?}"
                );
            }
        };
        let names = [
            "Content-Type",
            "X-Etcd-Cluster-Id",
            "X-Etcd-Index",
            "X-Raft-Index",
            "X-Raft-Term",
            "Date",
        ];
        assert_headers(
            "HEAD /v2/keys HTTP/1.1\r\nHost: a\r\n\r\n",
            &[&names[..], &["Content-Length"]].concat(),
        );
        assert_headers(
            &raw_get_request("/v2/keys/k?wait=true"),
            &[&names[..], &["Transfer-Encoding"]].concat(),
        );
    });
}

/// Runs only against Berth, because etcd resets a connection whose first request line is longer than 4 KiB.
#[test]
fn a_long_first_line_is_served() {
    run_against_berth(|member| {
        let mut connection = RawConnection::open_without_warm_up(member);
        connection.send(format!("PUT /v2/keys/{} HTTP/1.1\r\nHost: a\r\n\r\n", "k".repeat(6000)));
        assert_eq!(connection.read_response("PUT").unwrap().status, 201);
        connection.send(raw_get_request(&format!("/v2/keys/{}", "k".repeat(9000))));
        assert_eq!(connection.read_response("GET").unwrap().status, 414);
    });
}
