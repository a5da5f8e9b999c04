//! Query string and form parsing, compatible with Go's `net/http`.

use crate::http::path::hex_digit_value;
use memchr::{memchr, memchr_iter, memchr2};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Maximum number of fields in query and body combined. Only about twenty are meaningful.
pub(crate) const MAX_FIELDS: usize = 32;

const FORM_TYPE: &[u8] = b"application/x-www-form-urlencoded";

/// The recognized parameters; others are ignored. The first occurrence wins, and the body takes precedence
/// over the query.
#[derive(Debug, Default)]
pub(crate) struct Form<'a> {
    pub(crate) value: Option<Cow<'a, [u8]>>,
    pub(crate) ttl: Option<Cow<'a, [u8]>>,
    pub(crate) dir: Option<Cow<'a, [u8]>>,
    pub(crate) prev_exist: Option<Cow<'a, [u8]>>,
    pub(crate) prev_value: Option<Cow<'a, [u8]>>,
    pub(crate) prev_index: Option<Cow<'a, [u8]>>,
    pub(crate) recursive: Option<Cow<'a, [u8]>>,
    pub(crate) sorted: Option<Cow<'a, [u8]>>,
    pub(crate) quorum: Option<Cow<'a, [u8]>>,
    pub(crate) wait: Option<Cow<'a, [u8]>>,
    pub(crate) wait_index: Option<Cow<'a, [u8]>>,
    pub(crate) stream: Option<Cow<'a, [u8]>>,
    pub(crate) progress: Option<Cow<'a, [u8]>>,
    pub(crate) refresh: Option<Cow<'a, [u8]>>,
    pub(crate) keep_lease: Option<Cow<'a, [u8]>>,
    pub(crate) no_value_on_success: Option<Cow<'a, [u8]>>,
}

/// Parses the body and query. Returns the first error, with Go's message.
pub(crate) fn parse<'a>(body: Option<&'a [u8]>, query: &'a [u8]) -> Result<Form<'a>, String> {
    let mut form = Form::default();
    for_each_pair(body, query, |name, value| form.set_field(name, value))?;
    Ok(form)
}

/// Calls `visit` with each name and value, body first. Returns the first error, with Go's message.
pub(crate) fn for_each_pair<'a>(
    body: Option<&'a [u8]>,
    query: &'a [u8],
    mut visit: impl FnMut(&[u8], Cow<'a, [u8]>),
) -> Result<(), String> {
    let mut fields = 0;
    for part in body.into_iter().chain([query]) {
        for field in split_fields(part) {
            if field.is_empty() {
                continue;
            }
            fields += 1;
            if fields > MAX_FIELDS {
                return Err(format!("more than {MAX_FIELDS} fields"));
            }
            if memchr(b';', field).is_some() {
                return Err("invalid semicolon separator in query".to_owned());
            }
            let at = field.iter().position(|byte| *byte == b'=');
            let (name, value) = match at {
                Some(at) => (&field[..at], &field[at + 1..]),
                None => (field, &field[field.len()..]),
            };
            visit(&unescape(name)?, unescape(value)?);
        }
    }
    Ok(())
}

/// Like `split`, but much faster over a long value.
fn split_fields(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    let ends = memchr_iter(b'&', text).chain([text.len()]);
    ends.map(move |end| &text[std::mem::replace(&mut start, end + 1)..end])
}

impl<'a> Form<'a> {
    fn set_field(&mut self, name: &[u8], value: Cow<'a, [u8]>) {
        let slot = match name {
            b"value" => &mut self.value,
            b"ttl" => &mut self.ttl,
            b"dir" => &mut self.dir,
            b"prevExist" => &mut self.prev_exist,
            b"prevValue" => &mut self.prev_value,
            b"prevIndex" => &mut self.prev_index,
            b"recursive" => &mut self.recursive,
            b"sorted" => &mut self.sorted,
            b"quorum" => &mut self.quorum,
            b"wait" => &mut self.wait,
            b"waitIndex" => &mut self.wait_index,
            b"stream" => &mut self.stream,
            b"progress" => &mut self.progress,
            b"refresh" => &mut self.refresh,
            b"keepLease" => &mut self.keep_lease,
            b"noValueOnSuccess" => &mut self.no_value_on_success,
            _ => return,
        };
        slot.get_or_insert(value);
    }
}

/// Decodes `+` and `%XX`.
fn unescape(text: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if memchr2(b'%', b'+', text).is_none() {
        return Ok(Cow::Borrowed(text));
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        match byte {
            b'+' => bytes.push(b' '),
            b'%' => {
                let digits = text.get(at + 1).copied().and_then(hex_digit_value);
                let Some((high, low)) = digits.zip(text.get(at + 2).copied().and_then(hex_digit_value)) else {
                    let end = text.len().min(at + 3);
                    return Err(format!("invalid URL escape {}", quote_and_escape(&text[at..end])));
                };
                bytes.push(high << 4 | low);
                at += 2;
            }
            other => bytes.push(other),
        }
        at += 1;
    }
    Ok(Cow::Owned(bytes))
}

/// Quotes a string, escaping unprintable bytes.
fn quote_and_escape(text: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '"' | '\\' => out.extend(['\\', letter]),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                // Ignore the result: writing to a `String` cannot fail.
                control if control.is_control() => {
                    let _ = write!(out, "\\x{:02x}", u32::from(control));
                }
                plain => out.push(plain),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

/// Whether the `Content-Type` denotes a URL-encoded form. Fails with Go's message if it is malformed.
pub(crate) fn is_form(content_type: Option<&[u8]>) -> Result<bool, &'static str> {
    let Some(text) = content_type.filter(|text| !text.is_empty()) else {
        return Ok(false);
    };
    if text == FORM_TYPE {
        return Ok(true);
    }
    let mut parts = text.split(|byte| *byte == b';');
    let kind = parts.next().unwrap_or_default().trim_ascii();
    check_media_type(kind)?;
    let form = kind.eq_ignore_ascii_case(FORM_TYPE);
    // Validate the `Content-Type` parameters, if any. A lone trailing semicolon is allowed.
    let rest = &text[text.iter().position(|byte| *byte == b';').unwrap_or(text.len())..];
    if !rest.trim_ascii_end().strip_prefix(b";").unwrap_or_default().is_empty() {
        check_parameters(rest)?;
    }
    Ok(form)
}

