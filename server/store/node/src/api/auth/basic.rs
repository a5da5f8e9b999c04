//! HTTP Basic auth parsing, compatible with Go.

use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{Engine as _, alphabet};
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

/// Go's `base64.StdEncoding` requires padding, and ignores the unused bits of the last letter.
const GO_BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Parses the first `Authorization` header, whose length is bounded by the header size limit.
pub(crate) fn parse_basic_auth(headers: &HeaderMap) -> BasicAuth {
    let value = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return BasicAuth::Absent;
    };
    let pair = strip_scheme(value).and_then(|code| GO_BASE64.decode(code).ok());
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
