//! Reads the first request's headers on a connection that is otherwise proxied without parsing.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink};
use tokio::time::timeout;

/// Size limit for a request's headers. This and `TIMEOUT` match the limits of the store's HTTP server.
const MAX_HEADER_BYTES: usize = 40 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct FirstRequest {
    /// All bytes read from the client connection so far, from the request line on.
    pub(crate) bytes: Vec<u8>,
}

impl FirstRequest {
    pub(crate) async fn read(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let reading = async {
            let mut bytes = Vec::with_capacity(1 << 10);
            let mut searched = 0;
            // An empty line ends the headers. It may span two reads, so each search overlaps the last one.
            let is_empty_line = |end: &[u8]| end == b"\n\r\n" || end.ends_with(b"\n\n");
            while !bytes[searched..].windows(3).any(is_empty_line) {
                searched = bytes.len().saturating_sub(2);
                if bytes.len() > MAX_HEADER_BYTES || client.read_buf(&mut bytes).await? == 0 {
                    return Err(io::ErrorKind::InvalidData.into());
                }

                // A server ignores empty lines before the request line (RFC 9112, section 2.2).
                let ignored = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
                bytes.drain(..ignored);
            }
            Ok(Self { bytes })
        };
        timeout(TIMEOUT, reading).await?
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::trim_ascii_end)
            .take_while(|line| !line.is_empty())
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.bytes.starts_with(b"PRI * HTTP/2.0")
    }

    /// A header's value, or empty if it is absent.
    pub(crate) fn header(&self, name: &str) -> &[u8] {
        let value = self.lines().find_map(|line| {
            let (found, rest) = line.split_at_checked(name.len())?;
            rest.strip_prefix(b":")
                .filter(|_| found.eq_ignore_ascii_case(name.as_bytes()))
        });
        value.unwrap_or_default().trim_ascii()
    }

    /// If the request is a GET that needs no quorum and is not a watch, returns its bytes with
    /// `Connection: close` added.
    pub(crate) fn as_stale_read(&self) -> Option<Vec<u8>> {
        let (target, _version) = str::from_utf8(self.lines().next()?)
            .ok()?
            .strip_prefix("GET ")?
            .rsplit_once(' ')?;
        let mut parameters = target
            .split_once('?')
            .map_or("", |(_, query)| query)
            .split_terminator('&');
        let is_stale = parameters.all(|parameter| {
            matches!(
                parameter.split_once('='),
                Some(("recursive" | "sorted" | "stale", "true" | "false") | ("quorum", "false"))
            )
        });
        let lines: Vec<&[u8]> = self.lines().chain([&b"Connection: close\r\n\r\n"[..]]).collect();
        is_stale.then(|| lines.join(&b"\r\n"[..]))
    }
}

/// Sends an error response, then drains input briefly, because unread bytes would make the kernel reset the connection.
pub(crate) async fn reject(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    status: http::StatusCode,
    text: &str,
) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}",
        text.len()
    );
    let responding = async {
        client.write_all(response.as_bytes()).await?;
        client.shutdown().await?;
        copy(client, &mut sink()).await.map(drop)
    };
    timeout(TIMEOUT, responding).await?
}

#[cfg(test)]
mod tests {
    use super::FirstRequest;

    #[tokio::test]
    async fn only_plain_reads_are_stale_and_pipelined_requests_are_dropped() {
        for (line, is_stale) in [
            ("GET /health", true),
            ("GET /v2/keys/a?recursive=true&quorum=false", true),
            ("GET /v2/keys/a?%77ait=true", false),
            ("GET /v2/keys/a?quorum=1", false),
            ("PUT /v2/keys/a", false),
        ] {
            let head = format!("{line} HTTP/1.1\r\nhOst: one\r\n");
            let request = FirstRequest::read(&mut format!("{head}\r\nPUT / HTTP/1.1\r\n\r\n").as_bytes())
                .await
                .unwrap();
            assert_eq!(request.header("host"), b"one");
            assert_eq!(
                request.as_stale_read(),
                is_stale.then(|| (head + "Connection: close\r\n\r\n").into_bytes())
            );
        }
    }
}
