//! One HTTP GET, of which only the status counts.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Size limit of the HTTP status line.
const MAX_STATUS_LINE_BYTES: usize = 4096;

/// Maximum bytes of an HTTP probe's response to read and discard after the status line, so that the server
/// can close cleanly.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// Timeout for reading and discarding the rest of an HTTP health probe's response.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the status, and its line or else the failure.
pub(crate) async fn get(address: SocketAddr, path: &str, is_secure: bool) -> (Option<u16>, Result<String, String>) {
    let exchange = async {
        let mut stream = crate::connect(address, is_secure.then_some("http/1.1")).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: berth\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        );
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
    match status.and_then(|status| status.parse::<u16>().ok()) {
        status @ Some(200..=399) => (status, Ok(line)),
        status @ Some(_) => (status, Err(line)),
        None => (None, Err("the response is not HTTP".to_owned())),
    }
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
    use crate::{Request, probe};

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
        let result = get(address, "/health?a=b", false).await.1;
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
