//! Globs with the syntax of Go's `path.Match`, which Docker and confd use.

use std::fmt;
use std::iter::Peekable;
use std::str::Chars;

/// Whether a glob matches a path, as in Go: neither `*` nor `?` matches a slash. An invalid glob matches nothing.
#[must_use]
pub fn matches_path(pattern: &str, path: &str) -> bool {
    Glob::parse(pattern).is_ok_and(|glob| glob.matches_up_to(Some('/'), path))
}

/// Whether a glob matches a text in which a slash is not special. An invalid glob matches nothing.
#[must_use]
pub fn matches_text(pattern: &str, text: &str) -> bool {
    Glob::parse(pattern).is_ok_and(|glob| glob.matches(text))
}

/// A glob's syntax error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GlobError {
    /// An unclosed `[`.
    UnclosedBracket,
    /// An empty character class or incomplete range.
    InvalidClass,
    /// The pattern ends in a backslash.
    TrailingBackslash,
}

impl fmt::Display for GlobError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::UnclosedBracket => "unclosed [",
            Self::InvalidClass => "missing character between [ and ]",
            Self::TrailingBackslash => "trailing backslash",
        })
    }
}

impl std::error::Error for GlobError {}

/// A parsed glob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glob(Vec<Token>);

impl Glob {
    /// Parses `*`, `?`, `[a-z]`, `[^a]` and backslash escapes.
    ///
    /// # Errors
    /// Where Go returns `ErrBadPattern`.
    pub fn parse(pattern: &str) -> Result<Self, GlobError> {
        parse_tokens(pattern).map(Self)
    }

    /// One glob for each component of a path. A slash in a character class separates nothing.
    #[must_use]
    pub fn components(&self) -> Vec<Self> {
        let parts = self.0.split(|token| *token == Token::Literal('/'));
        parts
            .filter(|part| !part.is_empty())
            .map(|part| Self(part.to_vec()))
            .collect()
    }

    /// Whether the whole glob is `**`.
    #[must_use]
    pub fn is_double_star(&self) -> bool {
        self.0 == [Token::Star, Token::Star]
    }

    /// Whether the glob matches a text in which a slash is not special.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        self.matches_up_to(None, text)
    }

    /// Neither `*` nor `?` matches `separator`. As in Go, only the last `*` is ever retried, so the time is at most
    /// the product of the two lengths.
    fn matches_up_to(&self, separator: Option<char>, text: &str) -> bool {
        let (mut pattern, mut text) = (self.0.as_slice(), text.chars());
        // The pattern after the last `*`, and the text that this `*` has not consumed.
        let mut star = None;
        loop {
            if let Some((Token::Star, rest)) = pattern.split_first() {
                star = Some((rest, text.clone()));
                pattern = rest;
                continue;
            }

            let Some(ch) = text.next() else {
                return pattern.is_empty();
            };
            if let Some((_, rest)) = pattern.split_first().filter(|(token, _)| token.matches(ch, separator)) {
                pattern = rest;
                continue;
            }

            let Some((after_star, unconsumed)) = &mut star else {
                return false;
            };
            if !unconsumed.next().is_some_and(|ch| Token::Star.matches(ch, separator)) {
                return false;
            }
            (pattern, text) = (*after_star, unconsumed.clone());
        }
    }
}

/// An element of a parsed glob pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    /// `*`: any number of characters.
    Star,
    /// `?`: any single character.
    Any,
    /// A literal character.
    Literal(char),
    /// A character class such as `[a-z]`, optionally negated.
    Class {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
}

impl Token {
    fn matches(&self, ch: char, separator: Option<char>) -> bool {
        match self {
            Token::Star | Token::Any => Some(ch) != separator,
            Token::Literal(literal) => *literal == ch,
            Token::Class { ranges, is_negated } => {
                let mut ranges = ranges.iter();
                ranges.any(|(first, last)| (first..=last).contains(&&ch)) != *is_negated
            }
        }
    }
}

fn parse_tokens(pattern: &str) -> Result<Vec<Token>, GlobError> {
    let mut chars = pattern.chars().peekable();
    let mut tokens = Vec::new();
    while let Some(ch) = chars.next() {
        tokens.push(match ch {
            '*' => Token::Star,
            '?' => Token::Any,
            '[' => parse_class(&mut chars)?,
            '\\' => Token::Literal(chars.next().ok_or(GlobError::TrailingBackslash)?),
            ch => Token::Literal(ch),
        });
    }
    Ok(tokens)
}

/// Parses a character class, starting after the `[`.
fn parse_class(chars: &mut Peekable<Chars<'_>>) -> Result<Token, GlobError> {
    let is_negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || chars.next_if_eq(&']').is_none() {
        let first = parse_range_endpoint(chars)?;
        let is_range = chars.next_if_eq(&'-').is_some();
        let last = if is_range { parse_range_endpoint(chars)? } else { first };
        ranges.push((first, last));
    }
    Ok(Token::Class { ranges, is_negated })
}

fn parse_range_endpoint(chars: &mut Peekable<Chars<'_>>) -> Result<char, GlobError> {
    match chars.next().ok_or(GlobError::UnclosedBracket)? {
        '-' | ']' => Err(GlobError::InvalidClass),
        '\\' => chars.next().ok_or(GlobError::UnclosedBracket),
        ch => Ok(ch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_matches_as_in_go() {
        for (pattern, name, expected) in [
            ("*.txt", "a.txt", true),
            ("*.txt", "a.txt.gz", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("[a-c]x[^0-9]", "bxy", true),
            ("[a-c]x[^0-9]", "bx1", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("[a", "[a", false),
            ("[!a]", "!", true),
            ("[!a]", "b", false),
            ("[\\]\\-]", "-", true),
            ("[^a-]", "b", false),
            ("a*b?", "a/x/b/", true),
            ("ä*", "äö", true),
            ("*a*b", "xaabxb", true),
            ("*a*b", "xaabx", false),
            (&"a*".repeat(40), &"a".repeat(200), true),
            (&("a*".repeat(40) + "b"), &"a".repeat(200), false),
        ] {
            assert_eq!(matches_text(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn a_path_matches_as_in_go() {
        for (pattern, path, expected) in [
            ("/a/*", "/a/b", true),
            ("/a/*", "/a/b/c", false),
            ("/a/*", "/a", false),
            ("/*/port", "/web/port", true),
            ("/a/w*b?", "/a/wweb1", true),
            ("/a/w*b?", "/a/web", false),
            ("/a/*b*c*", "/a/xbxbc", true),
            ("/a/[a-c]x", "/a/bx", true),
            ("/a/[^a-c]x", "/a/bx", false),
            ("/a/[^a-c]x", "/a/dx", true),
            ("/a/[a", "/a/a", false),
            (r"/a/\*", "/a/*", true),
            (r"/a/\*", "/a/b", false),
            ("/a/größe", "/a/größe", true),
            ("app:*", "app:latest", true),
            ("*", "berth/app", false),
            ("a?b", "a/b", false),
            ("a?b", "a☺b", true),
            ("a[^x]b", "a/b", true),
            ("a*b*c*d*e*/f", "axbxcxdxexxx/f", true),
            ("a*b*c*d*e*/f", "axbxcxdxe/xxx/f", false),
            ("[]a]", "]", false),
            ("[x-]", "x", false),
            (&"*a".repeat(1000), &("a".repeat(3000) + "b"), false),
        ] {
            assert_eq!(matches_path(pattern, path), expected, "{pattern} {path}");
        }
    }
}
