//! Paths as the most lenient application would read them.

use std::borrow::Cow;

/// Decodes `path`, takes backslashes for slashes, and drops empty segments and `;parameters`. Fails on a dot segment.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, [u8]>> {
    let path = path.as_bytes();
    let is_plain = !path.iter().any(|byte| matches!(byte, b'%' | b'\\' | b';'))
        && !path.windows(2).any(|pair| matches!(pair, b"//" | b"/."));
    if is_plain {
        return Some(Cow::Borrowed(path));
    }
    let decoded: Cow<'_, [u8]> = percent_encoding::percent_decode(path).into();
    let mut normal = Vec::with_capacity(decoded.len());
    for segment in decoded.split(|byte| matches!(byte, b'/' | b'\\')) {
        match segment.split(|&byte| byte == b';').next().unwrap_or_default() {
            b"" => {}
            b"." | b".." => return None,
            name => {
                normal.push(b'/');
                normal.extend_from_slice(name);
            }
        }
    }
    Some(Cow::Owned(normal))
}

/// Drops the `;parameters` of each segment, and decodes nothing.
pub(crate) fn without_parameters(path: &str) -> String {
    let names = path.split('/').filter_map(|segment| segment.split(';').next());
    Vec::from_iter(names).join("/")
}

/// Whether `path` begins with the whole segments of `prefix`.
pub(crate) fn is_below(path: &[u8], prefix: &[u8]) -> bool {
    matches!(path.strip_prefix(prefix), Some([] | [b'/', ..]))
}
