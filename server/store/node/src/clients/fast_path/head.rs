//! Request head parser for the fast path. It deliberately accepts a strict subset of HTTP and leaves anything
//! doubtful to hyper, so the two parsers cannot disagree.

use http::Method;

/// Requests with more headers go to hyper.
const MAX_HEADERS: usize = 32;

/// A fast-path request: HTTP/1.1 to `/v2/keys` with one `Host` header, and no `Transfer-Encoding`, `Upgrade`,
/// `Expect` or credentials.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestHead<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) query: &'a [u8],
    pub(crate) host: &'a [u8],
    pub(crate) content_type: Option<&'a [u8]>,
    /// Body length in bytes.
    pub(crate) body_length: usize,
    /// Length of the request line and headers in bytes.
    pub(crate) length: usize,
}

/// The result of parsing a request head.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeadParseResult<'a> {
    /// The complete head of a fast-path request.
    Complete(RequestHead<'a>),
    /// More bytes are needed.
    Partial,
    /// Not eligible for the fast path.
    Other,
}

const SUPPORTED_METHODS: [(&[u8], Method); 4] = [
    (b"GET ", Method::GET),
    (b"PUT ", Method::PUT),
    (b"POST ", Method::POST),
    (b"DELETE ", Method::DELETE),
];
const KEYS_PATH_PREFIX: &[u8] = b"/v2/keys";
const HTTP_VERSION_SUFFIX: &[u8] = b" HTTP/1.1\r\n";

/// Parses the request line and headers.
pub(crate) fn parse(bytes: &[u8]) -> HeadParseResult<'_> {
    let Some((method, target)) = SUPPORTED_METHODS.iter().find_map(|(token, method)| {
        let rest = bytes.strip_prefix(*token)?;
        Some((method, rest))
    }) else {
        return partial_or_other(SUPPORTED_METHODS.iter().any(|(token, _)| token.starts_with(bytes)));
    };

    if !target.starts_with(KEYS_PATH_PREFIX) {
        return partial_or_other(KEYS_PATH_PREFIX.starts_with(target));
    }
    let Some(end) = target.iter().position(|byte| !is_request_target_byte(*byte)) else {
        return HeadParseResult::Partial;
    };
    let (target, rest) = target.split_at(end);
    let Some(rest) = rest.strip_prefix(HTTP_VERSION_SUFFIX) else {
        return partial_or_other(HTTP_VERSION_SUFFIX.starts_with(rest));
    };
    let Ok(target) = str::from_utf8(target) else {
        return HeadParseResult::Other;
    };

    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut head = RequestHead {
        method: method.clone(),
        path,
        query: query.as_bytes(),
        host: b"",
        content_type: None,
        body_length: 0,
        length: 0,
    };
    match parse_headers(rest, &mut head) {
        Ok(Some(left)) => {
            head.length = bytes.len() - left;
            HeadParseResult::Complete(head)
        }
        Ok(None) => HeadParseResult::Partial,
        Err(NotFastPath) => HeadParseResult::Other,
    }
}

/// The result for input that lacks the expected text. `is_prefix` says whether more bytes could still complete it.
fn partial_or_other(is_prefix: bool) -> HeadParseResult<'static> {
    if is_prefix {
        HeadParseResult::Partial
    } else {
        HeadParseResult::Other
    }
}

struct NotFastPath;

/// Tracks headers that must not repeat.
#[derive(Default)]
struct SeenHeaders {
    host: bool,
    length: Option<usize>,
}

/// Parses the headers. Returns the number of bytes after them, or `None` if they are incomplete.
fn parse_headers<'a>(mut rest: &'a [u8], head: &mut RequestHead<'a>) -> Result<Option<usize>, NotFastPath> {
    let mut seen = SeenHeaders::default();
    for _ in 0..=MAX_HEADERS {
        let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        let line = &rest[..end];
        let remaining = &rest[end + 1..];
        let line = line.strip_suffix(b"\r").ok_or(NotFastPath)?;
        if line.is_empty() {
            head.body_length = seen.length.unwrap_or(0);
            if !seen.host {
                return Err(NotFastPath);
            }
            return Ok(Some(remaining.len()));
        }

        let colon = line
            .iter()
            .position(|byte| !is_header_name_byte(*byte))
            .ok_or(NotFastPath)?;
        let (name, value) = line.split_at(colon);
        let value = value.strip_prefix(b":").ok_or(NotFastPath)?;
        if name.is_empty() || !value.iter().all(|byte| is_header_value_byte(*byte)) {
            return Err(NotFastPath);
        }
        parse_header(name, value.trim_ascii(), head, &mut seen)?;
        rest = remaining;
    }
    Err(NotFastPath)
}

/// Records one header in `head` and `seen`. Fails if the header is repeated or needs hyper.
fn parse_header<'a>(
    name: &[u8],
    value: &'a [u8],
    head: &mut RequestHead<'a>,
    seen: &mut SeenHeaders,
) -> Result<(), NotFastPath> {
    let is = |expected: &[u8]| name.eq_ignore_ascii_case(expected);

    // The guards that call `replace` also record their header when they do not match.
    match name.len() {
        4 if is(b"host") && std::mem::replace(&mut seen.host, true) => return Err(NotFastPath),
        4 if is(b"host") && value.starts_with(berth_wire::access::KEYS_HOST.as_bytes()) => return Err(NotFastPath),
        4 if is(b"host") => head.host = value,
        2 if is(b"te") => return Err(NotFastPath),

        // Leave requests with `Expect`, and those of browsers, to hyper.
        6 if is(b"expect") || is(b"origin") => return Err(NotFastPath),
        14 if is(b"sec-fetch-site") => return Err(NotFastPath),
        7 if is(b"upgrade") || is(b"trailer") => return Err(NotFastPath),
        10 if is(b"connection") && !value.eq_ignore_ascii_case(b"keep-alive") => return Err(NotFastPath),
        // Authentication is handled on the hyper path.
        13 if is(b"authorization") => return Err(NotFastPath),
        15 if is(b"berth-hosts-key") => return Err(NotFastPath),
        17 if is(b"transfer-encoding") => return Err(NotFastPath),

        12 if is(b"content-type") && head.content_type.replace(value).is_some() => return Err(NotFastPath),
        14 if is(b"content-length") => {
            // Accept a `Content-Length` of up to nine digits, which cannot overflow. Leave longer values to hyper.
            let is_short_number = (1..=9).contains(&value.len()) && value.iter().all(u8::is_ascii_digit);
            let number = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
            let number = number.filter(|_| is_short_number).ok_or(NotFastPath)?;
            if seen.length.replace(number).is_some() {
                return Err(NotFastPath);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Lookup table of the bytes allowed in a fast-path request URL: those that all HTTP parsers treat the same way.
const SAFE_TARGET_BYTES: [bool; 256] = {
    let mut table = [false; 256];
    let mut letters: &[u8] = b"/-_.~%?=&+,:;@!$'()*0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    while let [letter, rest @ ..] = letters {
        table[*letter as usize] = true;
        letters = rest;
    }
    table
};

fn is_request_target_byte(byte: u8) -> bool {
    SAFE_TARGET_BYTES[usize::from(byte)]
}

fn is_header_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_".contains(&byte)
}

fn is_header_value_byte(byte: u8) -> bool {
    byte == b'\t' || byte == b' ' || byte.is_ascii_graphic()
}

#[cfg(test)]
mod tests;
