//! Copies the stderr of the front (API listener) process to the log, prefixed and rate-limited, so that it
//! cannot forge log lines or fill the disk if compromised.

use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::time::Instant;

/// Maximum length of a logged stderr line. Longer lines are split.
const MAX_LINE_BYTES: usize = 4096;

/// Maximum output per [`RATE_WINDOW`]. The excess is dropped, with a notice in the log.
const MAX_BYTES_PER_WINDOW: usize = 64 * 1024;
const RATE_WINDOW: Duration = Duration::from_secs(1);

const LINE_PREFIX: &[u8] = b"front: ";

/// Forwards the stderr of the front (API listener) process until it exits. Must be called within a Tokio runtime.
pub(super) async fn forward(pipe: OwnedFd) {
    let Ok(mut pipe) = Receiver::from_owned_fd(pipe) else {
        return tracing::warn!("cannot read the front process's stderr");
    };
    let mut lines = LineBuffer::new();
    let mut buffer = [0; MAX_LINE_BYTES];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        let out = lines.feed(&buffer[..count], Instant::now());
        // There is nowhere to report a failed log write.
        drop(io::stderr().write_all(&out));
    }
    drop(io::stderr().write_all(&lines.flush_line()));
}

/// Line buffer and rate limiter for the stderr of the front (API listener) process.
struct LineBuffer {
    line: Vec<u8>,
    window_start: Instant,
    remaining_bytes: usize,
    has_dropped: bool,
}

impl LineBuffer {
    fn new() -> Self {
        Self {
            line: Vec::new(),
            window_start: Instant::now(),
            remaining_bytes: MAX_BYTES_PER_WINDOW,
            has_dropped: false,
        }
    }

    /// Consumes input and returns the complete lines that may be logged now.
    fn feed(&mut self, bytes: &[u8], now: Instant) -> Vec<u8> {
        let mut out = Vec::new();
        if now.duration_since(self.window_start) >= RATE_WINDOW {
            (self.window_start, self.remaining_bytes) = (now, MAX_BYTES_PER_WINDOW);
            if std::mem::take(&mut self.has_dropped) {
                out.extend_from_slice(LINE_PREFIX);
                out.extend_from_slice(b"output dropped by the rate limit\n");
            }
        }
        for byte in bytes {
            match byte {
                b'\n' => out.append(&mut self.flush_line()),
                // Replace control characters, so that no terminal escapes get through.
                0..=0x1f | 0x7f => self.line.push(b'?'),
                _ => self.line.push(*byte),
            }
            if self.line.len() >= MAX_LINE_BYTES {
                out.append(&mut self.flush_line());
            }
        }
        out
    }

    /// Flushes the buffered line, if any and if the rate limit allows.
    fn flush_line(&mut self) -> Vec<u8> {
        let line = std::mem::take(&mut self.line);
        if line.is_empty() {
            return line;
        }
        let whole = [LINE_PREFIX, &line, b"\n"].concat();
        if let Some(remaining_bytes) = self.remaining_bytes.checked_sub(whole.len()) {
            self.remaining_bytes = remaining_bytes;
            return whole;
        }
        self.has_dropped = true;
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_and_control_characters_replaced() {
        let mut lines = LineBuffer::new();
        let now = Instant::now();
        let mut output = lines.feed(b"one\ntw", now);
        output.extend(lines.feed("o \u{1b}[2J\r\n\n\u{e4}".as_bytes(), now));
        output.extend(lines.flush_line());
        let output = String::from_utf8(output).expect("text");
        assert_eq!(output, "front: one\nfront: two ?[2J?\nfront: \u{e4}\n");
    }

    #[test]
    fn excess_output_is_dropped_and_reported_once() {
        let mut lines = LineBuffer::new();
        let window_start = lines.window_start;
        let mut written = 0;
        for _ in 0..100 {
            written += lines.feed(&[b'x'; 2 * MAX_LINE_BYTES], window_start).len();
        }
        assert!(
            written <= MAX_BYTES_PER_WINDOW && written > MAX_BYTES_PER_WINDOW / 2,
            "{written}"
        );
        let later = window_start + RATE_WINDOW;
        let output = String::from_utf8(lines.feed(b"\nafter\n", later)).expect("text");
        assert_eq!(output, "front: output dropped by the rate limit\nfront: after\n");
        assert_eq!(lines.feed(b"more\n", later + RATE_WINDOW), b"front: more\n");
    }
}
