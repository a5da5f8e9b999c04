//! One HTTP request, of which only the status counts.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use http::StatusCode;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::{Options, is_valid_path};

/// Size limit of the HTTP status line. A longer one is cut.
const MAX_STATUS_LINE_BYTES: usize = 4096;

/// Size limit of the interim responses before that line. Beyond it, the probe fails.
const MAX_INTERIM_BYTES: u64 = 64 << 10;

/// Maximum bytes of an HTTP probe's response to read and discard after the status line, so that the server
/// can close cleanly.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// Timeout for reading and discarding the rest of an HTTP health probe's response.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// These say where a request goes and where it ends, so the probe does not take them from the options' headers.
const RESERVED_HEADERS: [&str; 5] = ["Host", "Connection", "Content-Length", "Transfer-Encoding", "Expect"];

/// Sent unless the options have a header of that name.
const DEFAULT_HEADERS: [(&str, &str); 2] = [("User-Agent", "berth"), ("Accept", "*/*")];

/// Valid in a probe's path, but not in a URI.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

/// The whole request; `None` if one of its parts would not stay in its line.
fn build_request(address: SocketAddr, path: &str, options: Options<'_>) -> Option<http::Request<String>> {
    let given = options
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let is_given = |name: &str| given.clone().any(|(other, _)| other.eq_ignore_ascii_case(name));
    let is_reserved = |name: &str| RESERVED_HEADERS.iter().any(|other| other.eq_ignore_ascii_case(name));
    let defaults = DEFAULT_HEADERS.into_iter().filter(|(name, _)| !is_given(name));

    let mut request = http::Request::builder()
        .method(options.method())
        .uri(utf8_percent_encode(path, ESCAPED).to_string())
        .header("Host", options.host(address));
    for (name, value) in defaults.chain(given.clone().filter(|(name, _)| !is_reserved(name))) {
        request = request.header(name, value);
    }
    // Some servers respond with 411 to these methods without a length.
    if !options.body.is_empty() || matches!(options.method(), "POST" | "PUT" | "PATCH") {
        request = request.header("Content-Length", options.body.len());
    }

    let request = request.header("Connection", "close").body(options.body.to_owned());
    request.ok().filter(|_| is_valid_path(path))
}

/// Returns the status, and its line or else the failure.
pub(crate) async fn check(
    address: SocketAddr,
    path: &str,
    is_secure: bool,
    options: Options<'_>,
) -> (Option<u16>, Result<String, String>) {
    let Some(request) = build_request(address, path, options) else {
        return (None, Err("the method, the path or a header is invalid".to_owned()));
    };

    let exchange = async {
        let mut stream = crate::connect(address, is_secure.then_some("http/1.1"), options).await?;
        let response = send(&mut stream, request).await?;
        let rest = async { tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await };
        // Ignore errors while discarding the rest of the response: the health probe needs only the status line.
        drop(timeout(DRAIN_TIMEOUT, rest).await);
        Ok::<_, io::Error>(response)
    };
    let (status, line) = match exchange.await {
        Ok((status, line)) => (status.as_u16(), line),
        Err(error) => return (None, Err(error.to_string())),
    };

    // The output is published, and a server may quote the request in its reason phrase.
    let may_quote_secret = !options.headers.is_empty() || !options.body.is_empty();
    let line = if may_quote_secret {
        format!("status {status}")
    } else {
        line
    };
    let is_healthy = (200..=399).contains(&status);
    (Some(status), if is_healthy { Ok(line) } else { Err(line) })
}

/// Returns the response's status and first line.
///
/// hyper gets only that line, and only once it has begun the request. Otherwise it would reject health endpoints such
/// as `echo HTTP/1.1 200 OK | nc -l`, which respond before they read, and never end their headers.
async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: http::Request<String>,
) -> io::Result<(StatusCode, String)> {
    let (reader, writer) = tokio::io::split(stream);
    let (head, mut head_writer) = tokio::io::duplex(MAX_STATUS_LINE_BYTES);
    let transport = TokioIo::new(tokio::io::join(head, writer));
    let handshake = http1::Builder::new().title_case_headers(true).handshake(transport);
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;

    let response = sender.send_request(request);
    let receiving = async move {
        let line = read_status_line(reader).await?;
        // If hyper has given up, the response has its error.
        drop(head_writer.write_all(format!("{line}\r\n\r\n").as_bytes()).await);
        drop(head_writer);

        let response = response
            .await
            .map_err(|_| io::Error::other("the response is not HTTP"))?;
        Ok((response.status(), line))
    };

    // The connection comes first, so that it takes the request before there is a response.
    let (_, response) = tokio::join!(biased; connection, receiving);
    response
}

