//! HTTP Basic auth parsing, compatible with Go.

use http::{HeaderMap, HeaderValue, header};

/// The parsed `Authorization` header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BasicAuth {
    /// No header, or an empty one.
    Absent,
    /// The header is not valid Basic auth.
    Malformed,
    /// Well-formed Basic credentials: a user name and a password.
    Pair { name: Vec<u8>, password: Vec<u8> },
}

const BASIC_SCHEME_PREFIX: &[u8] = b"Basic ";

/// Parses the first `Authorization` header, whose length is bounded by the header size limit.
pub(crate) fn parse_basic_auth(headers: &HeaderMap) -> BasicAuth {
    let value = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return BasicAuth::Absent;
    };
    let pair = strip_scheme(value).and_then(decode_base64);
    let Some(pair) = pair else {
        return BasicAuth::Malformed;
    };
    match pair.iter().position(|byte| *byte == b':') {
        Some(at) => BasicAuth::Pair {
            name: pair[..at].to_vec(),
            password: pair[at + 1..].to_vec(),
        },
        None => BasicAuth::Malformed,
    }
}

/// What follows `Basic ` in a header's value.
pub(super) fn strip_scheme(value: &[u8]) -> Option<&[u8]> {
    let (scheme, code) = value.split_at_checked(BASIC_SCHEME_PREFIX.len())?;
    scheme.eq_ignore_ascii_case(BASIC_SCHEME_PREFIX).then_some(code)
}

/// Decodes strict base64: standard alphabet, padding required.
fn decode_base64(code: &[u8]) -> Option<Vec<u8>> {
    let (groups, []) = code.as_chunks::<4>() else {
        return None;
    };
    let mut bytes = Vec::with_capacity(groups.len() * 3);
    for (at, group) in groups.iter().enumerate() {
        let letters = group.iter().take_while(|letter| **letter != b'=').count();
        let padded = group[letters..].iter().all(|letter| *letter == b'=');
        if letters < 2 || !padded || letters < 4 && at + 1 < groups.len() {
            return None;
        }
        let mut bits = 0_u32;
        for letter in &group[..letters] {
            bits = bits << 6 | base64_digit_value(*letter)?;
        }
        bits <<= 6 * (4 - letters);
        bytes.extend_from_slice(&bits.to_be_bytes()[1..letters]);
    }
    Some(bytes)
}

fn base64_digit_value(letter: u8) -> Option<u32> {
    Some(u32::from(match letter {
        b'A'..=b'Z' => letter - b'A',
        b'a'..=b'z' => letter - b'a' + 26,
        b'0'..=b'9' => letter - b'0' + 52,
        b'+' => 62,
        b'/' => 63,
        _ => return None,
    }))
}
