//! Request path handling as in Go's `net/http`: percent-decode once, and redirect if the path is not clean.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use std::borrow::Cow;

/// Characters that Go percent-encodes in a path.
const PATH_ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// The result of parsing a request path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParsedPath<'a> {
    /// The percent-decoded path, which is already normalized and needs no redirect.
    Clean(Cow<'a, [u8]>),
    /// The client must be redirected to this cleaned, encoded path.
    Redirect(String),
    /// A percent sign without two hexadecimal digits.
    Malformed,
}

/// Parses the path of a request target.
pub(crate) fn parse(raw: &str) -> ParsedPath<'_> {
    let Some(decoded) = decode(raw.as_bytes()) else {
        return ParsedPath::Malformed;
    };
    if is_clean(&decoded) {
        return ParsedPath::Clean(decoded);
    }
    ParsedPath::Redirect(percent_encode(&clean(&decoded), PATH_ESCAPE_SET).to_string())
}

/// Decodes `%XX`; `None` on an invalid escape. `+` is left unchanged.
fn decode(raw: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !raw.contains(&b'%') {
        return Some(Cow::Borrowed(raw));
    }
    let mut bytes = Vec::with_capacity(raw.len());
    let mut rest = raw.iter();
    while let Some(&byte) = rest.next() {
        if byte == b'%' {
            let (high, low) = (hex_digit_value(*rest.next()?)?, hex_digit_value(*rest.next()?)?);
            bytes.push(high << 4 | low);
        } else {
            bytes.push(byte);
        }
    }
    Some(Cow::Owned(bytes))
}

/// The value of a hexadecimal digit.
pub(crate) fn hex_digit_value(byte: u8) -> Option<u8> {
    match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        b'A'..=b'F' => Some(byte - b'A' + 10),
        _ => None,
    }
}

fn is_clean(path: &[u8]) -> bool {
    let Some((b'/', rest)) = path.split_first() else {
        return false;
    };
    let rest = rest.strip_suffix(b"/").unwrap_or(rest);
    path == b"/"
        || !rest
            .split(|byte| *byte == b'/')
            .any(|part| matches!(part, b"" | b"." | b".."))
}

/// Resolves `.`, `..` and repeated slashes, keeping a trailing slash.
fn clean(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    let mut clean = Vec::with_capacity(path.len() + 1);
    for part in &parts {
        clean.push(b'/');
        clean.extend_from_slice(part);
    }
    if parts.is_empty() || path.ends_with(b"/") {
        clean.push(b'/');
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::{ParsedPath, parse};

    #[test]
    fn path_decoding_and_cleaning_match_go() {
        let check = |raw: &str, expected: &str| {
            let actual = match parse(raw) {
                ParsedPath::Clean(path) => format!("= {}", String::from_utf8_lossy(&path)),
                ParsedPath::Redirect(path) => format!("> {path}"),
                ParsedPath::Malformed => "!".to_owned(),
            };
            assert_eq!(actual, expected, "{raw}");
        };
        for (raw, expected) in [
            ("/", "= /"),
            ("/v2/keys", "= /v2/keys"),
            ("/v2/keys/", "= /v2/keys/"),
            ("/v2/keys/a%20b+c", "= /v2/keys/a b+c"),
            ("/v2/keys/a%2Fb", "= /v2/keys/a/b"),
            ("/v2/keys/...", "= /v2/keys/..."),
            ("/v2/keys/..a", "= /v2/keys/..a"),
            ("/v2/keys//a", "> /v2/keys/a"),
            ("/v2/keys/a%2F%2Fb/", "> /v2/keys/a/b/"),
            ("/v2/keys/a/../b", "> /v2/keys/b"),
            ("/v2/keys/a/%2e%2E/b", "> /v2/keys/b"),
            ("/v2/keys/./a", "> /v2/keys/a"),
            ("/v2/keys/../../../x", "> /x"),
            ("/v2/keys/..", "> /v2"),
            ("//", "> /"),
            ("/a//%C3%A9 %3f", "> /a/%C3%A9%20%3F"),
            ("/v2/keys/%zz", "!"),
            ("/v2/keys/%4", "!"),
        ] {
            check(raw, expected);
        }
    }
}
