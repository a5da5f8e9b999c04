//! TCP and HTTP health probes.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Size limit of the HTTP status line.
const MAX_STATUS_LINE_BYTES: usize = 4096;

/// Maximum bytes of an HTTP probe's response to read and discard after the status line, so that the server
/// can close cleanly.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// Timeout for reading and discarding the rest of an HTTP health probe's response.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Checks that a TCP connection succeeds. Both `Ok` and `Err` carry the health probe's output text.
pub(super) async fn probe_tcp(address: SocketAddr) -> Result<String, String> {
    match TcpStream::connect(address).await {
        Ok(_) => Ok(format!("TCP {address}: connected")),
        Err(error) => Err(format!("TCP {address}: {error}")),
    }
}

/// Checks that a GET returns a status from 200 to 399. Redirects are not followed.
pub(super) async fn probe_http(address: SocketAddr, path: &str) -> Result<String, String> {
    let label = format!("GET http://{address}{path}");
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: berth\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        let line = read_status_line(&mut stream).await?;
        let rest = async { tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await };
        // Ignore errors while discarding the rest of the response: the health probe needs only the status line.
        drop(timeout(DRAIN_TIMEOUT, rest).await);
        Ok::<_, io::Error>(line)
    };
    let line = exchange.await.map_err(|error| format!("{label}: {error}"))?;
    let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.split(' ').nth(1));
    match status.and_then(|status| status.parse::<u16>().ok()) {
        Some(200..=399) => Ok(format!("{label}: {line}")),
        Some(_) => Err(format!("{label}: {line}")),
        None => Err(format!("{label}: the response is not HTTP")),
    }
}

async fn read_status_line(stream: &mut TcpStream) -> io::Result<String> {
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
        let result = probe_http(address, "/health?a=b").await;
        let request = server.await.expect("a request");
        assert!(
            request.starts_with("GET /health?a=b HTTP/1.1\r\nHost: 127.0.0.1:"),
            "{request}"
        );
        let prefix = format!("GET http://{address}/health?a=b: ");
        let short = |text: String| text.replace(&prefix, "");
        result.map(short).map_err(short)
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
        assert!(probe_tcp(address).await.is_ok());
        drop(listener);
        let refused = probe_tcp(address).await.expect_err("the port is closed");
        assert!(refused.contains("refused"), "{refused}");
        assert!(probe_http(address, "/").await.is_err());
    }
}