fn check_media_type(kind: &[u8]) -> Result<(), &'static str> {
    let rest = skip_token(kind).ok_or("mime: no media type")?;
    if rest.is_empty() {
        return Ok(());
    }
    let rest = rest
        .strip_prefix(b"/")
        .ok_or("mime: expected slash after first token")?;
    let rest = skip_token(rest).ok_or("mime: expected token after slash")?;
    if !rest.is_empty() {
        return Err("mime: unexpected content after media subtype");
    }
    Ok(())
}

/// Validates media type parameters: `; name=token` or `; name="text"`, with case-insensitively unique names.
fn check_parameters(mut rest: &[u8]) -> Result<(), &'static str> {
    const INVALID_PARAMETER_ERROR: &str = "mime: invalid media parameter";
    let mut names = BTreeSet::new();
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Ok(());
        }
        rest = rest
            .strip_prefix(b";")
            .ok_or(INVALID_PARAMETER_ERROR)?
            .trim_ascii_start();
        // A trailing semicolon is allowed.
        if rest.is_empty() {
            return Ok(());
        }

        let after = skip_token(rest).ok_or(INVALID_PARAMETER_ERROR)?;
        let name = &rest[..rest.len() - after.len()];
        rest = after.trim_ascii_start();
        rest = rest
            .strip_prefix(b"=")
            .ok_or(INVALID_PARAMETER_ERROR)?
            .trim_ascii_start();

        rest = match rest.strip_prefix(b"\"") {
            Some(quoted) => skip_quoted_string(quoted).ok_or(INVALID_PARAMETER_ERROR)?,
            None => skip_token(rest).ok_or(INVALID_PARAMETER_ERROR)?,
        };
        if !names.insert(name.to_ascii_lowercase()) {
            return Err("mime: duplicate parameter name");
        }
    }
}

fn skip_token(text: &[u8]) -> Option<&[u8]> {
    let end = text.iter().position(|byte| !is_token(byte)).unwrap_or(text.len());
    (end > 0).then(|| &text[end..])
}

fn skip_quoted_string(text: &[u8]) -> Option<&[u8]> {
    let mut at = 0;
    loop {
        match text.get(at)? {
            b'"' => return text.get(at + 1..),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn is_token(byte: &u8) -> bool {
    byte.is_ascii_graphic() && !b"()<>@,;:\\\"/[]?=".contains(byte)
}

#[cfg(test)]
mod tests {
    use super::{is_form, parse};

    #[test]
    fn first_value_wins_and_body_precedes_query() {
        let form = parse(
            Some(b"value=body&&ttl=&x=y&a"),
            b"value=query&ttl=5&recursive&dir=t%72ue",
        )
        .unwrap();
        assert_eq!(form.value.as_deref(), Some(&b"body"[..]));
        assert_eq!(form.ttl.as_deref(), Some(&b""[..]));
        assert_eq!(form.recursive.as_deref(), Some(&b""[..]));
        assert_eq!(form.dir.as_deref(), Some(&b"true"[..]));
        assert!(form.sorted.is_none());
        let form = parse(Some(b"v%61lue=a+b%2b%26=c%ff"), b"").unwrap();
        assert_eq!(form.value.as_deref(), Some(&b"a b+&=c\xff"[..]));
    }

    #[test]
    fn errors_quote_the_invalid_escape() {
        for (form, error) in [
            ("value=%zz", r#"invalid URL escape "%zz""#),
            ("value=%", r#"invalid URL escape "%""#),
            ("value=%4", r#"invalid URL escape "%4""#),
            ("unknown=%zzz", r#"invalid URL escape "%zz""#),
            ("value=%\"x", r#"invalid URL escape "%\"x""#),
            ("value=a;b=c", "invalid semicolon separator in query"),
        ] {
            assert_eq!(parse(None, form.as_bytes()).unwrap_err(), error, "{form}");
            assert_eq!(parse(Some(form.as_bytes()), b"").unwrap_err(), error, "{form}");
        }
    }

    #[test]
    fn content_type_parsing_matches_go() {
        for (text, expected) in [
            ("", Ok(false)),
            ("application/x-www-form-urlencoded", Ok(true)),
            ("Application/X-WWW-Form-Urlencoded; charset=utf-8", Ok(true)),
            ("application/x-www-form-urlencoded;", Ok(true)),
            ("application/x-www-form-urlencoded; a=\"b;\\\"c\"; d=e", Ok(true)),
            ("application/json", Ok(false)),
            ("text", Ok(false)),
            (
                "application/x-www-form-urlencoded; =",
                Err("mime: invalid media parameter"),
            ),
            ("application/", Err("mime: expected token after slash")),
            ("a b/c", Err("mime: expected slash after first token")),
            (" ;a=b", Err("mime: no media type")),
            ("/form", Err("mime: no media type")),
            (
                "application/x-www-form-urlencoded; a=1; A=1",
                Err("mime: duplicate parameter name"),
            ),
        ] {
            assert_eq!(is_form(Some(text.as_bytes())), expected, "{text}");
        }
        assert_eq!(is_form(None), Ok(false));
    }
}