/// The status line of the final response. Interim ones, such as 103 Early Hints, say nothing about health.
async fn read_status_line(stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut lines = BufReader::new(stream.take(MAX_INTERIM_BYTES)).split(b'\n');
    let mut is_within_interim = false;
    while let Some(mut line) = lines.next_segment().await? {
        line.truncate(MAX_STATUS_LINE_BYTES);
        let line = String::from_utf8_lossy(&line).trim().replace(char::is_control, " ");
        if is_within_interim {
            is_within_interim = !line.is_empty();
        } else if line.starts_with("HTTP/1.1 1") && !line.starts_with("HTTP/1.1 101") {
            is_within_interim = true;
        } else {
            return Ok(line);
        }
    }
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use tokio::net::TcpListener;

    use super::*;
    use crate::{Request, probe, probe_with};

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);

    /// Probes a one-shot server that sends `response`.
    async fn probe_with_response(response: &'static [u8]) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            let mut request = [0; 512];
            let count = stream.read(&mut request).await.expect("a request");
            stream.write_all(response).await.expect("a reader");
            String::from_utf8_lossy(&request[..count]).into_owned()
        });
        let result = check(address, "/health?a=b", false, Options::default()).await.1;
        let request = server.await.expect("a request");
        assert!(
            request.starts_with("GET /health?a=b HTTP/1.1\r\nHost: 127.0.0.1:"),
            "{request}"
        );
        result
    }

    #[tokio::test]
    async fn http_probe_classifies_responses() {
        for (response, expected) in [
            (&b"HTTP/1.1 200 OK\r\n\r\nfine"[..], Ok("HTTP/1.1 200 OK")),
            (b"HTTP/1.0 204\r\n\r\n", Ok("HTTP/1.0 204")),
            (
                b"HTTP/1.1 302 Found\r\nLocation: http://192.0.2.1/\r\n\r\n",
                Ok("HTTP/1.1 302 Found"),
            ),
            (b"HTTP/1.1 503 Busy\r\n\r\n", Err("HTTP/1.1 503 Busy")),
            (b"HTTP/1.1 404 Not Found\n\n", Err("HTTP/1.1 404 Not Found")),
            (b"HTTP/1.1 200 OK", Ok("HTTP/1.1 200 OK")),
            (b"HTTP/1.1 200 OK\r\nContent-Le", Ok("HTTP/1.1 200 OK")),
            (
                b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut",
                Ok("HTTP/1.1 200 OK"),
            ),
            (
                b"HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
                Ok("HTTP/1.1 200 OK"),
            ),
            (b" HTTP/1.0 200 OK\nno header\n", Ok("HTTP/1.0 200 OK")),
            (b"HTTP/1.1 200 \xfc\0ber\n", Ok("HTTP/1.1 200 \u{fffd} ber")),
            (
                b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 500 No\r\n\r\n",
                Err("HTTP/1.1 500 No"),
            ),
            (
                b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n",
                Ok("HTTP/1.1 200 OK"),
            ),
            (b"SSH-2.0-x\r\n", Err("the response is not HTTP")),
            (b"", Err("the response is not HTTP")),
            (&[b'x'; 2 * MAX_STATUS_LINE_BYTES], Err("the response is not HTTP")),
        ] {
            let actual = probe_with_response(response).await;
            let actual = actual.as_ref().map(String::as_str).map_err(String::as_str);
            assert_eq!(actual, expected);
        }
    }

    #[tokio::test]
    async fn a_server_may_respond_at_once_and_never_finish() {
        for rest in ["", "\r\nan endless body"] {
            let (near, mut far) = tokio::io::duplex(1024);
            far.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
            far.write_all(rest.as_bytes()).await.unwrap();

            let request = build_request(ADDRESS, "/", Options::default()).unwrap();
            assert_eq!(send(near, request).await.unwrap().0, StatusCode::OK);
        }
    }

    #[tokio::test]
    async fn an_endless_body_is_cut_off() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut response = b"HTTP/1.0 200 OK\r\n\r\n".chain(tokio::io::repeat(b'x'));
            tokio::io::copy(&mut response, &mut stream).await.unwrap_err();
        };

        let ((), (status, _)) = tokio::join!(server, check(address, "/", false, Options::default()));
        assert_eq!(status, Some(200));
    }

    /// What a server receives.
    async fn render(path: &str, options: Options<'_>) -> Option<String> {
        let (near, mut far) = tokio::io::duplex(1024);
        far.write_all(b"HTTP/1.1 200 OK\r\n").await.unwrap();
        send(near, build_request(ADDRESS, path, options)?).await.unwrap();

        let mut request = String::new();
        far.read_to_string(&mut request).await.unwrap();
        Some(request)
    }

    #[tokio::test]
    async fn every_valid_path_is_sent() {
        for byte in b'!'..=b'~' {
            let path = format!("/{0}?{0}", char::from(byte));
            assert!(render(&path, Options::default()).await.is_some(), "{path}");
        }

        let request = render("//a%20b?c=<d>", Options::default()).await.unwrap();
        assert!(request.starts_with("GET //a%20b?c=%3Cd%3E HTTP/1.1\r\n"), "{request}");
    }

    fn pairs(headers: &[(&str, &str)]) -> Vec<(String, String)> {
        let pairs = headers
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        pairs.collect()
    }

    #[tokio::test]
    async fn a_request_has_what_the_options_say_and_its_own_framing() {
        let defaults = "Host: 127.0.0.1:80\r\nUser-Agent: berth\r\nAccept: */*\r\n";
        assert_eq!(
            render("/", Options::default()).await.unwrap(),
            format!("GET / HTTP/1.1\r\n{defaults}Connection: close\r\n\r\n")
        );
        let post = Options {
            method: Some("POST"),
            ..Options::default()
        };
        assert_eq!(
            render("/", post).await.unwrap(),
            format!("POST / HTTP/1.1\r\n{defaults}Content-Length: 0\r\nConnection: close\r\n\r\n")
        );

        let headers = pairs(&[
            ("accept", "a"),
            ("X-A", "1"),
            ("X-A", "2"),
            ("content-length", "0"),
            ("Transfer-Encoding", "chunked"),
            ("Connection", "keep-alive"),
        ]);
        let options = Options {
            host: Some("api"),
            headers: &headers,
            body: "é",
            ..post
        };
        assert_eq!(
            render("/", options).await.unwrap(),
            "POST / HTTP/1.1\r\nHost: api\r\nUser-Agent: berth\r\nAccept: a\r\nX-A: 1\r\nX-A: 2\r\n\
             Content-Length: 2\r\nConnection: close\r\n\r\né"
        );

        for header in [("a", "b\r\nc: d"), ("a", "b\n"), ("a", "\0"), ("a: b", "c"), ("", "c")] {
            let headers = pairs(&[header]);
            assert_eq!(
                render(
                    "/",
                    Options {
                        headers: &headers,
                        ..post
                    }
                )
                .await,
                None,
                "{header:?}"
            );
        }
        assert_eq!(
            render(
                "/",
                Options {
                    host: Some("a\nb"),
                    ..post
                }
            )
            .await,
            None
        );
        assert_eq!(
            render(
                "/",
                Options {
                    method: Some("GET /a"),
                    ..post
                }
            )
            .await,
            None
        );
    }

    #[tokio::test]
    async fn head_awaits_no_body_and_the_output_quotes_no_header() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let response = b"HTTP/1.1 200 Hello, secret\r\nContent-Length: 99\r\n\r\n";
            stream.write_all(response).await.unwrap();
            stream
        };

        let headers = pairs(&[("Authorization", "secret")]);
        let options = Options {
            method: Some("HEAD"),
            headers: &headers,
            ..Options::default()
        };
        let request = Request::Http {
            path: "/?token=secret",
            is_secure: false,
        };
        let (_still_open, outcome) = tokio::join!(server, probe_with(address, request, options));
        assert!(outcome.is_healthy);
        assert_eq!(outcome.output, format!("HEAD http://{address}/: status 200"));
    }

    #[tokio::test]
    async fn tls_names_the_server_if_it_has_a_dns_name() {
        let (path, service, is_secure) = ("/", "", true);
        for request in [Request::Http { path, is_secure }, Request::Grpc { service, is_secure }] {
            for (server_name, expected) in [
                (None, None),
                (Some("api.example"), Some("api.example")),
                (Some("127.0.0.1"), None),
                (Some("[::1]"), None),
            ] {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                let server = async {
                    let (stream, _) = listener.accept().await.unwrap();
                    let acceptor = tokio_rustls::LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
                    acceptor.await.unwrap().client_hello().server_name().map(str::to_owned)
                };
                let options = Options {
                    server_name,
                    ..Options::default()
                };
                let (name, _) = tokio::join!(server, probe_with(address, request, options));
                assert_eq!(name.as_deref(), expected);
            }
        }
    }

    #[tokio::test]
    async fn probes_fail_on_closed_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        assert!(probe(address, Request::Tcp).await.is_healthy);
        drop(listener);
        let (path, service, is_secure) = ("/", "", true);
        for request in [
            Request::Tcp,
            Request::Http { path, is_secure },
            Request::Grpc { service, is_secure },
        ] {
            let outcome = probe(address, request).await;
            assert!(!outcome.is_healthy && outcome.output.contains("refused"), "{outcome:?}");
        }
    }
}
