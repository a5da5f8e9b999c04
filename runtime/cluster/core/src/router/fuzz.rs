//! The fuzz target `router`. Its input is what a client sends to the cluster socket. The reference is an engine: its
//! repair of request lines, and then hyper.
//!
//! - Any split into reads gives the same requests.
//! - An engine reads what is forwarded as the client's request, with no second one behind it unless it is an upgrade.
//! - The path, parameters and body that decide the route are those that the engine acts on. An access port grants a
//!   role by the same path.
//! - A replaced segment or parameter is the only one that the engine sees there, and nothing else changes.

use berth_wire::request_lines::RequestLines;
use bytes::{Bytes, BytesMut};
use http::Uri;
use percent_encoding::percent_decode_str;

use super::request_head::RequestHead;
use crate::transport::fuzz::{MAX_INPUT_BYTES, Pieces, RUNTIME, Served, has_many_lines, parameters, serve};

/// Further requests of an input, and further parameters of a request, are skipped for speed.
const MAX_CHECKED: usize = 6;
/// The engine's repair reads no more of a header, so it takes a longer `Content-Length` for another number.
const MAX_LENGTH_LINE_BYTES: usize = 128;
/// It has every character with a meaning in a target, except the slash.
const REPLACEMENT: &str = "a b+c&d=e?f#g%41";

/// A request as the router reads it.
struct Reading {
    head: RequestHead,
    /// `None` if it is malformed, too large or cut off.
    body: Option<Bytes>,
    /// All that its engine gets.
    forwarded: Vec<u8>,
}

/// Panics if the router breaks a property for a client that sends `input`.
pub fn check(input: &[u8]) {
    if input.len() > MAX_INPUT_BYTES {
        return;
    }

    RUNTIME.block_on(async {
        let readings = read_requests(input, usize::MAX).await;
        // The head is parsed again after each read, so long inputs get longer reads.
        let split = read_requests(input, 1 + input.len() / 64).await;
        assert!(
            split
                .iter()
                .map(Reading::outcome)
                .eq(readings.iter().map(Reading::outcome))
        );
        if has_many_lines(input) || has_padded_length(input) {
            return;
        }

        let sent = serve_as_engine(input).await;
        // The engine also repairs methods, and targets that are not UTF-8.
        let is_ordinary = |first: &Served| first.body.is_some() && !first.head.method.as_str().contains('%');
        assert!(!(readings.is_empty() && input.is_ascii() && sent.first().is_some_and(is_ordinary)));

        for (index, reading) in readings.iter().enumerate() {
            check_request(reading, sent.get(index)).await;
        }
    });
}

/// Reads as `Router::serve_connection` does, and also the body, as some routes do.
async fn read_requests(input: &[u8], size: usize) -> Vec<Reading> {
    let mut client = tokio::io::join(Pieces { unread: input, size }, tokio::io::sink());
    let mut readings = Vec::new();
    let mut pipelined = BytesMut::new();

    while let Ok(Some(mut head)) = RequestHead::read(&mut client, pipelined).await {
        let Ok(rest) = head.prepare_keep_alive(&mut client).await else {
            break;
        };
        pipelined = rest;

        let body = head.read_body(&mut client).await.ok();
        let mut forwarded = head.with_target(&head.target);
        let is_last = !head.is_reusable;
        if is_last {
            forwarded.extend_from_slice(client.reader().unread);
        }

        readings.push(Reading { head, body, forwarded });
        if is_last || readings.len() == MAX_CHECKED {
            break;
        }
    }
    readings
}

