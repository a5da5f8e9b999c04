//! Glob patterns for Dockerfiles and `.dockerignore`, with Go's matching rules. No I/O.

use std::iter::Peekable;
use std::str::Chars;

/// A glob syntax error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// An unclosed `[`.
    #[error("unclosed [")]
    UnclosedBracket,
    /// An empty character class or incomplete range.
    #[error("missing character between [ and ]")]
    InvalidClass,
    /// The pattern ends in a backslash.
    #[error("trailing backslash")]
    TrailingBackslash,
    /// A `!` with no pattern after it.
    #[error("missing path after !")]
    EmptyNegation,
}

/// An invalid `.dockerignore` line. It fails the build, because the files it was meant to exclude are unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {text:?} is not a valid pattern: {reason}")]
pub struct IgnoreError {
    /// The 1-based line number.
    pub line: usize,
    /// The text of the invalid line.
    pub text: String,
    /// The glob syntax error in the `.dockerignore` line.
    pub reason: PatternError,
}

/// An element of a parsed glob pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
enum GlobToken {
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

impl GlobToken {
    fn matches(&self, ch: char) -> bool {
        match self {
            GlobToken::Star | GlobToken::Any => true,
            GlobToken::Literal(literal) => *literal == ch,
            GlobToken::Class { ranges, is_negated } => {
                let mut ranges = ranges.iter();
                ranges.any(|(first, last)| (first..=last).contains(&&ch)) != *is_negated
            }
        }
    }
}

/// Parses `*`, `?`, `[a-z]`, `[^a]` and backslash escapes.
fn parse_glob(pattern: &str) -> Result<Vec<GlobToken>, PatternError> {
    let mut chars = pattern.chars().peekable();
    let mut tokens = Vec::new();
    while let Some(ch) = chars.next() {
        tokens.push(match ch {
            '*' => GlobToken::Star,
            '?' => GlobToken::Any,
            '[' => parse_class(&mut chars)?,
            '\\' => GlobToken::Literal(chars.next().ok_or(PatternError::TrailingBackslash)?),
            ch => GlobToken::Literal(ch),
        });
    }
    Ok(tokens)
}

/// Parses a character class, starting after the `[`.
fn parse_class(chars: &mut Peekable<Chars<'_>>) -> Result<GlobToken, PatternError> {
    let is_negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || chars.next_if_eq(&']').is_none() {
        let first = parse_range_endpoint(chars)?;
        let is_range = chars.next_if_eq(&'-').is_some();
        let last = if is_range { parse_range_endpoint(chars)? } else { first };
        ranges.push((first, last));
    }
    Ok(GlobToken::Class { ranges, is_negated })
}

fn parse_range_endpoint(chars: &mut Peekable<Chars<'_>>) -> Result<char, PatternError> {
    match chars.next().ok_or(PatternError::UnclosedBracket)? {
        '-' | ']' => Err(PatternError::InvalidClass),
        '\\' => chars.next().ok_or(PatternError::UnclosedBracket),
        ch => Ok(ch),
    }
}

/// Whether a parsed glob matches a name.
fn glob_matches(mut pattern: &[GlobToken], mut name: &[char]) -> bool {
    // Backtracking state: the pattern after the last `*`, and the input it has not consumed. Only the last
    // `*` is ever retried.
    let mut star = None;
    loop {
        if let Some((GlobToken::Star, rest)) = pattern.split_first() {
            star = Some((rest, name));
            pattern = rest;
            continue;
        }
        let Some((ch, after)) = name.split_first() else {
            return pattern.is_empty();
        };
        if let Some((_, rest)) = pattern.split_first().filter(|(token, _)| token.matches(*ch)) {
            (pattern, name) = (rest, after);
            continue;
        }
        let Some((rest, taken)) = star else {
            return false;
        };
        (pattern, name) = (rest, &taken[1..]);
        star = Some((pattern, name));
    }
}

/// Whether a glob matches a name. An invalid pattern matches nothing.
pub fn name_matches(pattern: &str, name: &str) -> bool {
    let name: Vec<char> = name.chars().collect();
    parse_glob(pattern).is_ok_and(|pattern| glob_matches(&pattern, &name))
}

/// Whether `text` contains glob metacharacters.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Matches a path against a glob, component by component. `**` matches any number of components.
fn path_matches(pattern: &[Vec<GlobToken>], path: &[Vec<char>]) -> bool {
    match (pattern.split_first(), path.split_first()) {
        (None, None) => true,
        // `logs/**` matches the directory's contents, not the directory itself.
        (Some((first, [])), _) if *first == [GlobToken::Star, GlobToken::Star] => !path.is_empty(),
        (Some((first, rest)), _) if *first == [GlobToken::Star, GlobToken::Star] => {
            // A trailing `**` must match at least one component.
            let min_components = usize::from(rest.is_empty());
            (min_components..=path.len()).any(|taken| path_matches(rest, &path[taken..]))
        }
        (Some((first, rest)), Some((name, below))) => glob_matches(first, name) && path_matches(rest, below),
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// Parsed `.dockerignore` rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnoreRules {
    /// Rules in file order; the last match wins. `false` marks a negated (`!`) rule.
    patterns: Vec<(bool, Vec<Vec<GlobToken>>)>,
}

impl IgnoreRules {
    /// Parses a `.dockerignore` file. A BOM and CRLF line endings are accepted.
    ///
    /// # Errors
    /// On the first invalid pattern.
    pub fn parse(text: &str) -> Result<Self, IgnoreError> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = (1..).zip(text.lines());
        let lines = lines.filter(|(_, line)| !line.starts_with('#') && !line.trim().is_empty());
        let patterns = lines.map(|(number, line)| {
            parse_rule(line.trim()).map_err(|reason| IgnoreError {
                line: number,
                text: line.trim().to_owned(),
                reason,
            })
        });
        let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            patterns: patterns.into_iter().filter(|(_, path)| !path.is_empty()).collect(),
        })
    }

    /// Whether any rule is negated (`!`), so that an excluded directory may contain included files.
    #[must_use]
    pub fn has_negations(&self) -> bool {
        self.patterns.iter().any(|(is_exclusion, _)| !is_exclusion)
    }

    /// Whether a path, relative to the build context and without a leading slash, is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let path: Vec<Vec<char>> = path.split('/').map(|name| name.chars().collect()).collect();
        let mut excluded = false;
        for (is_exclusion, pattern) in &self.patterns {
            // A rule that matches a directory also applies to its contents.
            if *is_exclusion != excluded && (1..=path.len()).any(|end| path_matches(pattern, &path[..end])) {
                excluded = *is_exclusion;
            }
        }
        excluded
    }
}

