//! One HTTP request, of which only the status counts.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::{Options, is_valid_header, is_valid_method, is_valid_path};

/// Size limit of the HTTP status line.
const MAX_STATUS_LINE_BYTES: usize = 4096;

/// Maximum bytes of an HTTP probe's response to read and discard after the status line, so that the server
/// can close cleanly.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// Timeout for reading and discarding the rest of an HTTP health probe's response.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// These say where a request goes and where it ends, so the probe does not take them from the options' headers.
const RESERVED_HEADERS: [&str; 5] = ["Host", "Connection", "Content-Length", "Transfer-Encoding", "Expect"];

/// Sent unless the options have a header of that name.
const DEFAULT_HEADERS: [(&str, &str); 2] = [("User-Agent", "berth"), ("Accept", "*/*")];

/// The whole request; `None` if one of its parts would not stay in its line.
fn render(address: SocketAddr, path: &str, options: Options<'_>) -> Option<String> {
    let (method, host, length) = (options.method(), options.host(address), options.body.len().to_string());
    let given = options
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let is_given = |name: &str| given.clone().any(|(other, _)| other.eq_ignore_ascii_case(name));
    let is_reserved = |name: &str| RESERVED_HEADERS.iter().any(|other| other.eq_ignore_ascii_case(name));

    let mut headers = vec![("Host", host.as_str())];
    headers.extend(DEFAULT_HEADERS.into_iter().filter(|(name, _)| !is_given(name)));
    headers.extend(given.clone().filter(|(name, _)| !is_reserved(name)));
    // Some servers respond with 411 to these methods without a length.
    if !options.body.is_empty() || matches!(method, "POST" | "PUT" | "PATCH") {
        headers.push(("Content-Length", &length));
    }
    headers.push(("Connection", "close"));

    let has_valid_headers = headers.iter().all(|(name, value)| is_valid_header(name, value));
    if !has_valid_headers || !is_valid_method(method) || !is_valid_path(path) {
        return None;
    }

    let mut request = format!("{method} {path} HTTP/1.1\r\n");
    for (name, value) in headers {
        request.extend([name, ": ", value, "\r\n"]);
    }
    request.extend(["\r\n", options.body]);
    Some(request)
}

/// Returns the status, and its line or else the failure.
pub(crate) async fn check(
    address: SocketAddr,
    path: &str,
    is_secure: bool,
    options: Options<'_>,
) -> (Option<u16>, Result<String, String>) {
    let Some(request) = render(address, path, options) else {
        return (None, Err("the method, the path or a header is invalid".to_owned()));
    };

    let exchange = async {
        let mut stream = crate::connect(address, is_secure.then_some("http/1.1"), options).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let line = read_status_line(&mut stream).await?;
        let rest = async { tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await };
        // Ignore errors while discarding the rest of the response: the health probe needs only the status line.
        drop(timeout(DRAIN_TIMEOUT, rest).await);
        Ok::<_, io::Error>(line)
    };
    let line = match exchange.await {
        Ok(line) => line,
        Err(error) => return (None, Err(error.to_string())),
    };
    let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.split(' ').nth(1));
    let Some(status) = status.and_then(|status| status.parse::<u16>().ok()) else {
        return (None, Err("the response is not HTTP".to_owned()));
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

async fn read_status_line(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut line = Vec::new();
    let mut chunk = [0; 512];
    while line.len() < MAX_STATUS_LINE_BYTES {
        let count = stream.read(&mut chunk).await?;
        line.extend_from_slice(&chunk[..count]);
        if let Some(end) = line.iter().position(|byte| *byte == b'\n') {
            line.truncate(end);
            break;
        }
        if count == 0 {
            break;
        }
    }
    Ok(String::from_utf8_lossy(&line).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::{Request, probe, probe_with};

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
            (b"SSH-2.0-x\r\n", Err("the response is not HTTP")),
            (b"", Err("the response is not HTTP")),
            (&[b'x'; 2 * MAX_STATUS_LINE_BYTES], Err("the response is not HTTP")),
        ] {
            let actual = probe_with_response(response).await;
            let actual = actual.as_ref().map(String::as_str).map_err(String::as_str);
            assert_eq!(actual, expected);
        }
    }

    fn pairs(headers: &[(&str, &str)]) -> Vec<(String, String)> {
        let pairs = headers
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        pairs.collect()
    }

    #[test]
    fn a_request_has_what_the_options_say_and_its_own_framing() {
        let address = SocketAddr::from(([127, 0, 0, 1], 80));
        let defaults = "Host: 127.0.0.1:80\r\nUser-Agent: berth\r\nAccept: */*\r\n";
        assert_eq!(
            render(address, "/", Options::default()).unwrap(),
            format!("GET / HTTP/1.1\r\n{defaults}Connection: close\r\n\r\n")
        );
        let post = Options {
            method: Some("POST"),
            ..Options::default()
        };
        assert_eq!(
            render(address, "/", post).unwrap(),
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
            render(address, "/", options).unwrap(),
            "POST / HTTP/1.1\r\nHost: api\r\nUser-Agent: berth\r\naccept: a\r\nX-A: 1\r\nX-A: 2\r\n\
             Content-Length: 2\r\nConnection: close\r\n\r\né"
        );

        for header in [("a", "b\r\nc: d"), ("a", "b\n"), ("a", "\0"), ("a: b", "c"), ("", "c")] {
            let headers = pairs(&[header]);
            assert_eq!(
                render(
                    address,
                    "/",
                    Options {
                        headers: &headers,
                        ..post
                    }
                ),
                None,
                "{header:?}"
            );
        }
        assert_eq!(
            render(
                address,
                "/",
                Options {
                    host: Some("a\nb"),
                    ..post
                }
            ),
            None
        );
        assert_eq!(
            render(
                address,
                "/",
                Options {
                    method: Some("GET /a"),
                    ..post
                }
            ),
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