/// `sent` is what an engine reads from the client's own bytes, if it gets that far.
async fn check_request(reading: &Reading, sent: Option<&Served>) {
    let served = serve_as_engine(&reading.forwarded).await;
    assert!(served.len() <= 1 || reading.head.is_upgrade());

    if let Some(sent) = sent {
        let served = served.first().expect("the forwarded request");
        assert_eq!(served.head.method, sent.head.method);
        assert_eq!(decode(served.head.uri.path()), decode(sent.head.uri.path()));
        assert_eq!(parameters(&served.head.uri), parameters(&sent.head.uri));
        assert_eq!(served.end_to_end_headers(), sent.end_to_end_headers());
        assert_eq!(served.body, sent.body);
    }

    let Some(served) = served.first() else {
        // Where a request ends is unknown if the engine rejects its length.
        let length = reading.head.header("content-length").unwrap_or(b"0");
        assert!(!reading.head.is_reusable || (!length.is_empty() && length.iter().all(u8::is_ascii_digit)));
        return;
    };
    if reading.head.is_reusable || (reading.body.is_some() && served.body.is_some()) {
        assert_eq!(reading.body, served.body);
    }
    check_segments(&reading.head, &served.head.uri);
    check_parameters(&reading.head, &served.head.uri);
}

fn check_segments(head: &RequestHead, uri: &Uri) {
    let Some((version, mut segments)) = route(uri) else {
        return;
    };
    assert_eq!(head.segments(), segments);

    let replaced: Uri = head.with_segment(1, REPLACEMENT).parse().expect("a target");
    if let Some(name) = segments.get_mut(1) {
        REPLACEMENT.clone_into(name);
    }
    assert_eq!(route(&replaced), Some((version, segments)));
    assert_eq!(parameters(&replaced), parameters(uri));
}

fn check_parameters(head: &RequestHead, uri: &Uri) {
    let mut pairs = parameters(uri);
    let names = pairs.iter().map(|(name, _)| name.as_str()).take(MAX_CHECKED);
    for name in names.chain(["filters", "force"]) {
        let matching = pairs.iter().filter(|(known, _)| known == name);
        let values = Vec::from_iter(matching.map(|(_, value)| value.as_str()));
        assert_eq!(Vec::from_iter(head.parameters(name)), values);

        let first = values.first().map(|value| value.trim().to_ascii_lowercase());
        let is_off = first.is_none_or(|value| ["", "0", "no", "false", "none"].contains(&value.as_str()));
        assert_eq!(head.flag(name), !is_off);
    }

    // A project socket narrows its lists in this way.
    if uri.path().starts_with('/') {
        let replaced: Uri = head.with_parameter("filters", REPLACEMENT).parse().expect("a target");
        pairs.retain(|(name, _)| name != "filters");
        pairs.push(("filters".to_owned(), REPLACEMENT.to_owned()));
        assert_eq!((replaced.path(), parameters(&replaced)), (uri.path(), pairs));
    }
}

/// The API version and the segments by which an engine routes. `None` if the first is no word, so that no route
/// matches, or if a slash is encoded: the router leaves that in an object's name, and an access port never sends one.
fn route(uri: &Uri) -> Option<(String, Vec<String>)> {
    let mut parts = Vec::from_iter(uri.path().strip_prefix('/')?.split('/'));
    let minor = parts[0].strip_prefix("v1.");
    let has_version = parts.len() > 1 && minor.is_some_and(|minor| minor.bytes().all(|byte| byte.is_ascii_digit()));
    let version = if has_version { parts.remove(0) } else { "" };

    let segments = Vec::from_iter(parts.into_iter().map(decode));
    let is_word = segments[0].len() > 1 && segments[0].bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_'));
    let has_slash = segments.iter().any(|segment| segment.contains('/'));
    (is_word && !has_slash).then(|| (version.to_owned(), segments))
}

async fn serve_as_engine(bytes: &[u8]) -> Vec<Served> {
    let mut repaired = Vec::new();
    RequestLines::default().mend(bytes, &mut repaired);
    serve(&repaired).await
}

fn has_padded_length(input: &[u8]) -> bool {
    let mut lines = input.split(|&byte| byte == b'\n');
    lines.any(|line| line.len() >= MAX_LENGTH_LINE_BYTES && line.to_ascii_lowercase().starts_with(b"content-length:"))
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

impl Reading {
    fn outcome(&self) -> (bool, Option<&[u8]>, &[u8]) {
        (self.head.is_reusable, self.body.as_deref(), &self.forwarded)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("router", 20_000, super::check);
    }
}
