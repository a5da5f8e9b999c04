//! Percent-encodes illegal characters in HTTP request targets, such as the raw JSON filters that simple
//! clients send. HTTP libraries would otherwise reject such requests before any handler runs, without giving
//! a reason.

/// Maximum bytes of a header line that are inspected.
const MAX_INSPECTED_BYTES: usize = 128;

/// The part of the request that the next byte belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParseState {
    RequestLine,
    Header,
    /// A body with this many bytes remaining.
    Body(u64),
    /// A body of unknown length or an upgraded connection. All further bytes pass through unchanged.
    Passthrough,
}

/// Scans a client's byte stream and escapes its request lines, leaving everything else unchanged.
#[derive(Debug)]
pub struct RequestLines {
    state: ParseState,
    /// The first bytes of the request line or header line being read.
    line: Vec<u8>,
    next: ParseState,
}

impl Default for RequestLines {
    fn default() -> Self {
        Self {
            state: ParseState::RequestLine,
            line: Vec::new(),
            next: ParseState::RequestLine,
        }
    }
}

impl RequestLines {
    /// Number of upcoming bytes that can pass through without inspection.
    #[must_use]
    pub fn unlooked(&self) -> u64 {
        match self.state {
            ParseState::RequestLine | ParseState::Header => 0,
            ParseState::Body(left) => left,
            ParseState::Passthrough => u64::MAX,
        }
    }

    /// Records that `count` bytes passed through without inspection.
    pub fn skip(&mut self, count: u64) {
        if let ParseState::Body(left) = self.state {
            self.state = match left.saturating_sub(count) {
                0 => ParseState::RequestLine,
                left => ParseState::Body(left),
            };
        }
    }

    /// Processes received bytes and appends the corrected stream to `out`.
    pub fn mend(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while let Some((&byte, rest)) = bytes.split_first() {
            if self.unlooked() > 0 {
                let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
                let count = self.unlooked().min(length);
                let (body, after) = bytes.split_at(usize::try_from(count).unwrap_or(bytes.len()));
                out.extend_from_slice(body);
                self.skip(count);
                bytes = after;
                continue;
            }
            bytes = rest;
            if self.state == ParseState::RequestLine && (byte >= 0x80 || b"\"#<>`".contains(&byte)) {
                out.extend_from_slice(format!("%{byte:02X}").as_bytes());
            } else {
                out.push(byte);
            }
            if byte == b'\n' {
                self.end_line();
            } else if self.line.len() < MAX_INSPECTED_BYTES {
                self.line.push(byte.to_ascii_lowercase());
            }
        }
    }

    fn end_line(&mut self) {
        let line = std::mem::take(&mut self.line);
        let line = line.trim_ascii_end();
        match (self.state, line.is_empty()) {
            // Some clients send an extra blank line between requests.
            (ParseState::RequestLine, true) => {}
            (ParseState::RequestLine, false) => (self.state, self.next) = (ParseState::Header, ParseState::RequestLine),
            (_, true) => self.state = self.next,
            (_, false) => self.inspect_header(line),
        }
    }

    fn inspect_header(&mut self, line: &[u8]) {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            return;
        };
        let value = line.get(colon + 1..).unwrap_or_default().trim_ascii();
        match line.get(..colon).unwrap_or_default() {
            b"transfer-encoding" | b"upgrade" => self.next = ParseState::Passthrough,
            b"content-length" if self.next != ParseState::Passthrough => {
                let length = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
                self.next = match length {
                    Some(0) => ParseState::RequestLine,
                    Some(length) => ParseState::Body(length),
                    None => ParseState::Passthrough,
                };
            }
            _ => {}
        }
    }
}

/// Adds a body like that of Go's HTTP server to an empty 4xx response from the HTTP library. Returns `None`
/// for other responses.
#[must_use]
pub fn with_words(response: &[u8]) -> Option<Vec<u8>> {
    const ZERO_CONTENT_LENGTH: &[u8] = b"\r\ncontent-length: 0\r\n";
    let status = response.strip_prefix(b"HTTP/1.1 4")?;
    let status = std::str::from_utf8(status.get(..status.iter().position(|byte| *byte == b'\r')?)?).ok()?;
    let lower = response.to_ascii_lowercase();
    let empty = lower.ends_with(b"\r\n\r\n")
        && lower
            .windows(ZERO_CONTENT_LENGTH.len())
            .any(|part| part == ZERO_CONTENT_LENGTH);
    let text = format!("4{status}");
    let length = text.len();
    empty.then(|| {
        format!(
            "HTTP/1.1 {text}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{text}"
        )
        .into_bytes()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Escapes the input, asserting that the result does not depend on chunk size.
    fn escape_in_chunks(text: &str) -> String {
        let with_chunk_size = |size: usize| {
            let (mut lines, mut out) = (RequestLines::default(), Vec::new());
            for chunk in text.as_bytes().chunks(size) {
                lines.mend(chunk, &mut out);
            }
            String::from_utf8(out).expect("text")
        };
        let all = with_chunk_size(text.len());
        assert!((1..9).all(|size| with_chunk_size(size) == all));
        all
    }

    #[test]
    fn only_request_lines_are_escaped() {
        let filter = "GET /images/json?filters={\"a\":[\"<b>\"]} HTTP/1.1\r\nX: \"\r\n\r\n";
        let expected = "GET /images/json?filters={%22a%22:[%22%3Cb%3E%22]} HTTP/1.1\r\nX: \"\r\n\r\n";
        assert_eq!(escape_in_chunks(filter), expected);
        assert_eq!(
            escape_in_chunks("GET /a#é HTTP/1.1\r\n"),
            "GET /a%23%C3%A9 HTTP/1.1\r\n"
        );
        let body = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n{filter}", filter.len());
        assert_eq!(escape_in_chunks(&body), body);
        assert_eq!(
            escape_in_chunks(&format!("{body}\r\n{filter}")),
            format!("{body}\r\n{expected}")
        );
        for header in ["Transfer-Encoding: chunked", "Upgrade: tcp", "Content-Length: x"] {
            let text = format!("POST / HTTP/1.1\r\n{header}\r\n\r\n{filter}");
            assert_eq!(escape_in_chunks(&text), text);
        }
    }

    #[test]
    fn empty_4xx_responses_get_a_body() {
        let empty = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nDate: x\r\n\r\n";
        let text = String::from_utf8(with_words(empty).expect("an empty 4xx response")).expect("text");
        assert!(text.ends_with("Connection: close\r\n\r\n400 Bad Request"), "{text}");
        assert_eq!(
            with_words(b"HTTP/1.1 404 Not Found\r\nContent-Length: 10\r\n\r\n"),
            None
        );
        assert_eq!(with_words(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"), None);
    }
}