/// Parses a line into an exclude flag and one glob per path component.
fn parse_rule(line: &str) -> Result<(bool, Vec<Vec<GlobToken>>), PatternError> {
    let (is_exclusion, path) = match line.strip_prefix('!') {
        Some(path) => (false, path.trim_start()),
        None => (true, line),
    };
    if path.is_empty() {
        return Err(PatternError::EmptyNegation);
    }
    let tokens = parse_glob(&normalized_components(path).join("/"))?;
    let parts = tokens.split(|token| *token == GlobToken::Literal('/'));
    let parts = parts.map(<[GlobToken]>::to_vec).filter(|part| !part.is_empty());
    Ok((is_exclusion, parts.collect()))
}

/// Splits a path into components, resolving `.` and `..`.
fn normalized_components(path: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part.to_owned()),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_names() {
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
            ("ä*", "äö", true),
            ("*a*b", "xaabxb", true),
            ("*a*b", "xaabx", false),
            (&"a*".repeat(40), &"a".repeat(200), true),
            (&("a*".repeat(40) + "b"), &"a".repeat(200), false),
        ] {
            assert_eq!(name_matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn dockerignore_excludes_matching_paths() {
        let text = "\u{feff}# a comment\r\n/node_modules\r\n**/*.log\r\n!keep.log\r\nsrc/**\r\n!src/main\r\n\r\n./out/../tmp/\r\n";
        let ignored = IgnoreRules::parse(text).unwrap();
        assert!(ignored.has_negations());
        for (path, expected) in [
            ("node_modules", true),
            ("node_modules/a/b", true),
            ("a/node_modules", false),
            ("x.log", true),
            ("a/b/x.log", true),
            ("keep.log", false),
            ("src", false),
            ("src/a.c", true),
            ("src/main/a.c", false),
            ("tmp/x", true),
            ("out", false),
            ("Dockerfile", false),
        ] {
            assert_eq!(ignored.excludes(path), expected, "{path}");
        }
        assert!(!IgnoreRules::parse("# nothing\n").unwrap().excludes("a"));
        assert!(IgnoreRules::parse("**").unwrap().excludes("a"));
    }

    #[test]
    fn invalid_dockerignore_pattern_is_rejected() {
        use PatternError::{EmptyNegation, InvalidClass, TrailingBackslash, UnclosedBracket};
        for (line, reason) in [
            ("[secret.txt", UnclosedBracket),
            ("keys/[a-z", UnclosedBracket),
            ("keys/[a-", UnclosedBracket),
            ("keys/[]", InvalidClass),
            ("keys/[^]", InvalidClass),
            ("keys/[a-]x", InvalidClass),
            ("keys/[-a]x", InvalidClass),
            ("!keys/[", UnclosedBracket),
            ("secret.txt\\", TrailingBackslash),
            ("!", EmptyNegation),
            ("! ", EmptyNegation),
        ] {
            let error = IgnoreRules::parse(&format!("\u{feff}# keys\r\n\r\n  {line}\r\n*.log\r\n")).unwrap_err();
            assert_eq!((error.line, error.reason), (3, reason), "{error}");
        }
        let error = IgnoreRules::parse("[secret.txt").unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"line 1: "[secret.txt" is not a valid pattern: unclosed ["#
        );
        // A slash inside a character class is not a path separator.
        assert!(IgnoreRules::parse("a[b/c]d").unwrap().excludes("acd"));
    }
}
